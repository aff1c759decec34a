"""An occurrence's result outlives its run, and an unknown result never reads as a success."""

import random

import pytest

from tests.core.test_edited_jobs import edit
from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core.compat import required_schema
from tocsin_node.core.model import JobSpec, Overlap, RunState, utc_name
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store import retention
from tocsin_node.core.store.results import ResultReader
from tocsin_node.planning import backfill

OK, FAILED, CANCELLED = RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED
DAY_S = 86_400


class History(Machine):
    """One job that fires every ten seconds. Occurrences are numbered from 1."""

    def __init__(self, schema=6, **job):
        super().__init__()
        self.done(c.UseSchema(schema))
        self.limits(runs_per_job=2)
        self.create(**job)

    def name(self, number):
        return f"{NAME}/{utc_name(T0 + 10_000 * number)}"

    def end(self, run, result):
        if result is CANCELLED:
            self.done(c.CancelRuns(self.request(), (run,), "no"))
        elif result is OK:
            self.succeed(run, self.grant(run))
        else:
            self.fail(run, self.grant(run), retryable=False)

    def occur(self, *results):
        for result in results:
            self.due()
            self.end(self.runs()[-1].name, result)

    def evict_all(self):
        self.limits(runs_per_job=2, finished_runs=0)
        self.limits(runs_per_job=2)

    def backfill(self, number, *, again):
        time_ms, key = T0 + 10_000 * number, self.request()
        change = self.done(
            c.BeginBackfill(
                request=key,
                name=NAME,
                uid=self.state.jobs[NAME].uid,
                from_ms=time_ms,
                to_ms=time_ms,
                total=1,
                at_once=1,
                again=key.id if again else "",
            )
        )
        self.done(backfill.piece(self.state, change, 1))
        self.done(c.EndWide(change.id))
        return self.name(number) + (f"~{key.id}" if again else "")

    def retry(self, run):
        assert self.done(c.RetryRuns(self.request(), (run,))) == (None,)

    def results(self):
        """Of every occurrence so far. A restored snapshot must give the same."""
        data, job = snapshot(self.state), self.state.jobs[NAME]
        restored = restore(data)
        assert snapshot(restored) == data
        times = range(job.anchor_time_ms + 10_000, job.mark_time_ms + 1, 10_000)
        found = list(map(ResultReader(self.state, job).at, times))
        assert list(map(ResultReader(restored, job).at, times)) == found
        fast, ledger = ResultReader(self.state, job).for_ranges(), self.state.ledger[NAME]
        assert [fast(time_ms, ledger.range_at(time_ms)) for time_ms in times] == found
        return found

    def stored(self):
        results = self.state.retention.results.get(NAME)
        return 0 if results is None else results.count


def test_results_outlive_their_runs_and_only_exceptions_are_stored():
    h = History()
    h.occur(OK, FAILED, OK, CANCELLED, OK)
    h.due()
    assert h.results() == [OK, FAILED, OK, CANCELLED, OK, RunState.PENDING]
    h.evict_all()
    assert h.results() == [OK, FAILED, OK, CANCELLED, OK, RunState.PENDING]
    assert h.stored() == 2


def test_successes_store_nothing_and_keep_sharing_their_ledger():
    h = History()
    h.occur(*[OK] * 10)
    assert h.results() == [OK] * 10
    assert h.state.retention.results == {}
    assert len(h.ledger()) == 1


def test_dropping_the_oldest_exception_makes_it_unknown_not_a_success():
    h = History()
    h.occur(OK, FAILED, OK, *[CANCELLED] * (retention.RESULTS_MAX - 1))
    h.evict_all()
    assert h.results()[:4] == [OK, FAILED, OK, CANCELLED]
    h.occur(FAILED)
    h.evict_all()
    assert h.stored() == 1_000
    assert h.results()[:4] == [None, None, OK, CANCELLED]


@pytest.mark.parametrize("schema", [5, 6])
@pytest.mark.parametrize("result", [OK, FAILED, CANCELLED])
def test_the_newest_result_is_kept_whatever_its_age(schema, result):
    h = History(schema)
    h.occur(OK, result)
    h.done(c.UseSchema(6))
    h.now_ms += 400 * DAY_S * 1000
    h.apply()
    assert h.runs() == []
    assert h.results()[-1] is result


def test_a_coalesced_time_follows_its_covering_run():
    h = History()
    for result in (FAILED, OK):
        h.due()
        h.due()
        h.end(h.runs()[-1].name, result)
    h.evict_all()
    assert [outcome for outcome, _, _ in h.ledger()] == ["RUN", "COALESCED"] * 2
    assert h.results() == [FAILED, FAILED, OK, OK]


@pytest.mark.parametrize("result", [OK, FAILED, CANCELLED])
def test_a_retry_decides_the_result(result):
    h = History()
    h.occur(FAILED)
    h.retry(h.name(1))
    assert h.results() == [RunState.PENDING]
    h.end(h.name(1), result)
    h.evict_all()
    assert h.results() == [result]
    assert h.stored() == (result is not OK)


@pytest.mark.parametrize("evicted_before", [False, True])
def test_a_successful_backfill_again_clears_a_failure(evicted_before):
    h = History()
    h.occur(FAILED)
    if evicted_before:
        h.evict_all()
    again = h.backfill(1, again=True)
    assert h.results() == [RunState.PENDING]
    h.end(again, OK)
    h.occur(OK, OK)  # Evicts the success before the failure that it repaired.
    assert again not in h.state.runs
    assert h.results() == [OK] * 3
    h.evict_all()
    assert h.results() == [OK] * 3
    assert h.stored() == 0


@pytest.mark.parametrize(("again", "retried"), [(FAILED, OK), (OK, FAILED)])
def test_a_retry_after_a_backfill_again_decides_the_result(again, retried):
    h = History()
    h.occur(FAILED)
    h.end(h.backfill(1, again=True), again)
    h.retry(h.name(1))
    h.end(h.name(1), retried)
    assert h.results() == [retried]
    h.evict_all()
    assert h.results() == [retried]


def test_a_backfill_again_that_fails_counts_and_one_that_never_starts_does_not():
    h = History()
    h.occur(OK, OK)
    h.end(h.backfill(1, again=True), FAILED)
    h.end(h.backfill(2, again=True), CANCELLED)
    assert h.results() == [FAILED, OK]
    h.evict_all()
    assert h.results() == [FAILED, OK]


@pytest.mark.parametrize("again", [False, True])
def test_a_skipped_time_has_no_result_until_it_is_backfilled(again):
    h = History(start_deadline_ms=1_000)
    h.due()
    h.now_ms += 2_000
    h.done(c.Lapse(h.name(1)))
    assert h.results() == [None]
    h.evict_all()
    assert (h.results(), h.stored()) == ([None], 0)
    h.end(h.backfill(1, again=again), OK)
    h.evict_all()
    assert h.results() == [OK]


def test_a_trigger_has_no_part_in_the_results():
    h = History()
    h.occur(OK)
    h.end(h.trigger().name, FAILED)
    h.evict_all()
    assert (h.results(), h.stored()) == ([OK], 0)


def test_a_recreated_job_inherits_nothing():
    h = History()
    h.occur(FAILED, FAILED, FAILED)
    assert h.stored() == 1
    h.done(c.DeleteJob(h.request(), NAME, 0, False))
    assert h.state.retention.results == {}
    h.create()
    h.occur(OK)
    h.evict_all()
    assert h.results() == [OK]


def test_what_was_evicted_before_an_upgrade_stays_unknown():
    h = History(schema=5)
    h.occur(CANCELLED, OK, FAILED, OK)
    assert h.results() == [None, None, FAILED, OK]
    assert (h.state.retention.results, h.state.retention.evicted) == ({}, {})
    h.done(c.UseSchema(6))
    h.occur(OK, CANCELLED, OK)
    h.end(h.backfill(1, again=True), OK)
    h.evict_all()
    assert h.results() == [OK, None, FAILED, None, OK, CANCELLED, OK]


@pytest.mark.parametrize("seed", range(20))
def test_eviction_never_changes_a_result(seed, monkeypatch):
    """The model: the last run of an occurrence to end decides."""
    rng, h, expected = random.Random(seed), History(overlap=Overlap.ALLOW), []
    bounded = seed % 2
    if bounded:
        monkeypatch.setattr(retention, "RESULTS_MAX", 4)
    for _ in range(40):
        result, action = rng.choice([OK, FAILED]), rng.random()
        failed = [run for run in h.runs() if run.state is FAILED]
        if action < 0.5 or not expected:
            h.occur(result)
            expected.append(result)
        elif action < 0.7:
            number = rng.randrange(len(expected))
            h.end(h.backfill(number + 1, again=True), result)
            expected[number] = result
        elif action < 0.9 and failed:
            run = rng.choice(failed)
            h.retry(run.name)
            h.end(run.name, result)
            expected[(run.nominal_time_ms - T0) // 10_000 - 1] = result
        else:
            h.evict_all()
        for found, wanted in zip(h.results(), expected, strict=True):
            assert found is wanted or (bounded and found is None)


@pytest.mark.parametrize(("keep_runs", "kept"), [(0, 2), (1, 1), (5, 5)])
def test_keep_runs_replaces_the_clusters_number(keep_runs, kept):
    h = History(keep_runs=keep_runs)
    h.occur(*[OK] * 8)
    assert [run.name for run in h.runs()] == [h.name(number) for number in range(9 - kept, 9)]


def test_keep_runs_does_not_exceed_the_clusters_total():
    h = History(keep_runs=100)
    h.limits(finished_runs=3)
    h.occur(*[OK] * 8)
    assert len(h.runs()) == 3


def test_a_run_of_an_older_version_does_not_apply_its_smaller_keep_runs():
    h = History(keep_runs=3)
    h.occur(OK, OK, OK)
    h.due()
    edit(h, keep_runs=10)
    h.end(h.name(4), OK)
    assert len(h.runs()) == 4
    edit(h, keep_runs=1)
    h.occur(OK)
    assert len(h.runs()) == 1


def test_keep_runs_needs_schema_6():
    assert required_schema(JobSpec("h", keep_runs=1)) == 6
