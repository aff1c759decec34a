"""Ordinary seeds pass the allowances, and runs that an unknown rule strands are reported."""

from collections import Counter

import pytest

from tests.product_sim.checks import Backfills, Repairs, Triggers
from tests.product_sim.swarm import seeds
from tests.product_sim.swarm.on_call import Reported
from tests.scheduler_sim.simulation import Violation
from tocsin_node.leader.blocked.clocks import Clocks
from tocsin_node.leader.dispatch.placement import Placement

pytestmark = pytest.mark.slow

KINDS = {
    "plain": range(0, 1_600, 16),
    "twins": range(1, 400, 8),
    "restarts": range(2, 800, 16),
    "shards": range(7, 400, 8),
    "long": range(14, 640, 64),
}


@pytest.mark.parametrize("kind", KINDS)
def test_seeds_of_each_kind_have_jobs_that_must_be_reported(kind):
    judged = Counter()
    for seed in KINDS[kind]:
        print("seed", seed)
        judged += seeds.play(seed).on_call.judged
        if judged.total() >= 3:
            break
    assert judged.total() >= 3, judged


class StrandedRepairs(Repairs):
    """`Backfills` needs its record of requests. A repair can wait behind a stranded run."""

    def awaited(self):
        return []


def play_with_stranded_runs(monkeypatch, kind, seed):
    """The dispatcher overlooks the first run of each job, which no diagnosis can explain."""
    place, stranded = Placement.place, {}

    def planted(self, runs, **options):
        others = [run for run in runs if stranded.setdefault(run.job, run.name) != run.name]
        place(self, others, **options)

    print("seed", seed)
    with monkeypatch.context() as patch:
        patch.setattr(Placement, "place", planted)
        return kind(seed, [Triggers, Backfills, StrandedRepairs, Reported], False).play()


@pytest.mark.parametrize("kind", [seeds.Swarm, seeds.Sharded])
def test_runs_that_an_unknown_rule_strands_are_reported(monkeypatch, kind):
    judged, clocks = Counter(), {"no attempt", "overtaken"}
    for seed in range(100):
        judged += play_with_stranded_runs(monkeypatch, kind, seed).on_call.judged
        if judged.keys() >= clocks:
            break
    assert judged.keys() >= clocks


def test_only_the_clocks_report_those_runs(monkeypatch):
    def search():
        for seed in range(100):
            play_with_stranded_runs(monkeypatch, seeds.Swarm, seed)

    monkeypatch.setattr(Clocks, "of", lambda *_: None)
    with pytest.raises(Violation, match="is in no incident"):
        search()
