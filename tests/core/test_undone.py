"""The bounds of the list of undone work, and what snapshots, moves and upgrades do to it."""

import pytest
from msgspec.structs import replace

from tests.core.test_children import Twinned
from tests.support import transfers
from tests.support.bounds import lowered
from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, LISTING, After, ByteLimits, FanOut, Misfire, Overlap
from tocsin_node.core.model.periods import single
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.by_request import recreating
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.undone import Entry, Kind, split_of
from tocsin_node.planning import undone as reader

PARTS = FanOut(2, ("acme", "globex"))
LISTED = FanOut(1, (LISTING,))


class Owing(Twinned):
    def fails(self, name=NAME):
        self.due(name=name)
        run = self.runs(name)[-1].name
        self.fail(run, self.grant(run), retryable=False)
        return run

    def fails_part(self):
        self.due()
        parent = self.runs()[-1].name
        self.done(c.AdvanceParent(parent))
        self.succeed(f"{parent}@acme", self.grant(f"{parent}@acme"))
        self.fail(f"{parent}@globex", self.grant(f"{parent}@globex"), retryable=False)
        return parent

    def fails_trigger(self):
        run = self.trigger().name
        self.fail(run, self.grant(run), retryable=False)

    def passes(self, ms):
        self.now_ms += ms
        self.apply()

    def rows(self, name=NAME):
        return list(reader.rows(self.state, self.state.jobs[name]))

    def dismiss(self, from_ms=None, to_ms=None):
        self.done(c.DismissFailures(self.request(), NAME, from_ms, to_ms))


def at_schema(schema):
    machine = Owing()
    machine.done(c.UseSchema(schema))
    return machine


@pytest.fixture
def m():
    return at_schema(12)


def test_a_healthy_job_has_no_record(m):
    m.create(latest_only=False)
    run = m.fails()
    m.done(c.RetryRuns(m.request(), (run,)))
    m.succeed(run, m.grant(run))
    assert m.state.undone == {}
    assert reader.names(m.state, "default") == []


def test_an_entry_outlives_its_run_with_what_makes_its_keys(m):
    job = m.create(latest_only=False, fan_out=PARTS, keep_runs=1)
    first = m.fails_part()
    m.fails_part()
    assert first not in m.state.runs
    entry = m.rows()[0].entry
    assert (entry.run, entry.uid, entry.part_names, entry.done_count) == (
        first,
        job.uid,
        ("globex",),
        1,
    )


def test_entries_beyond_the_bound_become_one_count_until_it_is_dismissed(m):
    m.create(latest_only=False)
    with lowered({"rules.undone_work.undone.ENTRIES_MAX": 2}):
        runs = [m.fails() for _ in range(5)]
    assert [(row.kind, row.count, row.run) for row in m.rows()] == [
        ("older", 3, ""),
        ("failed", 1, runs[3]),
        ("failed", 1, runs[4]),
    ]
    assert undone.count(m.state, NAME) == 5
    m.dismiss(from_ms=m.rows()[0].period.to_ms)
    assert [row.kind for row in m.rows()] == ["older"]
    m.dismiss()
    assert m.rows() == []


def test_quiet_entries_make_room_before_a_failure_does(m):
    m.create(overlap=Overlap.SKIP)
    m.create("default/next", every_s=0, after=(After(NAME),))
    with lowered({"rules.undone_work.undone.ENTRIES_MAX": 2}):
        failed = m.fails()
        for _ in range(3):
            m.due()
            run = m.runs()[-1].name
            token = m.grant(run)
            m.due()
            m.succeed(run, token)
    rows = [(row.kind, row.count, row.quiet) for row in m.rows()]
    assert rows == [("older", 2, True), ("failed", 1, False), ("skipped", 1, True)]
    assert m.rows()[1].run == failed


def test_more_skips_than_the_leader_counts_leave_only_when_all_have_run(m):
    m.create(every_s=1, misfire=Misfire.SKIP, misfire_grace_ms=0, latest_only=False, keep_runs=1)
    first_ms = m.now_ms + 1_000
    m.now_ms += 500
    m.due(1_050)
    (row,) = m.rows()
    assert not row.entry.is_exact
    times = list(range(first_ms, row.period.to_ms + 1, 1_000))
    begin = c.BeginBackfill(
        m.request(), NAME, m.state.jobs[NAME].uid, first_ms, times[-1], 100, len(times)
    )
    change = m.done(begin)
    while times:
        assert m.rows()
        batch, times = times[:100], times[100:]
        kept = m.state.ledger[NAME].range_at(batch[0])
        rest = {"right_from_ms": times[0], "right_count": len(times)} if times else {}
        command = c.BackfillRuns(change.id, begin.uid, tuple(batch))
        m.done(replace(command, range_from_ms=kept.from_ms, range_to_ms=kept.to_ms, **rest))
        for name in sorted(m.state.pending.get(NAME, ())):
            m.succeed(name, m.grant(name))
    assert m.rows() == []


def test_part_names_go_at_the_age_limit_and_the_entry_stays(m):
    m.create(latest_only=False, fan_out=PARTS)
    m.fails_part()
    m.passes(30 * DAY_MS)
    assert [row.parts for row in m.rows()] == [("globex",)]
    m.passes(1)
    assert [(row.parts, row.part_count, row.quiet) for row in m.rows()] == [((), 1, False)]


@pytest.mark.parametrize(("fan_out", "refusal"), [(PARTS, None), (LISTED, Reason.RUN_ERASED)])
def test_only_fixed_parts_can_all_run_again_without_their_names(m, fan_out, refusal):
    m.create(latest_only=False, fan_out=fan_out)
    job = m.state.jobs[NAME]
    entry = Entry(Kind.FAILED, single(m.now_ms), m.now_ms, part_count=2, split=split_of(job.spec))
    assert recreating.refusal(job, entry) is refusal


def test_part_names_beyond_their_bytes_go_oldest_first(m):
    m.create(latest_only=False, fan_out=PARTS)
    m.state.byte_limits = ByteLimits(payloads=4 * len("globex") * 2)
    for _ in range(3):
        m.fails_part()
    assert [row.parts for row in m.rows()] == [(), ("globex",), ("globex",)]


@pytest.mark.parametrize(("days", "count"), [(30, 1), (31, 0)])
def test_a_deleted_job_keeps_its_entries_for_thirty_days(m, days, count):
    m.create(latest_only=False)
    m.fails()
    m.done(c.DeleteJob(m.request(), NAME, 0, True))
    m.passes(days * DAY_MS)
    m.create(latest_only=False)
    m.passes(40 * DAY_MS)
    assert len(m.rows()) == count


def test_erasing_a_namespace_forgets_its_entries(m):
    m.create(latest_only=False)
    m.fails()
    m.done(c.DeleteJob(m.request(), NAME, 0, True))
    m.done(c.EraseHistory(m.request(), "default/"))
    assert m.state.undone == {}


@pytest.mark.parametrize("how", ["snapshot", "move"])
def test_the_list_survives_a_snapshot_and_a_move(m, how):
    m.create(latest_only=False, fan_out=PARTS)
    m.fails_part()
    m.create("default/gone", every_s=10, latest_only=False)
    m.fails("default/gone")
    m.done(c.DeleteJob(m.request(), "default/gone", 0, True))
    source, before = m.state, dict(m.state.undone)
    m.state = restore(snapshot(source)) if how == "snapshot" else transfers.move(source)
    assert m.state.undone == before
    assert sorted(reader.names(m.state, "default")) == ["default/gone", NAME]
    assert how == "snapshot" or source.undone == {}
    m.passes(31 * DAY_MS)
    assert list(m.state.undone) == [NAME]
    assert m.rows()[0].parts == ()


def test_an_upgrade_seeds_nothing_and_reads_earlier_failed_times_as_quiet():
    m = at_schema(11)
    m.create(overlap=Overlap.QUEUE_ALL)
    earlier = m.fails()
    m.fails_trigger()
    m.done(c.UseSchema(12))
    assert (m.state.undone, undone.count(m.state, NAME)) == ({}, 0)
    # A failed triggered run paged before the upgrade, and still does.
    assert [(row.quiet, row.is_earlier) for row in m.rows()] == [(True, True), (False, True)]
    later = m.fails()
    m.fails_trigger()
    assert reader.counts(m.state, m.state.jobs[NAME])[:2] == (3, 1)
    assert {row.run: row.quiet for row in m.rows() if row.period} == {earlier: True, later: False}
    assert sum(map(len, unrepaired.listed(m.state, m.state.jobs[NAME]))) == 2


@pytest.mark.parametrize("is_dismissed", [False, True])
def test_an_evicted_triggered_run_stays_as_a_count_unless_it_was_dismissed(m, is_dismissed):
    m.create(every_s=0, keep_runs=1)
    m.fails_trigger()
    if is_dismissed:
        m.dismiss()
    m.passes(1)
    m.fails_trigger()
    loud = [row.kind for row in m.rows() if not row.quiet]
    assert loud == (["failed"] if is_dismissed else ["failed", "dropped"])
    assert undone.count(m.state, NAME) == len(loud) == len(m.rows())


@pytest.mark.parametrize("fan_out", [None, PARTS])
def test_alike_failures_beyond_the_bound_stay_repairable(fan_out):
    m = at_schema(13)
    m.create(latest_only=False, fan_out=fan_out, keep_runs=1)
    with lowered({"rules.undone_work.undone.ENTRIES_MAX": 2}):
        runs = [m.fails_part() if fan_out else m.fails() for _ in range(5)]
        assert [row.run for row in m.rows()] == runs
        assert (len(m.state.undone[NAME].entries), undone.count(m.state, NAME)) == (2, 5)
        m.done(c.DismissRuns(m.request(), NAME, (runs[1],)))
        assert m.done(c.RepairRuns(m.request(), NAME, (runs[1], runs[2]))) == (runs[2],)
        left = f"{m.start(runs[2])}@globex" if fan_out else runs[2]
        m.succeed(left, m.grant(left))
    assert sorted(row.run for row in m.rows()) == [runs[0], *runs[3:]]


def test_more_dismissed_periods_than_the_bound_bring_no_earlier_failure_back():
    m = at_schema(11)
    m.create(overlap=Overlap.QUEUE_ALL)
    runs = [m.fails() for _ in range(6)]
    m.done(c.UseSchema(13))
    with lowered({"rules.pipelines.unrepaired.PERIODS_MAX": 1}):
        m.done(c.DismissRuns(m.request(), NAME, tuple(runs[::2])))
    assert [row.run for row in m.rows()] == runs[1::2]


def test_an_upgrade_lists_no_run_that_was_dismissed_or_superseded_before(m):
    def fails_key(key):
        run = m.done(c.TriggerJob(m.request(), NAME, None, key=key)).name
        m.fail(run, m.grant(run), retryable=False)
        return run

    m.create(every_s=0, overlap=Overlap.ALLOW)
    fails_key("dismissed")
    m.dismiss()
    m.passes(1_000)
    fails_key("acme")
    second = fails_key("acme")
    m.done(c.UseSchema(13))
    m.dismiss(from_ms=1)
    third = fails_key("acme")
    assert sorted(row.run for row in m.rows()) == [second, third]
