"""What a move carries, what the target refuses, and what the source forgets."""

import pytest
from msgspec.structs import replace

from tests.core import test_children, test_needs, test_results
from tests.support import transfers
from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core import shares, transfer
from tocsin_node.core.model import (
    ALARM_EVENTS,
    DEFAULT_EVENTS,
    AttemptOutcome,
    ByteLimits,
    Dropped,
    FanOut,
    Missed,
    Need,
    Notify,
    Overlap,
    RunState,
    Schedule,
    ScheduleKind,
    ScopeKind,
    ZoneRules,
)
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.sharding import Phase
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store import buckets, sorted_ints
from tocsin_node.core.transfer import exporting, installing, purging
from tocsin_node.replica import Changes

DEFAULT = ["default"]
BERLIN = "Europe/Berlin"


def shard(kind=Machine):
    m = kind()
    m.done(c.UseSchema(6))
    return m


def move(m, target=None):
    """Moves the default namespace, and lets the machine continue on the target."""
    source, m.state = m.state, transfers.move(m.state, target=target and target.state)
    return source


def finish(m, job=NAME):
    run = m.trigger(job).name
    m.succeed(run, m.grant(run))
    return run


def test_tokens_and_etags_rise_after_a_move():
    m = shard()
    old = m.create()
    token = m.state.runs[finish(m)].last_token
    move(m)
    assert m.grant(m.trigger().name) > token
    assert m.create("default/new").version > old.version


@pytest.mark.parametrize("scope", ["", "default", "@alice"])
def test_a_request_that_is_repeated_after_a_move_is_not_applied_again(scope):
    m = shard()
    m.create()
    failed = m.trigger().name
    m.fail(failed, m.grant(failed), retryable=False)
    commands = [
        c.RetryRuns(replace(m.request(), scope=scope), (failed,)),
        c.CancelRuns(replace(m.request(), scope=scope), (failed,), ""),
        c.PauseGate(replace(m.request(), scope=scope), ScopeKind.NAMESPACE, "default", True, ""),
        c.DeleteJob(replace(m.request(), scope=scope), NAME, 0, True),
    ]
    for command in commands:
        m.done(command)
    m.create()
    move(m)
    for command in commands:
        result = m.one(command)
        assert isinstance(result, Applied)
        assert result.repeated
    assert m.state.job(NAME) is not None


@pytest.mark.parametrize("scope", ["", "default", "@alice"])
@pytest.mark.parametrize("limit", [{"request_ids": 1}, {"request_retention_ms": 10}])
def test_a_request_that_the_source_had_forgotten_is_refused_after_a_move(scope, limit):
    m = shard()
    m.limits(**limit)
    m.create()
    delete = c.DeleteJob(replace(m.request(), scope=scope, sent_time_ms=T0), NAME, 0, True)
    m.done(delete)
    m.now_ms += 1_000
    for name in NAME, "default/other":
        spec, plan = m.create(f"default/like-{m.requests}").spec, c.Plan(m.now_ms, None, None)
        m.done(c.CreateJob(replace(m.request(), scope=scope), name, spec, (), plan))
    assert m.refused(delete) is Reason.REQUEST_EXPIRED
    move(m)
    assert m.refused(delete) is Reason.REQUEST_EXPIRED


def test_requests_about_queues_and_access_stay_on_their_shard():
    m = shard()
    m.create()
    m.done(c.PauseGate(m.request("pause"), ScopeKind.QUEUE, "default2", True, ""))
    m.done(c.CancelRuns(replace(m.request("team"), scope="default"), (), ""))  # has no subject
    target = transfers.empty_like(m.state)
    assert transfers.copy(m.state, target, DEFAULT) is None
    transfers.install(target, DEFAULT)
    transfers.set_phase(m.state, DEFAULT, 1, Phase.RELEASED)
    transfers.finish(m.state, transfer.purge_step, "default")
    assert (list(m.state.requests), list(target.requests)) == (["pause", "default/team"], ["r1"])


def test_children_their_hosts_and_what_those_missed_move(monkeypatch):
    monkeypatch.setattr(purging, "STEP_RECORDS", 2)
    m, other = shard(test_children.Twinned), shard()
    other.done(c.JoinHost("a", ("default",), "", (("role", "new"),)))
    m.join("a")
    m.join("b")
    m.done(c.JoinHost("elsewhere", ("unused",), "", ()))
    uid = m.create(fan_out=FanOut(host_wait_ms=1_000)).uid
    m.due()
    parent = m.start()
    m.succeed(f"{parent}@a", m.grant(f"{parent}@a"))
    missed = Missed(NAME, uid, T0, 1), Missed("stays/job", 1, T0, 1)
    m.state.roster.put(replace(m.state.roster.hosts["default", "a"], missed=missed))
    source = move(m, other)
    assert source.roster.hosts["default", "a"].missed == missed[1:]
    assert [(host.name, host.labels, host.missed) for host in m.state.roster.hosts.values()] == [
        ("a", (("role", "new"),), missed[:1]),
        ("b", (), ()),
    ]
    assert m.finish(parent).state is RunState.SUCCEEDED


def begin_rerun(m, namespace):
    up, down = f"{namespace}/up", f"{namespace}/job"
    m.create(up, overlap=Overlap.ALLOW)
    m.create(down, needs=(Need(up),), needs_timeout_ms=60_000, overlap=Overlap.QUEUE_ALL)
    m.due(name=up)
    test_needs.succeed(m, m.runs(up)[0].name)
    time_ms, jobs = T0 + 10_000, m.state.jobs
    parts = tuple(RerunJob.of(name, jobs[name].uid, [time_ms]) for name in (up, down))
    uid, key = jobs[up].uid, m.request(f"backfill-{namespace}")
    change = m.done(c.BeginBackfill(key, up, uid, time_ms, time_ms, 1, 1, "x", rerun=parts))
    m.done(c.BackfillRuns(change.id, uid, (time_ms,)))
    m.done(c.RerunTimes(change.id, down, 0, 1))
    m.done(c.EndWide(change.id))
    return change.id


def test_a_backfill_gets_a_new_id_if_the_target_has_used_its_own():
    m, other = shard(), shard()
    other.requests = 100
    taken = begin_rerun(other, "other")
    assert begin_rerun(m, "default") == taken
    kept = transfers.view(other.state, "other")
    move(m, other)
    assert transfers.view(m.state, "other") == kept
    new = m.state.requests["backfill-default"].index
    assert new != taken
    assert m.state.wide[new].subject.startswith("default/up ")
    waiting = m.runs()[-1].name
    assert test_needs.release(m, waiting) is None
    test_needs.succeed(m, m.runs("default/up")[-1].name)
    assert test_needs.release(m, waiting) is not None


def test_results_from_before_an_upgrade_stay_unknown_on_a_new_shard():
    ok, failed = RunState.SUCCEEDED, RunState.FAILED
    h = test_results.History(schema=5)
    h.occur(RunState.CANCELLED, ok, failed, ok)
    h.done(c.UseSchema(6))
    move(h)
    h.evict_all()
    assert h.results() == [None, None, failed, ok]


def test_failures_are_still_known_if_the_subscription_arrives_after_its_jobs(monkeypatch):
    monkeypatch.setattr(exporting, "UNIT_ROWS", 1)
    m = shard()
    m.create(finish_within_ms=5_000)
    m.create("default/next", needs=(Need(NAME),), start_paused=True)
    m.create("default/mail", every_s=0, notify=Notify(DEFAULT_EVENTS, after_failures=1))
    run = m.trigger().name
    m.fail(run, m.grant(run), retryable=False)
    m.trigger()
    m.state.put_dropped(Dropped("default/mail", 3, T0, 1))
    view = transfers.view(m.state, "default")
    assert all(view[name] for name in ("failing", "reported", "streaks", "pauses", "deadlines"))
    move(m)
    m.done(c.RetryRuns(m.request(), (run,)))
    m.succeed(run, m.grant(run))
    assert [str(run.event.kind) for run in m.runs("default/mail")] == ["dead_letter", "recovered"]


@pytest.mark.parametrize("phase", [Phase.SEALED, Phase.RECEIVING, Phase.RELEASED])
def test_an_alarm_makes_no_run_in_a_namespace_that_is_not_owned(phase):
    m = shard()
    m.create(every_s=0, notify=Notify(tuple(sorted(ALARM_EVENTS))))
    transfers.set_phase(m.state, DEFAULT, 1, phase)
    m.done(c.ReportAlarms("disk", 1, "full"))
    assert not m.state.runs


def test_a_rate_limit_keeps_its_level():
    m, other = shard(), shard()
    m.create(overlap=Overlap.ALLOW)
    other.state.put_gate(m.done(c.SetGate(m.request(), ScopeKind.QUEUE, "default", 0, 0, 1, 1)))
    finish(m)
    move(m, other)
    assert m.refused(c.Grant(m.trigger().name, "w", "w")) is Reason.BLOCKED


def in_berlin(m, *releases):
    m.state.tzdata = "2026f"
    m.done(c.SetZones(tuple(ZoneRules(BERLIN, name, name.encode()) for name in releases)))
    m.done(c.SetZones((ZoneRules("Asia/Tokyo", releases[0], b""),)))
    spec = c.JobSpec("h", schedules=(Schedule(ScheduleKind.CRON, "0 0 * * *", time_zone=BERLIN),))
    return replace(spec, schedules=(replace(spec.schedules[0], rules=releases[0]),))


@pytest.mark.parametrize("own", [(), ("2026f",)])
def test_the_zone_rules_in_use_move(own):
    m, other = shard(), shard()
    m.done(c.CreateJob(m.request(), NAME, in_berlin(m, "2025a"), (), c.Plan(T0, None, None)))
    other.state.tzdata = "2026f"
    other.done(c.SetZones(tuple(ZoneRules(BERLIN, name, b"") for name in own)))
    assert transfers.copy(m.state, other.state, DEFAULT) is None
    while not transfers.entry(other.state, transfer.install_step, 1):
        pass
    assert list(other.state.changed_zones) == [(BERLIN, "2025a")]
    assert list(other.state.zone_rules) == [(BERLIN, name) for name in ("2025a", *own)]
    assert other.state.zones == {BERLIN: (*own, "2025a")[0]}


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda m: m.limits(jobs=1), "room for 1 job, and needs it for 2 jobs; raise limits.jobs"),
        (lambda m: m.limits(pending_runs=1), "limits.pending_runs"),
        (lambda m: m.done(c.SetByteLimits(ByteLimits(payloads=5))), "limits.total_payloads"),
        (lambda m: setattr(m.state, "schema", 7), "schema 7"),
        (lambda m: setattr(m.state, "tzdata", "2027a"), "tzdata 2027a"),
        (lambda m: m.done(c.SetZones(many_zones())), "more than 1000 time zones"),
    ],
)
def test_the_target_refuses_before_the_release(change, words):
    m, other = shard(), shard()
    m.done(c.CreateJob(m.request(), "default/b", in_berlin(m, "2026f"), (), c.Plan(T0, None, None)))
    m.create(payload=b"ten bytes.")
    m.trigger()
    m.trigger()
    other.state.tzdata = m.state.tzdata
    change(other)
    refused = transfers.copy(m.state, other.state, DEFAULT)
    assert refused.reason is Reason.SHARD_REFUSED
    assert words in refused.message
    assert not transfer.is_verified(other.state, 1)


def many_zones():
    return tuple(ZoneRules(f"Zone/{number}", "2026f", b"") for number in range(1_000))


def test_a_section_from_a_newer_release_is_refused(monkeypatch):
    m = shard()
    m.create()
    monkeypatch.delitem(installing.INSTALLERS, "jobs")
    assert "cannot read jobs" in transfers.copy(m.state, shard().state, DEFAULT).message


def test_pieces_count_only_in_order_and_with_their_digest(monkeypatch):
    monkeypatch.setattr(exporting, "PIECE_BYTES", 100)
    m, target = shard(), shard().state
    m.create()
    pieces = list(filter(None, transfer.export(m.state, DEFAULT)))
    digest = transfers.stage_all(shard().state, 1, pieces)
    assert transfer.verify(target, 1, digest).reason is Reason.STALE_PLAN
    assert transfer.stage(target, 1, 1, pieces[1]).reason is Reason.STALE_PLAN
    transfers.stage_all(target, 1, [pieces[0], b"from a deposed driver", *pieces[2:]])
    assert transfer.verify(target, 1, digest).reason is Reason.STALE_PLAN
    transfers.stage_all(target, 1, pieces[:-1])
    assert transfer.stage(target, 1, 1, pieces[1]) is None, "a repeat"
    assert transfer.verify(target, 1, digest).reason is Reason.STALE_PLAN
    target = restore(snapshot(target))
    assert transfer.stage(target, 1, len(pieces) - 1, pieces[-1]) is None
    assert transfer.verify(target, 1, digest) is None
    assert not transfer.has_data(target, "default")
    assert transfer.stage(target, 1, 0, b"too late") is None
    transfers.install(target, DEFAULT)
    assert target.jobs == m.state.jobs
    assert (target.transfers.incoming, target.transfers.pieces) == ({}, {})


@pytest.mark.parametrize("is_installed", [True, False])
def test_verified_room_is_reserved_until_the_copy_is_installed_or_discarded(is_installed):
    m, other = shard(), shard()
    for number in range(3):
        m.create(f"default/j{number}")
    other.limits(jobs=4)
    assert transfers.copy(m.state, other.state, DEFAULT) is None
    other.state = restore(snapshot(other.state))
    job = other.create("other/first")
    second = c.CreateJob(other.request(), "other/second", job.spec, (), c.Plan(T0, None, None))
    assert other.refused(second) is Reason.QUOTA_EXCEEDED
    if is_installed:
        other.limits(jobs=1)
        transfers.install(other.state, DEFAULT)
        assert len(other.state.jobs) == 4
    else:
        transfer.discard(other.state, 1)
        other.done(second)
    assert capacity.reserved(other.state, shares.JOBS) == 0
    assert not other.state.transfers.pieces


def test_pieces_and_steps_are_bounded():
    m = shard()
    m.create(payload=bytes(700_000))
    spec, plan = m.create("default/small").spec, c.Plan(T0, None, None)
    m.apply(*(c.CreateJob(m.request(), f"default/j{n}", spec, (), plan) for n in range(2_500)))
    m.apply(*(c.TriggerJob(m.request(), NAME, None) for _ in range(2_500)))
    assert max(map(len, transfer.export(m.state, DEFAULT))) == exporting.PIECE_BYTES
    target = transfers.empty_like(m.state)
    assert transfers.copy(m.state, target, DEFAULT) is None
    transfers.set_phase(m.state, DEFAULT, 1, Phase.RELEASED)
    steps = (target, transfer.install_step, 1), (m.state, transfer.purge_step, "default")
    for state, step, argument in steps:
        is_done, edited = False, []
        while not is_done:
            count = len(state.jobs) + len(state.runs) + len(state.requests)
            is_done = transfers.entry(state, step, argument)
            assert abs(len(state.jobs) + len(state.runs) + len(state.requests) - count) <= 2_500
            edited += Changes(state, state.index, state.changed_runs, state.changed_jobs).edited
        assert sorted(edited) == sorted(target.jobs), "listeners hear of each job once"


def test_arrived_outputs_are_evicted_oldest_first():
    m, other = shard(), shard()
    m.create(overlap=Overlap.ALLOW)
    runs = [m.trigger().name for _ in range(3)]
    for run in reversed(runs):
        m.done(c.Complete(run, m.grant(run), AttemptOutcome.SUCCEEDED, b"1"))
    other.state.usage.outputs.next_index = other.state.index = 100  # eviction has passed them
    move(m, other)
    m.done(c.SetByteLimits(ByteLimits(outputs=2)))
    assert [m.state.runs[run].result for run in runs] == [b"1", b"1", b""]


def test_eviction_waits_until_a_copy_is_installed(monkeypatch):
    monkeypatch.setattr(installing, "STEP_ROWS", 1)
    m, other = shard(), shard()
    m.create()
    for run in (m.trigger().name for _ in range(3)):
        m.done(c.Complete(run, m.grant(run), AttemptOutcome.SUCCEEDED, b"1"))
    other.limits(finished_runs=1)
    other.done(c.SetByteLimits(ByteLimits(outputs=1)))
    move(m, other)
    m.apply()
    assert (len(m.state.runs), m.state.usage.output_bytes) == (1, 1)


def test_a_purge_raises_no_event_and_is_no_eviction():
    m = shard()
    m.create(must_succeed_within_ms=1_000)
    m.create("default/mail", every_s=0, notify=Notify(DEFAULT_EVENTS))
    m.create("other/job")
    finish(m)
    stays = finish(m, "other/job")
    m.now_ms += 2_000
    m.done(c.RaiseAlert(NAME, m.state.jobs[NAME].uid))
    m.due()
    transfers.set_phase(m.state, DEFAULT, 1, Phase.RELEASED)
    assert transfers.entry(m.state, transfer.purge_step, "default")
    assert not any(m.state.changed_runs.values())
    assert (list(m.state.runs), m.state.alerts.raised) == ([stays], {})
    assert (m.state.feed.dropped_revision, m.state.retention.evicted) == (0, {})


@pytest.mark.parametrize("phase", [Phase.ACTIVE, Phase.QUIET, Phase.SEALED, Phase.RECEIVING])
def test_a_late_purge_leaves_a_returning_namespace_alone(phase):
    m = shard()
    m.create()
    transfers.set_phase(m.state, DEFAULT, 2, phase)
    assert transfer.purge_step(m.state, "default")
    assert list(m.state.jobs) == [NAME]


def test_a_watch_from_before_a_move_is_not_answered_from_the_targets_feed():
    m = shard()
    m.create()
    revision = m.state.index
    m.trigger()
    move(m)
    assert m.state.feed.changed_after(revision, 10) is None
    assert m.state.feed.changed_after(m.state.index, 10) == []


def test_a_watch_that_resumes_on_the_target_learns_of_the_sources_evictions():
    m = shard()
    m.limits(runs_per_job=1)
    m.create()
    revision = m.state.runs[finish(m)].revision
    finish(m)
    move(m)
    assert m.state.feed.dropped_revision == revision


def test_buckets_stay_in_order_whatever_the_order_of_their_keys(monkeypatch):
    monkeypatch.setattr(sorted_ints, "CHUNK_SIZE", 2)
    stored = buckets.Buckets()
    for step in range(200):
        key = step * 37 % 61
        if key in stored and step % 3:
            assert stored.close(key) == {"key": key}
        else:
            stored.open(key)["key"] = key
        assert [stored[key]["key"] for key in stored.sorted_keys()] == sorted(stored)
        assert stored.first() == min(stored)
        assert stored.first_from(30) == min((key for key in stored if key >= 30), default=None)
