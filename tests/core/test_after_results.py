"""The results of runs that `after` started, and the ledger of a job that others need."""

import random

import pytest

from tests.core.test_edited_jobs import edit
from tests.core.test_results import CANCELLED, FAILED, OK, History
from tests.support.machine import NAME, T0
from tocsin_node.core import command as c
from tocsin_node.core.model import After, Need
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store import after_results, retention
from tocsin_node.core.store.retention import AfterResults, Series
from tocsin_node.planning.states import JobStates

LOAD = "default/load"


class Followed(History):
    def __init__(self, schema=8):
        super().__init__(schema)
        self.create(LOAD, every_s=0, after=(After(NAME),))

    def load(self, *results):
        for result in results:
            self.occur(OK)
            self.end(self.runs(LOAD)[-1].name, result)

    def shown(self):
        state = restore(snapshot(self.state))
        states = JobStates(state, state.jobs[LOAD])
        list(states.load())
        return [each.state for each in states.times(T0, self.now_ms)]


@pytest.mark.parametrize("seed", range(6))
def test_series_hold_what_a_dictionary_would(seed, monkeypatch):
    rng, kept, expected = random.Random(seed), AfterResults("up"), {}
    monkeypatch.setattr(retention, "RESULTS_MAX", most := 5 if seed % 2 else 100)
    for _ in range(150):
        time_ms = rng.randrange(0, 60, rng.choice([1, 6, 6, 6]))
        expected[time_ms] = rng.choice([OK, OK, OK, FAILED])
        new = Series(time_ms, time_ms, 1, expected[time_ms], (0, 0, 1))
        kept = after_results.with_result(kept, new)
        assert len(kept.series) <= most
        for each in range(60):
            if series := kept.at(each):
                assert series.result is expected[each]
            else:
                assert each not in expected or each <= kept.floor_ms


def test_a_healthy_job_needs_one_series_also_after_a_repaired_failure():
    h = Followed()
    h.load(OK, OK, FAILED, *[OK] * 20)
    h.retry(failed := h.runs(LOAD)[0].name)
    h.end(failed, OK)
    assert len(after_results.of(h.state, LOAD, NAME).series) == 1
    assert h.shown() == ["succeeded"] * 23


def test_runs_that_were_evicted_without_a_record_are_unknown():
    h = Followed(schema=7)
    h.load(CANCELLED, OK, OK)
    assert h.state.retention.results == {}
    assert h.shown() == ["unknown", "succeeded", "succeeded"]
    h.done(c.UseSchema(8))
    h.load(FAILED, OK, OK)
    h.evict_all()
    assert h.shown() == [*["unknown"] * 3, "failed", "succeeded", "succeeded"]


def test_a_run_that_is_cancelled_before_it_starts_changes_no_result():
    h = Followed()
    h.load(OK, CANCELLED)
    h.end(h.backfill(1, again=True), OK)
    h.end(h.runs(LOAD)[-1].name, CANCELLED)
    assert h.shown() == ["succeeded", "cancelled"]
    h.evict_all()
    assert h.shown() == ["succeeded", "cancelled"]


def test_the_long_ledger_of_a_needed_job_holds_no_old_payloads():
    h = History(schema=8)
    h.limits(runs_per_job=1, ledger_window_ms=10_000)
    h.create("default/report", every_s=3_600, needs=(Need(NAME),))
    for number in range(20):
        h.occur(OK)
        edit(h, payload=bytes([number]) * 1_000)
    assert h.results() == [OK] * 20
    assert h.state.usage.payloads.total == restore(snapshot(h.state)).usage.payloads.total == 2_000
