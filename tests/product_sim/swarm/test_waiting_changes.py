"""The seeds with an outbox keep their promise, and find planted bugs."""

import pytest

from tests.product_sim.swarm import waiting_changes
from tests.scheduler_sim.simulation import Violation
from tocsin_node.api import metadata
from tocsin_node.api.metadata import _elapsed_s as elapsed_s
from tocsin_node.core.rules.by_request import keyed

pytestmark = pytest.mark.slow


def search(count):
    for seed in range(count):
        print("seed", seed)
        waiting_changes.play(seed)


def test_only_timers_that_were_not_changed_in_time_run():
    search(8)


@pytest.mark.parametrize(
    ("owner", "name", "bug", "message"),
    [
        (keyed, "moved", lambda *_: None, "ran despite"),
        (metadata, "_elapsed_s", lambda *_: 0, "ran despite"),
        (metadata, "_elapsed_s", lambda *call: elapsed_s(*call) + 0.1, "never ran"),
    ],
    ids=["the age is ignored", "the call's time is left out", "the call's time is overstated"],
)
def test_a_wrong_time_of_a_move_is_noticed(monkeypatch, owner, name, bug, message):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(Violation, match=message):
        search(20)
