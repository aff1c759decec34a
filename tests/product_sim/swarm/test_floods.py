"""Flood seeds overflow their subscriptions and hide no failure. Planted bugs are found."""

import pytest

from tests.product_sim.swarm import floods
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core import schemas
from tocsin_node.core.rules.events import notifications

pytestmark = pytest.mark.slow


def search(count):
    for seed in range(count):
        print("seed", seed)
        yield floods.play(seed)


def test_most_seeds_drop_events_but_no_jobs_only_failure():
    assert sum(sim.has_dropped for sim in search(8)) >= 5


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (schemas, "ROOM_FOR_FIRST_EVENTS", 99),
        (notifications, "_waits_for_room", lambda *_: False),
    ],
    ids=["no room for first events", "no event is held back"],
)
def test_a_hidden_failure_is_noticed(monkeypatch, owner, name, bug):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(Violation, match=r"never sent the failure of \w+/quiet"):
        list(search(40))
