"""Each shard's own `apply` decides what it owns, and its indexes carry an offset."""

from typing import get_args

import pytest
from msgspec.structs import replace

from tests.core import test_silence
from tests.support.shard_machines import Machines, new_machine
from tocsin_node.core import batch, machine, snapshot
from tocsin_node.core import command as c
from tocsin_node.core.incidents import IncidentStep
from tocsin_node.core.model import (
    AttemptOutcome,
    CalendarSpec,
    EventKind,
    FanOut,
    Incident,
    JobSpec,
    Overlap,
    ScopeKind,
)
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.sharding import placement, touches
from tocsin_node.core.sharding import Phase, Placement, ShardState

JOB, OTHER = "a/job", "b/job"
RUN = "a/job/manual-x"
KEY = c.RequestKey("key", b"digest")
PLAN = c.Plan(0, None, None)
SPEC = JobSpec("h")
INCIDENT = Incident("1", "no_worker", "default", "", "", (JOB,), 1, 1, 0)


@pytest.fixture
def shards():
    shards = Machines()
    shards.place("a", 1)
    shards.place("b", 1)
    return shards


def creation(name):
    return c.CreateJob(c.RequestKey("", b""), name, SPEC, (), PLAN)


def by_column(*names):
    return c.CreateJobs(KEY, 0, [c.encode_definition(SPEC)], [None], list(names), [0], [0], [b""])


def commands_about_a(change):
    seen = JOB, 1, 1, 0
    return [
        creation(JOB),
        c.UpdateJob(KEY, *seen, SPEC, (), PLAN),
        c.DeleteJob(KEY, JOB, 0, True),
        c.PauseJob(KEY, *seen, "", (), PLAN),
        c.ResumeJob(KEY, *seen, (), PLAN),
        c.TriggerJob(KEY, JOB, None),
        c.Fire(*seen, (), PLAN),
        c.SettleJob(*seen, (), PLAN),
        c.ReplanJob(change, *seen, (), PLAN, True, ()),
        c.ReplanZones(change, *seen, (), PLAN),
        c.RaiseAlert(JOB, 1),
        c.RaiseOverdue(RUN),
        c.SendWithheld(JOB),
        c.ReportProblems(JOB, 1),
        c.ReportIncident(IncidentStep.BEGIN, "b/ops", 1, INCIDENT, (("b", ("k",)), ("a", ("k",)))),
        c.SetCalendar(KEY, "a/days", 0, CalendarSpec()),
        c.DeleteCalendar(KEY, "a/days", 0),
        c.Grant(RUN, "w", "w"),
        c.Complete(RUN, 1, AttemptOutcome.FAILED),
        c.Release(RUN, 1, ""),
        c.Expire(RUN, 1),
        c.Lapse(RUN),
        c.LeaseUsed(RUN, 1, 1),
        c.SaveCheckpoint(RUN, 1, b""),
        c.AdvanceFence(RUN, 1, "a/x", 60_000),
        c.AdvanceParent(RUN),
        c.SwitchTimeouts((RUN,), 1, True),
        c.FailUnmet(RUN, 1, ""),
        by_column(OTHER, JOB),
        c.ApplyJobs(KEY, (creation(OTHER), "=", creation(JOB))),
        c.CancelRuns(KEY, ("b/job/x", RUN), ""),
        c.RetryRuns(KEY, ("b/job/x", RUN)),
        c.MoveRuns(KEY, ("b/job/x", RUN)),
        c.RescheduleRun(KEY, RUN, 0, 0),
        c.UpdateRuns(KEY, JOB, (), last=True),
        c.ReconcileRuns(KEY, JOB, (), last=True, hold=False),
        c.CancelKey(KEY, JOB, "order-7", ""),
        c.RepairRuns(KEY, JOB),
        c.DismissRuns(KEY, JOB, (RUN,)),
        c.SweepRuns(KEY, False, ("b/job/x", RUN), "", True),
        c.ReleaseRuns((RUN,), 1, ()),
        c.EndChildren((RUN,), 1, ""),
        c.CancelDeleted(JOB, 1, ()),
        c.RerunTimes(change, JOB, 0, 1),
        c.SetGate(KEY, ScopeKind.NAMESPACE, "a", 0, 1, 0, 1),
        c.PauseGate(KEY, ScopeKind.NAMESPACE, "a", True, ""),
        c.DeleteGate(KEY, ScopeKind.NAMESPACE, "a", 0),
        c.AdvanceWide(change, "z"),
        c.EndWide(change),
        c.BackfillRuns(change, 1, (1,)),
        c.EndBackfill(KEY, change, True),
        c.CancelBackfills(KEY, JOB, ()),
        c.DismissFailures(KEY, JOB, None, None),
        c.RenewChain(JOB),
        c.FollowEdit(JOB, 1, 1, ()),
        c.SplitPeriod(JOB, f"{JOB}/run", 0, (), True),
        c.EraseUnlisted(JOB),
        c.SetAside(RUN),
        c.EraseHistory(KEY, JOB),
        c.KeepLostJob(JOB, 1),
        c.SkipHandled(KEY, JOB, 1, 1, 0, c.Plan(0, None, None)),
        c.BeginBackfill(KEY, JOB, 1, 0, 1, 1, 1),
        c.BeginRepair(KEY, 0, 1, 1, (RerunJob(OTHER, 1, b""), RerunJob(JOB, 1, b""))),
        c.RepairTimes(change, JOB, 0, 1),
        c.ContinueRepair(change, JOB, 0, 1),
    ]


def test_every_command_and_group_declares_its_namespaces():
    kinds = {*get_args(c.AnyCommand), *get_args(batch.AnyGroup)} - {batch.Commands}
    assert set(touches.NAMES) == {kind for kind in kinds if not issubclass(kind, c.ShardCommand)}


def test_the_samples_cover_every_command_that_names_a_namespace():
    shard_wide = touches.NAMES[c.BeginTerm]
    named = {kind for kind, read in touches.NAMES.items() if read is not shard_wide}
    assert named - set(get_args(batch.AnyGroup)) == set(map(type, commands_about_a(0)))


@pytest.mark.parametrize(
    ("phase", "reason"),
    [
        (Phase.SEALED, Reason.NAMESPACE_MOVING),
        (Phase.RECEIVING, Reason.NAMESPACE_MOVING),
        (Phase.RELEASED, Reason.WRONG_SHARD),
        (Phase.ABORTED, Reason.WRONG_SHARD),
    ],
)
def test_no_command_changes_a_namespace_that_is_frozen_or_elsewhere(shards, phase, reason):
    m = shards[1]
    job = m.create(JOB)
    m.done(c.TriggerJob(m.request("x"), JOB, None))
    change = m.done(c.BeginBackfill(m.request(), JOB, job.uid, 0, 1, 1, 1, "again")).id
    shards.set_phase(1, "a", phase, peer=2)
    before = list(snapshot.capture(m.state).chunks())[1:]
    for command in commands_about_a(change):
        rejected = m.one(command)
        assert (rejected.reason, rejected.detail["namespace"]) == (reason, "a"), command
        assert machine.refusal(m.state, command) == rejected
    assert list(snapshot.capture(m.state).chunks())[1:] == before


def test_the_directory_does_not_make_a_shard_the_owner(shards):
    for shard in (0, 2):
        rejected = shards[shard].one(creation(JOB))
        assert (rejected.reason, rejected.detail["shard"]) == (Reason.WRONG_SHARD, "1")
    shards[2].state.sharding.put(Placement("a", 2, 1_000))
    assert shards[2].refused(creation(JOB)) is Reason.WRONG_SHARD
    assert shards[2].refused(creation("new/job")) is Reason.WRONG_SHARD
    shards[0].done(creation("new/job"))


@pytest.mark.parametrize(
    "command", [by_column(OTHER, JOB), c.ApplyJobs(KEY, (creation(OTHER), creation(JOB)))]
)
def test_a_refused_batch_can_be_sent_again_with_its_request_id(shards, command):
    shards.set_phase(1, "a", Phase.SEALED)
    assert shards[1].refused(command) is Reason.NAMESPACE_MOVING
    shards.set_phase(1, "a", Phase.ACTIVE)
    assert not shards[1].one(command).repeated
    assert set(shards[1].state.jobs) == {JOB, OTHER}


def outcomes(results):
    return [getattr(each, "reason", None) for each in results]


def test_a_group_is_refused_item_by_item(shards):
    m, moving = shards[1], Reason.NAMESPACE_MOVING
    names = ["b/first", JOB, "b/last", "c/job"]
    jobs = [m.create(name) for name in names[:3]]
    m.now_ms += 10_000
    fire, uids = m.fire(JOB), [job.uid for job in jobs] + [1]
    shards.set_phase(1, "a", Phase.SEALED)
    marks = [fire.mark_time_ms] * 4
    fires = batch.MixedFires(0, fire.decisions, fire.plan, names, uids, uids, marks)
    expected = [None, moving, None, Reason.WRONG_SHARD]
    assert outcomes(m.apply(fires)) == expected
    runs = [m.runs("b/first")[0].name, RUN, m.runs("b/last")[0].name, "c/job/x"]
    assert outcomes(m.apply(batch.Grants("w", "w", runs))) == expected
    reports = batch.Successes(runs, [m.state.index] * 4, [b"1", b"2", b"3", b"4"])
    assert outcomes(m.apply(reports)) == expected
    assert m.state.runs[runs[2]].result == b"3"
    assert outcomes(m.apply(batch.Successes([RUN], [1], []))) == [moving]


def test_a_quiet_namespace_starts_nothing_but_takes_reports_and_edits(shards):
    m = shards[1]
    m.create(JOB, overlap=Overlap.ALLOW)
    m.create("a/parts", fan_out=FanOut(2))
    held, waiting, parent = m.trigger(JOB).name, m.trigger(JOB).name, m.trigger("a/parts").name
    token = m.grant(held)
    m.now_ms += 10_000
    shards.set_phase(1, "a", Phase.QUIET)
    stopped = m.fire(JOB), c.Grant(waiting, "w", "w"), c.Lapse(waiting), c.AdvanceParent(parent)
    results = m.apply(*stopped, batch.Grants("w", "w", [waiting]))
    assert outcomes(results) == [Reason.NAMESPACE_MOVING] * 5
    m.done(c.SaveCheckpoint(held, token, b"x"))
    m.done(c.AdvanceFence(held, token, "a/x", 60_000))
    m.succeed(held, token)
    m.trigger(JOB)


def test_a_placement_is_decided_once(shards):
    first = shards[0].state.sharding.directory["a"]
    assert shards[0].one(c.PlaceNamespace("a", 2)) == Applied(first, repeated=True)
    assert shards[1].refused(c.PlaceNamespace("new", 1)) is Reason.WRONG_SHARD


def test_a_placement_and_a_write_at_home_cannot_both_pass(shards):
    home = shards[0]
    created, placed = home.apply(creation("x/job"), c.PlaceNamespace("x", 1))
    assert isinstance(created, Applied)
    assert placed.value.shard == 0
    placed, created = home.apply(c.PlaceNamespace("y", 1), creation("y/job"))
    assert (placed.value.shard, created.reason) == (1, Reason.WRONG_SHARD)


def test_any_data_at_home_keeps_a_namespace_there(shards):
    home = shards[0]
    home.done(c.SetCalendar(home.request(), "calendar/days", 0, CalendarSpec()))
    home.done(c.PauseGate(home.request(), ScopeKind.NAMESPACE, "gate", True, ""))
    home.create("request/job")
    home.done(c.DeleteJob(home.request(), "request/job", 0, True))
    home.create()
    run = home.trigger().name
    home.done(c.AdvanceFence(run, home.grant(run), "fence/x", 60_000))
    for namespace in ("calendar", "gate", "request", "fence"):
        assert shards.place(namespace, 1).shard == 0


def test_only_an_active_shard_takes_a_namespace(shards, monkeypatch):
    home = shards[0]
    home.done(c.AddShard(3, 30))
    home.done(c.SetShardState(2, ShardState.REMOVED))
    for shard in (2, 3, 4):
        assert home.refused(c.PlaceNamespace("new", shard)) is Reason.SHARD_NOT_FOUND
    monkeypatch.setattr(placement, "PLACEMENTS_MAX", 2)
    assert home.refused(c.PlaceNamespace("new", 1)) is Reason.QUOTA_EXCEEDED


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("later", [0, 1_000])
def test_a_late_adoption_changes_nothing(shards, phase, later):
    epoch = shards[0].state.sharding.directory["a"].epoch
    shards.set_phase(1, "a", phase, peer=2)
    before = shards[1].state.sharding.ownership["a"]
    result = shards[1].one(c.AdoptNamespace("a", epoch + later))
    assert isinstance(result, Applied) == (phase in (Phase.ACTIVE, Phase.QUIET))
    assert shards[1].state.sharding.ownership["a"] == before


def test_the_offset_raises_uids_etags_and_tokens_from_the_next_entry_on(shards):
    m, past = shards[2], 10**9
    log_index = m.state.log_index
    _, created = m.apply(c.AdoptNamespace("x", past), creation("x/early"))
    assert created.value.uid < past == m.state.index
    assert m.state.log_index == log_index + 1
    job = m.create("x/job")
    assert job.uid == job.version == past + 1
    assert m.grant(m.trigger("x/job").name) == past + 3
    m.apply(c.AdoptNamespace("y", 5), c.AdoptNamespace("z", past))
    assert m.state.index == past + 4, "an offset is never lowered"


def test_a_snapshot_continues_with_the_offset(shards):
    m = shards[2]
    m.done(c.AdoptNamespace("x", 10**9))
    restored = new_machine()
    restored.state = snapshot.restore(snapshot.snapshot(m.state))
    assert restored.state.log_index == m.state.log_index
    for each in (m, restored):
        each.done(replace(creation("x/job"), request=KEY))
    assert snapshot.snapshot(restored.state) == snapshot.snapshot(m.state)


@pytest.mark.parametrize("shard", [0, 1])
def test_a_shard_sends_the_alarms_that_it_withheld(shards, shard):
    shards.place("team", shard)
    m = shards[shard]
    m.done(c.UseSchema(7))
    test_silence.subscribe(m, test_silence.SUB, (EventKind.ALARM_RAISED,))
    test_silence.pause(m, test_silence.SUB)
    m.done(c.ReportAlarms("disk", 1, "full"))
    test_silence.resume(m, test_silence.SUB)
    owned = dict(m.state.sharding.ownership)
    m.done(c.SendWithheld(""))
    assert test_silence.heard(m) == ["alarm_raised"]
    assert m.state.sharding.ownership == owned
