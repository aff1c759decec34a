"""Trouble raises an event in time, and nothing else does. Planted bugs show that this is judged."""

from collections import Counter

import pytest

from tests.product_sim.swarm import seeds
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.events import notifications
from tocsin_node.leader import incidents
from tocsin_node.leader.blocked import diagnosis, progress

pytestmark = pytest.mark.slow

CASES = {
    *(("healthy",), ("slow",), ("limited",), ("paused",), ("failing", "dead_letter")),
    *(("hung", "held_up"), ("snoozing", "held_up"), ("deserted", "no_worker")),
    ("stopping", "blocked"),
}


def play_every_fate():
    seen = Counter()
    for seed in range(100):
        print("seed", seed)
        seen.update(seeds.Watched(seed, (), False).play().seen)
        if set(seen) >= CASES:
            break
    return seen


def test_each_fate_raises_its_event_and_no_other():
    assert set(play_every_fate()) >= CASES


def begin_all_but_no_worker(*args, begin=incidents.Incidents._begin):
    report = begin(*args)
    return None if report.incident.kind == "no_worker" else report


@pytest.mark.parametrize(
    ("owner", "name", "bug", "report"),
    [
        (progress.Progress, "of", lambda *_: None, "raises no held_up"),
        (incidents.Incidents, "_begin", begin_all_but_no_worker, "raises no no_worker"),
        (notifications, "tell", lambda *_: None, "raises no dead_letter"),
        (progress.Progress, "_has_passed", lambda *_: True, "is early|but raises held_up"),
    ],
)
def test_a_missing_or_false_event_is_noticed(monkeypatch, owner, name, bug, report):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(Violation, match=report):
        play_every_fate()


def test_a_missing_diagnosis_is_noticed_as_a_missing_event(monkeypatch):
    """A seed with an early failover fails first for the `blocked` event that comes instead."""
    monkeypatch.setattr(diagnosis.Diagnosis, "missing_worker", lambda *_: None)
    reports = []
    for seed in range(20):
        sim = seeds.Watched(seed, (), False)
        if "deserted" in sim.fates.values():
            print("seed", seed)
            with pytest.raises(Violation, match="bravo/c") as caught:
                sim.play()
            reports.append(str(caught.value))
    assert any("raises no no_worker" in report for report in reports), reports


def test_an_event_that_a_new_leader_repeats_is_noticed(monkeypatch):
    """This leader sees no problem for its first two seconds."""
    reports, first_ms = incidents.Incidents._reports, {}

    def blind_at_first(self, state, now_ms):
        with monkeypatch.context() as patch:
            if now_ms < first_ms.setdefault(self, now_ms) + 2_000:
                patch.setattr(progress.Progress, "of", lambda *_: None)
            return list(reports(self, state, now_ms))

    monkeypatch.setattr(incidents.Incidents, "_reports", blind_at_first)
    with pytest.raises(Violation, match="is repeated"):
        play_every_fate()
