"""Writes a data folder, a backup and their expected content with the code of a release.

The imports are those of the releases: run this through scripts/save_release_fixtures.py. The same
history is played before and after the snapshot, so the snapshot holds every record type and the
journal after it holds every command.
"""

import asyncio
import enum
import itertools
import json
import shutil
import sys
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import msgspec
from msgspec.structs import replace

from tocsin_node import config
from tocsin_node.clock import ClusterClock, HostClock
from tocsin_node.core import command as c
from tocsin_node.core import model as m
from tocsin_node.core import snapshot
from tocsin_node.core.result import Applied
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.options import RaftOptions
from tocsin_node.replica import Replica
from tocsin_node.schedule.zone import packaged_rules

if c.SCHEMA == 4:
    from tocsin_node import planner
    from tocsin_node.core import pack
    from tocsin_node.raft.journal import Base, Journal

    MODULES = (m, c, pack, snapshot)
else:
    from tocsin_node.core import access
    from tocsin_node.core import batch as pack
    from tocsin_node.planning import planner
    from tocsin_node.raft.storage.journal import Base, Journal

    MODULES = (m, c, pack, snapshot, access)

if c.SCHEMA >= 6:
    from tocsin_node.core import copies, movement, rerun, sharding, transfer
    from tocsin_node.core.store import access as access_store
    from tocsin_node.core.store import retention, transfers

    MODULES += (copies, movement, rerun, sharding, retention, transfers)

if c.SCHEMA >= 7:
    from tocsin_node.core import cluster_records, incidents, relay, silence
    from tocsin_node.core.snapshot import layout
    from tocsin_node.core.snapshot.loading import LOADERS
    from tocsin_node.planning.backfill import repair_step

    MODULES += (c.access, c.base, c.bulk, c.cluster, c.jobs, c.runs, c.shards, layout)
    MODULES += (cluster_records, incidents, relay, silence)
else:
    layout, LOADERS = snapshot, snapshot._LOADERS

if c.SCHEMA >= 9:
    from tocsin_node.core.rules.events import notifications
    from tocsin_node.core.store import removed

    MODULES += (m.base, m.features, m.jobs, m.runs, removed)
elif c.SCHEMA >= 6:
    from tocsin_node.core.rules import notifications

if c.SCHEMA >= 11:
    from tocsin_node.core import allowances

    MODULES += (allowances,)

if c.SCHEMA >= 12:
    from tocsin_node.core import undone
    from tocsin_node.core.rules.pauses import holds
    from tocsin_node.core.rules.undone_work import undone_runs

    MODULES += (undone,)

if c.SCHEMA >= 13:
    from tocsin.v1 import run_pb2
    from tocsin_node.core.rules.by_request import following
    from tocsin_node.core.rules.events import reminders

START_MS = 1_750_000_000_000
SEGMENT_BYTES = 32 * 1024
ZONE = "Europe/Berlin"
EVERY = (m.Schedule(m.ScheduleKind.EVERY, every_ms=10_000),)
LIMITS = m.Limits(5_000, 4_000, 3_000, 30, 2_000, 90 * m.DAY_MS, 31 * m.DAY_MS, 900, m.DAY_MS, 800)
# Base classes, and records that are stored only as the columns or rows of another type.
NOT_STORED = {"Record", "_Indexed", "Command", "ShardCommand", "Group", "_Section"}
NOT_STORED |= {"Job", "Phase", "Run", "Request"}


class History:
    """A real Raft engine and state machine, driven command by command on a fixed clock."""

    def __init__(self, settings: config.Config) -> None:
        self.now_ms = START_MS
        self.namespace = ""
        self.requests = itertools.count(1)
        self.operations: list[object] = []
        self.replica = Replica(settings, ClusterClock(HostClock()))
        self.state = self.replica.state
        self.engine = Engine(
            node_id="n1",
            peers=settings.raft_addresses(),
            data_dir=settings.node_data_dir("n1"),
            cluster_id=settings.cluster_id,
            apply=self.replica.apply,
            stamp=lambda: self.now_ms,
            options=RaftOptions(segment_bytes=SEGMENT_BYTES, disk_reserve_bytes=4096),
            on_fatal=sys.exit,
            snapshot=self.replica,
            first_index=settings.raft.first_index,
            schema=c.SCHEMA,
        )

    async def do(self, *commands: Any, rejected: bool = False) -> Any:
        (payload,) = pack.pack(commands)
        results = await self.engine.propose(payload)
        assert all(isinstance(each, Applied) != rejected for each in results), (commands, results)
        packed = payload.startswith(pack.MARK)
        self.operations.append(pack._decoder.decode(payload[1:]) if packed else c.decode(payload))
        self.now_ms += 7
        return None if rejected else results[0].value

    def key(self) -> c.RequestKey:
        number = next(self.requests)
        return c.RequestKey(f"r{number}", c.digest(number), self.now_ms - 3)

    def creation(self, name: str, **fields: Any) -> c.CreateJob:
        name, spec = f"{self.namespace}/{name}", m.JobSpec("handler", **fields)
        planned = planner.first(name, spec, self.now_ms, self.state.calendars_of(spec))
        return c.CreateJob(self.key(), name, spec, *planned)

    async def create(self, name: str, **fields: Any) -> str:
        return (await self.do(self.creation(name, **fields))).name

    def at(self, name: str) -> tuple[str, int, int, int]:
        job = self.state.jobs[name]
        return name, job.uid, job.version, job.mark_time_ms

    def plan(self, how: Any, name: str) -> Any:
        job = self.state.jobs[name]
        return how(job, self.now_ms, self.state.calendars_of(job.spec))

    def fire(self, name: str) -> c.Fire:
        return c.Fire(*self.at(name), *self.plan(planner.due, name))

    async def trigger(self, job: str) -> str:
        return (await self.do(c.TriggerJob(self.key(), job, b'{"manual": true}'))).name

    async def grant(self, run: str) -> tuple[str, int]:
        if c.SCHEMA >= 13 and (job := self.state.runs[run].job) in self.state.updates:
            await self.follow(job)
        self.now_ms = max(self.now_ms, self.state.runs[run].ready_time_ms)
        return run, (await self.do(c.Grant(run, "worker", "instance"))).last_token

    async def fail(self, run: str, *, retryable: bool = False) -> None:
        lease = await self.grant(run)
        await self.do(
            c.Complete(*lease, m.AttemptOutcome.FAILED, b"out", "Boom", "größer", retryable, 1_500)
        )

    async def begin_term(self, limits: m.Limits = LIMITS) -> None:
        await self.do(c.BeginTerm(self.engine.term, "n1", limits, "majority", "2001a"))

    async def play(self, namespace: str, tzdata: str) -> None:
        self.namespace, self.operations = namespace, []
        await self.begin_term()
        if c.SCHEMA >= 11 and self.state.is_time_provisional:
            await self.agree_on_time()
        if c.SCHEMA >= 6:  # The switch records where the results of existing jobs begin.
            await self.create("before-the-switch")
        await self.do(c.UseSchema(c.SCHEMA))
        if c.SCHEMA >= 8 and namespace == "first":  # while no other run is old enough
            await self.aged_runs()
        if c.SCHEMA >= 5:
            policy = access.NamespacePolicy(namespace, ("default", namespace), ("s3/",), 900, 800)
            await self.do(c.ApplyAccess(self.key(), namespaces=(policy,)))
        await self.grant(await self.trigger(await self.create("restored")))
        await self.do(c.BeginIncarnation(self.state.incarnation, f"{namespace}-incarnation", True))
        await self.calendars(tzdata)
        await self.jobs()
        await self.policies()
        await self.limits()
        await self.runs()
        await self.notifications()
        await self.backfills()
        await self.do(c.ClockBase("trusted", "n1", 250))
        if c.SCHEMA >= 5:
            await self.added_fields()
            await self.access()
        if c.SCHEMA >= 6:
            await self.pipelines()
            await self.fan_out()
            await self.pauses()
            await self.sign_ins()
            await self.evictions()
            await self.shards()
        if c.SCHEMA >= 7:
            await self.repairs()
            await self.silent_pauses()
            await self.incidents()
        if c.SCHEMA >= 8:
            await self.timers()
            await self.lasting_history()
            await self.recovery()
        if c.SCHEMA >= 9:
            await self.turns_and_snoozes()
            await self.fixed_delays()
            await self.removals()
        if c.SCHEMA >= 10:
            await self.releases()
            await self.failing_keys()
            await self.team_pauses()
            await self.returning_grants()
        if c.SCHEMA >= 11:
            await self.listed_parts()
            await self.slow_successes()
            await self.dropped_work()
            await self.reconciled_runs()
            await self.routed_events()
            await self.gaps()
            await self.unnamed_teams()
            await self.provisional_time()
        if c.SCHEMA >= 12:
            await self.undone_triggers()
            await self.undone_times()
            await self.undone_parts()
            await self.undone_deletions()
            await self.merged_times()
            await self.lines()
        if c.SCHEMA >= 13:
            await self.misfits()
            await self.refused_input()
            await self.endings()
            await self.held_keys()
            await self.retirements()
            await self.backlogs()
            await self.moved_days()
            await self.long_repairs()
            await self.final_dismissals()
            await self.reminders()

    async def calendars(self, tzdata: str) -> None:
        before, calendar = self.state.tzdata, f"{self.namespace}/holidays"
        await self.do(c.SetZones((m.ZoneRules(ZONE, before, packaged_rules(ZONE)),)))
        dates, window = m.Dates("2025-12-24", "2025-12-26"), m.Window(0b10, 3_600, 7_200)
        spec = m.CalendarSpec(ZONE, (dates,), (window,), ("*/2 * * * *",), "closed", before)
        await self.do(c.SetCalendar(self.key(), f"{calendar}-unused", 0, spec))
        await self.do(c.DeleteCalendar(self.key(), f"{calendar}-unused", self.state.index))
        await self.do(c.SetCalendar(self.key(), calendar, 0, spec))
        version = self.state.index
        cron = m.Schedule(
            m.ScheduleKind.CRON,
            "* * * * *",
            time_zone=ZONE,
            dst_gap="shift",
            dst_fold="both",
            start_time_ms=START_MS,
            end_time_ms=START_MS + m.DAY_MS,
            rules=before,
        )
        for policy in m.OnExcluded:
            job = await self.create(
                f"excluded-{policy}",
                schedules=(cron,),
                exclusions=(calendar,),
                calendars=(version,),
                on_excluded=policy,
            )
            self.now_ms += 360_000
            await self.do(self.fire(job))
        await self.do(
            c.SetCalendar(self.key(), calendar, version, replace(spec, crons=("*/3 * * * *",)))
        )
        await self.replan()
        await self.do(c.SetZones((m.ZoneRules(ZONE, tzdata, packaged_rules("Europe/London")),)))
        await self.do(c.BeginTzdata(before, tzdata, (ZONE,), 2))
        await self.replan()

    async def replan(self) -> None:
        change = self.state.index
        for name in sorted(self.state.jobs):
            while step := planner.replan(self.state, self.state.jobs[name], self.now_ms):
                await self.do(step, c.AdvanceWide(change, name))
        await self.do(c.EndWide(change))

    async def jobs(self) -> None:
        spec = m.JobSpec("handler", schedules=EVERY)
        names = [f"{self.namespace}/batch-{number}" for number in range(3)]
        next_ms = planner.first(names[0], spec, self.now_ms)[1].next_time_ms
        await self.do(
            c.CreateJobs(
                self.key(),
                self.now_ms,
                [c.encode_definition(spec)],
                [next_ms],
                names,
                [0],
                [0],
                [b"1", b"2", b"3"],
            )
        )
        self.now_ms += 10_000
        await self.do(*map(self.fire, names))
        runs = [run for name in names for run in self.state.runs_by_job.get(name, ())]
        await self.do(pack.Grants("worker", "instance", runs))
        await self.do(pack.Successes(runs, [self.state.index] * 3, [b"a", b"b", b"\xff"]))
        self.now_ms += 10_000
        job = names[0]
        await self.do(c.SettleJob(*self.at(job), *self.plan(planner.settle, job)))
        await self.do(
            c.UpdateJob(
                self.key(),
                *self.at(job),
                replace(spec, priority=2),
                *self.plan(planner.settle, job),
            )
        )
        for name in names[:2]:
            await self.do(
                c.PauseJob(
                    self.key(), *self.at(name), "maintenance", *self.plan(planner.settle, name)
                )
            )
        self.now_ms += 30_000
        await self.do(c.ResumeJob(self.key(), *self.at(job), *self.plan(planner.resume, job)))
        once = self.creation(
            "once", schedules=(m.Schedule(m.ScheduleKind.AT, at_time_ms=START_MS),)
        )
        await self.do(c.ApplyJobs(self.key(), (replace(once, request=c.RequestKey("", b"")), "=")))
        # More runs than one deletion cancels; the lease keeps the tombstone.
        job = await self.create("deleted")
        await self.grant(await self.trigger(job))
        await self.do(*(c.TriggerJob(self.key(), job, None) for _ in range(101)))
        await self.do(c.DeleteJob(self.key(), job, self.state.jobs[job].version, True))
        await self.do(
            c.CancelDeleted(*self.at(job)[:2], tuple(self.state.runs_by_job.get(job, ()))[-2:])
        )

    async def policies(self) -> None:
        for overlap, misfire in zip(m.Overlap, itertools.cycle(m.Misfire)):
            job = await self.create(
                f"overlap-{overlap}",
                schedules=EVERY,
                overlap=overlap,
                misfire=misfire,
                misfire_grace_ms=12_000,
            )
            await self.grant(await self.trigger(job))
            self.now_ms += 30_000
            await self.do(self.fire(job))
        job = await self.create("deadline", schedules=EVERY, start_deadline_ms=9_000, jitter_ms=900)
        self.now_ms += 11_000
        await self.do(self.fire(job))
        self.now_ms += 10_000
        await self.do(c.Lapse(*self.state.runs_by_job.get(job, ())))

    async def limits(self) -> None:
        if c.SCHEMA >= 6 and self.state.sharding.is_sharded:  # A queue needs an anchor first.
            closed = await self.do(c.CloseQueue(self.namespace))
            await self.do(c.OpenQueue(self.namespace, closed, self.namespace))
        for kind in (m.ScopeKind.QUEUE, m.ScopeKind.NAMESPACE):
            await self.do(c.SetGate(self.key(), kind, self.namespace, 0, 50, 600, 70, 2_000))
            await self.do(
                c.PauseGate(self.key(), kind, f"{self.namespace}-paused", True, "incident")
            )
        await self.do(c.DeleteGate(self.key(), kind, f"{self.namespace}-paused", self.state.index))

    async def runs(self) -> None:
        job = await self.create(
            "runs",
            payload=b"\x00\xff",
            content_type="application/octet-stream",
            queue=self.namespace,
            overlap=m.Overlap.ALLOW,
            catchup_limit=17,
            retry=m.RetryPolicy(4, 1_000, 1_500, 9_000, ("Fatal",)),
            lease_duration_ms=45_000,
            attempt_timeout_ms=600_000,
            priority=7,
            labels=(("team", "data"),),
            max_runs=99,
            max_concurrent_runs=8,
            concurrency_key="database",
            max_concurrent_per_key=6,
        )
        for condition in m.Condition:
            await self.create(f"after-{condition}", after=(m.After(job, condition),))
        run = await self.trigger(job)
        await self.do(c.Release(*await self.grant(run), "draining"))
        expired = await self.grant(run)
        self.now_ms += 45_000
        await self.do(c.Expire(*expired))
        await self.fail(run, retryable=True)
        lease = await self.grant(run)
        await self.do(c.Complete(*expired, m.AttemptOutcome.SUCCEEDED), rejected=True)
        await self.do(c.SaveCheckpoint(*lease, b"row 42"), c.LeaseUsed(*lease, 1_234))
        await self.do(c.AdvanceFence(*lease, f"{self.namespace}/table", m.DAY_MS))
        run, token = await self.grant(await self.trigger(job))
        await self.do(c.CancelRuns(self.key(), (run,), "not needed"))
        await self.do(c.Complete(run, token, m.AttemptOutcome.CANCELLED))
        await self.do(c.RetryRuns(self.key(), (run,)))
        await self.do(c.SweepRuns(self.key(), False, (run,), "cleanup", True))

    async def notifications(self) -> None:
        job = await self.create("watched", must_succeed_within_ms=5_000)
        kinds = "alert_cleared", "alert_raised", "attempt_failed", "dead_letter", "recovered"
        events = map(m.EventKind, kinds)
        await self.create("subscription", notify=m.Notify(tuple(events), (job,)))
        run = await self.trigger(job)
        await self.fail(run, retryable=True)
        await self.fail(run)
        self.now_ms += 5_000
        await self.do(c.RaiseAlert(*self.at(job)[:2]))
        await self.do(
            c.Complete(
                *await self.grant(await self.trigger(job)), m.AttemptOutcome.SUCCEEDED, b"done"
            )
        )
        await self.fail(await self.trigger(job))
        await self.begin_term(replace(LIMITS, pending_runs=1))  # drops the next event
        self.now_ms += 5_000
        await self.do(c.RaiseAlert(*self.at(job)[:2]))  # From schema 6, it has reserved room.
        await self.begin_term()

    async def backfills(self) -> None:
        job = await self.create("backfilled", schedules=EVERY, misfire=m.Misfire.SKIP)
        self.now_ms += 120_000
        await self.do(self.fire(job))
        missed, uid = self.state.ledger[job].ranges[0], self.state.jobs[job].uid
        first, last = missed.from_ms, missed.to_ms
        change = await self.do(c.BeginBackfill(self.key(), job, uid, first, last, 2, missed.count))
        await self.do(
            c.BackfillRuns(
                change.id,
                uid,
                (first + 10_000,),
                first,
                last,
                first,
                1,
                first + 20_000,
                missed.count - 2,
            )
        )
        await self.do(c.EndBackfill(self.key(), change.id, True))
        await self.do(c.BeginBackfill(self.key(), job, uid, first, last, 2, missed.count, "again"))

    async def added_fields(self) -> None:
        names = []
        for number in range(2):  # at different times, so that their marks differ
            names.append(await self.create(f"mixed-{number}", schedules=EVERY, description="Größe"))
        self.now_ms += 10_000
        fires = [self.fire(name) for name in names]
        columns = zip(*map(self.at, names), strict=True)
        _, uids, versions, marks = map(list, columns)
        await self.do(
            pack.MixedFires(0, fires[0].decisions, fires[0].plan, names, uids, versions, marks)
        )
        job = await self.create("detailed", overlap=m.Overlap.ALLOW)
        trace = (f"00-{'a' * 32}-{'b' * 16}-01", "vendor=1")
        runs = []
        for _ in range(3):
            runs.append((await self.do(c.TriggerJob(self.key(), job, None, trace=trace))).name)
            lease = await self.grant(runs[-1])
            await self.do(
                c.Complete(*lease, m.AttemptOutcome.FAILED, retryable=False, details=b"details")
            )
        await self.do(c.RetryRuns(self.key(), (runs[0],), current_definition=True))
        await self.do(c.SweepRuns(self.key(), True, (runs[1],), "", False, current_definition=True))
        for outputs in (self.state.usage.output_bytes - 1, 2**22):  # drops the oldest output
            await self.do(c.SetByteLimits(m.ByteLimits(outputs, 2**23, 2**24)))

    async def access(self) -> None:
        def key() -> c.RequestKey:
            actor = access.Actor(access.ROOT, "0" * 16, "Action", True)
            return replace(self.key(), scope=self.namespace, actor=actor)

        name = f"{self.namespace}-editor"
        kept, revoked, session, closed = (
            access.Token(c.digest(name, number).hex() * 2, name, START_MS + 900 * m.DAY_MS)
            for number in range(4)
        )
        principal = access.Principal(name, (f"editor:{self.namespace}", "monitor"))
        await self.do(c.EnableAuth())
        await self.do(c.ApplyAccess(key(), (principal,), (), (kept, revoked), merge=True))
        await self.do(c.RevokeToken(key(), revoked.id))
        for token in (session, closed):
            await self.do(c.OpenSession(key(), replace(token, parent=kept.id)))
        await self.do(c.CloseSession(key(), closed.id), c.RecordAction(key(), "n1"))

    async def succeed(self, run: str, result: bytes = b"") -> None:
        await self.do(c.Complete(*await self.grant(run), m.AttemptOutcome.SUCCEEDED, result))

    def runs_of(self, job: str) -> list[str]:
        return list(self.state.runs_by_job.get(job, ()))

    async def pipelines(self) -> None:
        options = {"schedules": EVERY, "overlap": m.Overlap.ALLOW}
        up = await self.create("upstream", keep_runs=1, **options)
        need = m.Need(up, only_last=True, offset_ms=1, ignore_skipped=True, fail_fast=True)
        down = await self.create("downstream", needs=(need,), needs_timeout_ms=60_000, **options)
        await self.create("inheriting", after=(m.After(up),))
        for step in range(4):
            self.now_ms += 10_000
            await self.do(self.fire(up), self.fire(down))
            run, waiting = self.runs_of(up)[-1], self.runs_of(down)[-1]
            time_ms = self.state.runs[run].nominal_time_ms
            if step in (0, 1):
                await self.fail(run)
                await self.do(c.FailUnmet(waiting, self.state.index, "its upstream run failed"))
            elif step == 2:
                await self.succeed(run)
                times = (c.NeededTimes(up, time_ms - 10_000, time_ms),)
                await self.do(c.ReleaseRuns((waiting,), self.state.index, times))
        await self.do(c.RetryRuns(self.key(), (self.runs_of(down)[0],), ignore_needs=True))
        parts = tuple(
            rerun.RerunJob.of(name, self.at(name)[1], [self.state.runs[each].nominal_time_ms])
            for name, each in ((up, run), (down, waiting))
        )
        order = up, self.at(up)[1], time_ms, time_ms, 2, 2, "rerun", parts
        change = await self.do(c.BeginBackfill(self.key(), *order))
        await self.do(c.RerunTimes(change.id, down, 0, 1))

    async def fan_out(self) -> None:
        queue, labels = self.namespace, (("zone", "a"),)
        await self.do(*(c.JoinHost(f"h{n}", (queue,), "principal", labels) for n in range(3)))
        await self.do(c.HostsAbsent(((queue, "h1"),), self.state.index, False))
        await self.do(c.RemoveHost(self.key(), "h2", queue))
        hosts = m.FanOut(labels=labels, host_wait_ms=5_000, jitter_ms=3)
        job = await self.create("each-host", schedules=EVERY, queue=queue, fan_out=hosts)
        self.now_ms += 10_000
        await self.do(self.fire(job))
        (parent,) = self.runs_of(job)
        await self.do(c.AdvanceParent(parent))
        await self.do(c.EndChildren((f"{parent}@h1",), self.state.index, "absent", True, True))
        job = await self.create("parts", fan_out=m.FanOut(3, ("a", "b", "c"), (), 2, 1))
        parent = await self.trigger(job)
        await self.do(c.AdvanceParent(parent))
        await self.succeed(f"{parent}@a")
        await self.fail(f"{parent}@b")

    async def pauses(self) -> None:
        param = m.Param("rows", "INTEGER", "5", ("5", "7"), 1.0, 9.0, "how many")
        job = await self.create("held", schedules=EVERY, params=(param,), uncounted_drains=2)
        later = {"delay_ms": m.DAY_MS, "at_time_ms": START_MS, "params": b'{"rows":"7"}'}
        later["version"] = self.state.jobs[job].version
        run = (await self.do(c.TriggerJob(self.key(), job, None, **later))).name
        moved = replace(self.state.jobs[job].spec, queue=self.namespace)
        await self.do(
            c.UpdateJob(self.key(), *self.at(job), moved, *self.plan(planner.settle, job))
        )
        await self.do(c.MoveRuns(self.key(), (run,)))
        planned, until_ms = self.plan(planner.settle, job), START_MS + 9_000 * m.DAY_MS
        await self.do(c.PauseJob(self.key(), *self.at(job), "hold", *planned, True, until_ms))
        await self.create("start-paused", start_paused=True)

        job = await self.create("braked", finish_within_ms=1_000, pause_after_failures=2)
        events = tuple(sorted(kind for kind in m.EventKind if kind not in ("summary", "reminder")))
        await self.create("streaks", notify=m.Notify(events, after_failures=2))
        await self.create("summaries", notify=m.Notify(events, (job,), summary_ms=60_000))
        await self.do(c.ReportAlarms(self.namespace, 1, "an alarm"))
        run = await self.trigger(job)
        self.now_ms += 1_000
        await self.do(c.RaiseOverdue(run))
        await self.fail(run)
        await self.fail(await self.trigger(job))
        await self.trigger(job)
        if self.namespace == "first":  # The snapshot stores the result, so nothing replays this.
            room = {"WAITING_MAX": 1} | ({"FIRSTS_MAX": 0} if c.SCHEMA >= 12 else {})
            with mock.patch.multiple(notifications, **room):
                await self.do(c.ReportAlarms("dropped", 1, "nobody has room for it"))
                if c.SCHEMA >= 12:  # The first event is held back until the second replaces it.
                    await self.do(c.ReportAlarms("dropped", 2, "nor for this one"))

    async def sign_ins(self) -> None:
        name, roles = f"{self.namespace}-team", (f"editor:{self.namespace}",)
        binding = access.Binding(name, "corp", ((access.GROUP, name),), roles)
        actor = access.Actor(access.ROOT, "0" * 16, "ApplyAccess", True)
        command = c.ApplyAccess(replace(self.key(), actor=actor), bindings=(binding,))
        most = 2 if self.namespace == "first" else access_store.EVENTS_MAX  # as in `pauses`
        with mock.patch.object(access_store, "EVENTS_MAX", most):
            await self.do(command)
        bound = (access.BoundRoles(name, self.state.index, roles),)
        for who in "ann", "bob":
            sha256 = c.digest(name, who).hex() * 2
            session = access.SignInSession(sha256, f"oidc:{who}", who, "corp", bound)
            await self.do(c.SignIn(session, 3_600_000))
        await self.do(c.EndSessions(self.key(), "bob", "corp"))

    async def evictions(self) -> None:
        """Fills each shared limit, so that runs are shelved, spared and released."""
        job = await self.create("evicted", overlap=m.Overlap.ALLOW)
        for _ in range(3):
            await self.succeed(await self.trigger(job), b"result")
        await self.do(c.SetByteLimits(m.ByteLimits(self.state.usage.output_bytes - 12)))
        await self.do(c.SetByteLimits(m.ByteLimits(2**22, 2**23, 2**24)))
        counts = {
            "finished_runs": len(self.state.finished),
            "request_ids": len(self.state.requests),
        }
        await self.begin_term(replace(LIMITS, **{name: n - 3 for name, n in counts.items()}))
        await self.trigger(job)
        await self.begin_term()
        # A newer success releases the runs that were spared as their job's last.
        for name in sorted(self.state.jobs):
            if name.endswith(("/batch-0", "/batch-2")) and name.startswith(self.namespace):
                await self.succeed(await self.trigger(name), b"newer")

    async def shards(self) -> None:
        """Moves a namespace to a new shard and back. Only this side of the moves is played."""
        shard = max(self.state.sharding.shards, default=0) + 1
        await self.do(c.AddShard(shard, 10 * shard), c.RecordOldWorkers((self.namespace,)))
        await self.do(c.SetShardState(shard, sharding.ShardState.ACTIVE))
        await self.do(c.FoundShard(shard, 10 * shard), rejected=True)
        await self.do(
            c.CopyRows(0, 1, 1, (copies.Row("auth", "enabled", b"\xc3"),), True), rejected=True
        )
        await self.do(c.CopyChecked(1))
        own, self.namespace = self.namespace, f"{self.namespace}-moved"
        names = (self.namespace,)
        placement = await self.do(c.PlaceNamespace(self.namespace, 0))
        await self.do(c.AdoptNamespace(self.namespace, placement.epoch))
        await self.trigger(await self.create("job"))
        if self.state.moves.arrival is not None:
            await self.activate()

        async def depart(names: tuple[str, ...], *steps: str) -> int:
            epoch = await self.do(c.BeginMove(names, 0, shard, True, (("tied", "why"),), 1))
            await self.do(c.BeginDeparture(epoch, names, shard, True))
            for step in steps:
                await advance(epoch, step)
            return epoch

        async def advance(epoch: int, step: str) -> None:
            tries = self.state.moves.departure.tries
            command = c.AdvanceDeparture(epoch, movement.Step(step), tries)
            job = f"{self.namespace}/job"
            if c.SCHEMA >= 7 and step == "purging" and job in self.state.jobs:
                command = replace(command, jobs=(job,))
            await self.do(command)

        epoch = await depart((own,) if own == "first" else names, "quiet", "waiting")
        await self.do(c.AbortDeparture(epoch, "why", True))
        await self.do(c.ReportMove(epoch, movement.MoveState.ABORTED, "why", True))
        epoch = await depart(names, "quiet", "sealed")
        pieces = list(filter(None, transfer.export(self.state, names)))
        await advance(epoch, "released")
        while self.state.moves.departure.step != "purged":
            await advance(epoch, "purging")
        await advance(epoch, "ended")
        await self.do(c.ReportMove(epoch, movement.MoveState.MOVED, "", True))

        for outcome in movement.MoveState.FAILED, movement.MoveState.MOVED:
            epoch, digest = await self.do(c.BeginMove(names, shard, 0)), b""
            await self.do(c.BeginArrival(epoch, names, shard))
            for number, piece in enumerate(pieces):
                await self.do(c.StagePiece(epoch, number, piece))
                digest = transfer.chain(digest, piece)
            await self.do(c.VerifyArrival(epoch, digest))
            if outcome is movement.MoveState.FAILED:
                await self.do(c.DiscardArrival(epoch, shard))
            await self.do(c.ReportMove(epoch, outcome, "", True))
        await self.do(c.SetShardState(shard, sharding.ShardState.REMOVED))
        if own != "first":  # The first copy stays staged until after the snapshot.
            await self.activate()
        await self.do(c.BeginExclusive(movement.ExclusiveKind.BACKUP, "ended", 1_000))
        await self.do(c.EndExclusive(movement.ExclusiveKind.BACKUP, "ended"))
        await self.do(c.BeginExclusive(movement.ExclusiveKind.TZDATA, "lapsed", 1_000))
        self.namespace = own

    async def activate(self) -> None:
        epoch = self.state.moves.arrival.epoch
        while not await self.do(c.ActivateArrival(epoch, self.now_ms - 7, self.now_ms - 100)):
            pass

    async def repairs(self) -> None:
        """Cancels one repair, and leaves another in progress."""
        for name in "repair-cancelled", "repaired":
            job = await self.create(name, schedules=EVERY, misfire=m.Misfire.SKIP)
            self.now_ms += 120_000
            await self.do(self.fire(job))
            missed = self.state.ledger[job].ranges[0]
            times = range(missed.from_ms, missed.to_ms + 1, 10_000)
            part = rerun.RerunJob.of(job, self.at(job)[1], times, times[-1:])
            await self.do(c.BeginRepair(self.key(), times[0], times[-1], self.state.index, (part,)))
            await self.do(repair_step(self.state, self.state.index, part, 2))
            if name == "repair-cancelled":
                await self.do(c.CancelBackfills(self.key(), job, ()))
        job = await self.create(
            "partial",
            fan_out=m.FanOut(3, stop_on_failure=True),
            params=(m.Param("day", "DATE", today_zone=ZONE),),
        )
        later = {"delay_ms": m.DAY_MS, "default_args": ("a",), "only": ("1",)}
        later |= {"version": self.state.jobs[job].version, "params": b'{"day":"2025-06-15"}'}
        run = await self.do(c.TriggerJob(self.key(), job, b'{"a":1}', **later))
        await self.do(c.RescheduleRun(self.key(), run.name, 2 * m.DAY_MS, START_MS))

    async def silent_pauses(self) -> None:
        """Each job fails during its pause. Only the first pause ends."""
        for name, duration_ms in ("was-silent", 1_000), ("silent", 9_000 * m.DAY_MS):
            job = await self.create(name)
            await self.create(f"{name}-events", notify=m.Notify((m.EventKind.DEAD_LETTER,), (job,)))
            run, planned = await self.trigger(job), self.plan(planner.settle, job)
            pause = {"until_ms": self.now_ms + duration_ms, "silent": True}
            await self.do(c.PauseJob(self.key(), *self.at(job), "", *planned, **pause))
            await self.fail(run)
            self.now_ms += 120_000
            await self.do(c.SendWithheld(job))
        await self.do(c.PauseGate(self.key(), m.ScopeKind.QUEUE, self.namespace, True, "", **pause))

    async def incidents(self) -> None:
        """Leaves an incident open for a subscription to all namespaces."""
        own, self.namespace = self.namespace, access.ADMIN_NAMESPACE
        notify = m.Notify(tuple(sorted(m.INCIDENT_EVENTS)), all_namespaces=True)
        name, uid = self.at(await self.create(own, queue="admin-events", notify=notify))[:2]
        self.namespace, job = own, f"{own}/runs"
        incident = m.Incident(own, "no_worker", own, "why", "fix", (job,), 1, 2, self.now_ms, job)
        parts = ((own, (f"no_worker {own}",)),)
        for step in "begin", "end", "begin", "forget", "begin", "update":
            await self.do(
                c.ReportIncident(incidents.IncidentStep(step), name, uid, incident, parts)
            )
        position, shard = (self.state.index, 1), max(self.state.sharding.shards)
        event = m.Event(m.EventKind.BLOCKED, job, 1, "", 1, self.now_ms, incident=incident)
        await self.do(c.RelayEvents(shard, (relay.Relayed(position, name, uid, event),)))
        await self.do(c.ConfirmRelayed(position))
        logged = access.AccessEvent(1, 1, self.now_ms, "ann", "0" * 16, "PauseJob", job, False)
        await self.do(c.KeepEvents(shard, (logged,)))

    async def aged_runs(self) -> None:
        """A job keeps its last result beyond the limit on runs, and its last run beyond its age."""
        for name in "forgotten", "remembered":
            await self.succeed(await self.trigger(await self.create(name)))
        await self.begin_term(replace(LIMITS, finished_runs=1))
        await self.begin_term()
        await self.fail(await self.trigger(await self.create("aged-input")))
        run = await self.do(c.TriggerJob(self.key(), await self.create("aged"), None))
        await self.succeed(run.name, b"erased")
        self.now_ms += 2_000
        await self.begin_term(replace(LIMITS, run_retention_ms=1_000))
        await self.begin_term()

    async def timers(self) -> None:
        job = await self.create("timers", overlap=m.Overlap.ALLOW)

        async def timer(key: str, payload: bytes, days: int = 0, **options: bool) -> str:
            later = {"delay_ms": days * m.DAY_MS, "key": key, **options}
            return (await self.do(c.TriggerJob(self.key(), job, payload, **later))).name

        waiting = await timer("replaced", b"old", 8_000)
        await timer("replaced", b"new", 9_000)
        await timer("replaced", b"ignored", 1, keep_existing=True)
        await timer("cancelled", b"1", 9_000)
        await self.do(c.CancelKey(self.key(), job, "cancelled", "not needed"))
        await self.succeed(await timer("superseded", b"1"))
        await timer("superseded", b"2", 9_000)
        await self.fail(retried := await timer("retried", b"1"))
        await self.do(c.RetryRuns(self.key(), (retried,)))
        lease = await self.grant(retried)
        self.now_ms += 60_000
        await self.do(c.Expire(*lease, "the handler did not stop", b"stack"))
        edited = replace(self.state.jobs[job].spec, priority=3)
        planned = self.plan(planner.settle, job)
        await self.do(c.UpdateJob(self.key(), *self.at(job), edited, *planned))
        await self.do(c.UpdateRuns(self.key(), job, (waiting,), True))

    async def lasting_history(self) -> None:
        """Leaves failures and results that outlast the history of their jobs."""
        await self.begin_term(replace(LIMITS, runs_per_job=1))
        job = await self.create("undone", overlap=m.Overlap.ALLOW)
        for _ in range(2):
            await self.fail(await self.trigger(job))
        up = await self.create("input", schedules=EVERY, overlap=m.Overlap.ALLOW)
        down = await self.create("output", after=(m.After(up),))
        for _ in range(3):
            self.now_ms += 10_000
            await self.do(self.fire(up))
            await self.succeed(self.runs_of(up)[-1])
            await self.fail(self.runs_of(down)[-1])
        await self.do(c.DismissFailures(self.key(), down, START_MS, self.now_ms - 5_000))
        await self.begin_term()

    async def recovery(self) -> None:
        for cause in m.PauseCause:
            restored = c.RestoredJob(START_MS, 3, cause, "why")
            await self.do(replace(self.creation(f"returned-{cause.lower()}"), restored=restored))
        up = await self.create("handled", schedules=EVERY)
        needs = {"needs": (m.Need(up),), "needs_timeout_ms": 9_000 * m.DAY_MS}
        down = await self.create("unhurried", schedules=EVERY, **needs)
        self.now_ms += 10_000
        await self.do(self.fire(up), self.fire(down))
        for stop in True, False, True:
            await self.do(c.SwitchTimeouts(tuple(self.runs_of(down)), self.state.index, stop))
        plan, runs = self.plan(planner.settle, up)[1], tuple(self.runs_of(up))
        await self.do(c.SkipHandled(self.key(), *self.at(up), plan, runs=runs))
        scope = m.ScopeKind.NAMESPACE, f"{self.namespace}-restored"
        await self.do(c.PauseGate(self.key(), *scope, True, "why", cause=m.PauseCause.RESTORE))
        uses = tuple((token, self.now_ms) for token in self.state.access.tokens)
        await self.do(c.RecordActivity(uses, self.now_ms))
        name = f"{self.namespace}-offboarded"
        for policy in access.NamespacePolicy(name, (name,)), access.NamespacePolicy(name):
            await self.do(c.ApplyAccess(self.key(), namespaces=(policy,)))

    async def turns_and_snoozes(self) -> None:
        job = await self.create("turns", overlap=m.Overlap.PER_KEY)

        async def trigger(key: str) -> str:
            return (await self.do(c.TriggerJob(self.key(), job, b"1", key=key))).name

        await self.do(c.LeaseUsed(*await self.grant(await trigger("busy")), 0, True))
        await trigger("busy")
        lease = await self.grant(await trigger("snoozed"))
        snooze = {"snooze_ms": m.DAY_MS, "snooze_message": "no export yet"}
        await self.do(c.Complete(*lease, m.AttemptOutcome.FAILED, **snooze))
        await self.do(c.CancelKey(self.key(), job, "never set", "why"))
        timer = {"key": "restored", "delay_ms": 9_000 * m.DAY_MS, "is_restored": True}
        await self.do(c.TriggerJob(self.key(), job, None, **timer))

    async def fixed_delays(self) -> None:
        job = await self.create("delayed", fixed_delay_ms=m.DAY_MS)
        notify = m.Notify((m.EventKind.SUCCEEDED,), (job,), include_output=True)
        await self.create("successes", notify=notify)
        await self.succeed(self.state.chains[job].run, b'"output"')
        from_ms, self.now_ms = self.now_ms, self.now_ms + 600_000
        await self.do(c.BeginTerm(self.engine.term, "n1", LIMITS, "majority", "2001a", from_ms))

    async def removals(self) -> None:
        for name in "pruned", "erased":
            job = await self.create(name)
            await self.succeed(await self.trigger(job))
            await self.do(c.DeleteJob(self.key(), job, 0, True, keep_archived_runs=True))
        await self.do(c.EraseHistory(self.key(), job))
        name = f"{self.namespace}-offboarded"
        policy = access.NamespacePolicy(name, (name,))
        await self.do(c.ApplyAccess(self.key(), namespaces=(policy,), release_runs=True))

    async def releases(self) -> None:
        """At schema 10, a run uses attempts from its fourth release. The last has none left."""
        job = await self.create("released", overlap=m.Overlap.ALLOW, retry=m.RetryPolicy(3, 1_000))
        for count in 3, 4, 6:
            run = await self.trigger(job)
            for _ in range(count):
                await self.do(c.Release(*await self.grant(run), "busy"))

    async def failing_keys(self) -> None:
        job = await self.create("failing", overlap=m.Overlap.PER_KEY, retry=m.RetryPolicy(3))
        await self.create("failing-keys", notify=m.Notify((m.EventKind.DEAD_LETTER,), (job,)))
        for _ in range(4):
            run = await self.do(c.TriggerJob(self.key(), job, b"1", key="k"))
            await self.fail(run.name, retryable=True)

    async def team_pauses(self) -> None:
        scope = m.ScopeKind.NAMESPACE, f"{self.namespace}-team"
        await self.do(c.PauseGate(self.key(), *scope, True, "migration", by_team=True))
        await self.do(c.PauseGate(self.key(), *scope, True, "incident"))

    async def returning_grants(self) -> None:
        """One grant returns to the same team, and one to a team that has another token."""
        outer = self.namespace
        for kind in "same", "new":
            name = self.namespace = f"{outer}-{kind}"
            granted = access.NamespacePolicy(name, ("default",))
            await self.do(c.ApplyAccess(self.key(), namespaces=(granted,)))
            await self.add_editor(name)
            job = await self.create("delayed", fixed_delay_ms=m.DAY_MS, retry=m.RetryPolicy(3))
            run = self.state.chains[job].run
            await self.fail(run, retryable=True)
            await self.do(c.ApplyAccess(self.key(), namespaces=(access.NamespacePolicy(name),)))
            if kind == "new":
                await self.add_editor(name)
            await self.do(c.ApplyAccess(self.key(), namespaces=(granted,)))
            await self.do(c.SetAside(run))
            await self.do(c.RenewChain(job))
        self.namespace = outer

    async def add_editor(self, namespace: str) -> None:
        editor = access.Principal(f"{namespace}-editor", (f"editor:{namespace}",))
        token = access.Token(c.digest(self.now_ms).hex().ljust(64, "0"), editor.name)
        await self.do(c.ApplyAccess(self.key(), (editor,), tokens=(token,)))

    async def edit(self, job: str, **fields: Any) -> None:
        spec = replace(self.state.jobs[job].spec, **fields)
        await self.do(c.UpdateJob(self.key(), *self.at(job), spec, *self.plan(planner.settle, job)))

    async def listed_parts(self) -> None:
        """One part has succeeded, one has failed, one is running and one is yet to be created."""
        job = await self.create("listed", fan_out=m.FanOut(1, (m.LISTING,), max_parallel=1))
        parent = await self.trigger(job)
        await self.do(c.AdvanceParent(parent))
        listing = await self.grant(f"{parent}@{m.LISTING}")
        await self.do(c.Complete(*listing, m.AttemptOutcome.SUCCEEDED, parts="a b c d"))
        for part, step in ("a", self.succeed), ("b", self.fail), ("c", self.grant):
            await self.do(c.AdvanceParent(parent))
            await step(f"{parent}@{part}")

    async def slow_successes(self) -> None:
        """The job learns an allowance, and its oldest run is overtaken."""
        job = await self.create("slow", overlap=m.Overlap.ALLOW)
        await self.trigger(job)
        lease = await self.grant(await self.trigger(job))
        self.now_ms += 1_200_000
        await self.do(c.Complete(*lease, m.AttemptOutcome.SUCCEEDED))

    async def dropped_work(self) -> None:
        job = await self.create("owes-overlap", schedules=EVERY, overlap=m.Overlap.SKIP)
        await self.grant(await self.trigger(job))
        self.now_ms += 10_000
        await self.do(self.fire(job))
        job = await self.create("owes-deadline", schedules=EVERY, start_deadline_ms=9_000)
        self.now_ms += 10_000
        await self.do(self.fire(job))
        self.now_ms += 10_000
        await self.do(c.Lapse(*self.runs_of(job)))
        job = await self.create("owes-input", overlap=m.Overlap.PER_KEY)
        for payload in b"old", b"new":
            await self.do(c.TriggerJob(self.key(), job, payload, key="k"))

    async def reconciled_runs(self) -> None:
        """The retry takes the new definition. The running attempt cannot, so the job is held."""
        job = await self.create("reconciled", overlap=m.Overlap.ALLOW, retry=m.RetryPolicy(3))
        await self.fail(await self.trigger(job), retryable=True)
        await self.grant(await self.trigger(job))
        await self.edit(job, payload=b"corrected")
        await self.do(c.ReconcileRuns(self.key(), job, tuple(self.runs_of(job)), True, True))

    async def routed_events(self) -> None:
        """An edited job fails, recovers and fails again, and an incident has its labels."""
        labels = (("team", "routed"),)
        job = await self.create("routed", labels=labels, description="see the runbook")
        events = m.EventKind.DEAD_LETTER, m.EventKind.RECOVERED, *m.INCIDENT_EVENTS
        notify = m.Notify(tuple(sorted(events)), labels=labels, include_labels=True)
        name, uid = self.at(await self.create("by-label", notify=notify))[:2]
        await self.succeed(await self.trigger(job))
        await self.edit(job, payload=b"edited")
        for step in self.fail, self.succeed, self.fail:
            await step(await self.trigger(job))
        incident = m.Incident(job, "blocked", job, "why", "fix", (job,), 1, 1, self.now_ms)
        parts = ((self.namespace, (f"blocked {job}",)),)
        await self.do(c.ReportIncident(incidents.IncidentStep.BEGIN, name, uid, incident, parts))

    async def gaps(self) -> None:
        """One deleted job stays away, and the other returns after three of its times."""
        for name in "absent", "returned":
            job = await self.create(name, schedules=EVERY)
            await self.do(c.DeleteJob(self.key(), job, 0, True))
        self.now_ms += 30_000
        await self.create("returned", schedules=EVERY)

    async def unnamed_teams(self) -> None:
        """Two teams without tokens lose their policies. Only the first could be reinstated."""
        for kind in "lost", "left":
            name = f"{self.namespace}-{kind}"
            granted, empty = access.NamespacePolicy(name, (name,)), access.NamespacePolicy(name)
            await self.do(c.ApplyAccess(self.key(), namespaces=(granted,)))
            await self.do(c.ApplyAccess(self.key(), namespaces=(empty,), offboard=kind == "left"))

    async def provisional_time(self) -> None:
        """One step to the agreed time moves a lease. The snapshot is taken before the next one."""
        job = await self.create("provisional", overlap=m.Overlap.ALLOW)
        unknown = c.BeginTerm(self.engine.term, "n1", LIMITS, "none", "2001a")
        await self.do(unknown)
        await self.grant(await self.trigger(job))
        await self.agree_on_time()
        if self.namespace == "first":
            await self.do(unknown)
            await self.do(c.TriggerJob(self.key(), job, None, delay_ms=9_000 * m.DAY_MS))

    async def agree_on_time(self) -> None:
        await self.do(c.ClockBase("majority", "", 60_000, self.now_ms + 60_000))
        self.now_ms += 60_000

    async def undone_triggers(self) -> None:
        """Leaves a run with each disposal, and one that a repair is restarting."""
        job = await self.create("disposals", overlap=m.Overlap.ALLOW, latest_only=False)
        runs = [await self.trigger(job) for _ in range(4)]
        for run in runs:
            await self.fail(run)
        listed, dismissed, repaired, counted = runs
        await self.do(c.DismissRuns(self.key(), job, (dismissed,), note="done by hand"))
        await self.do(c.RepairRuns(self.key(), job, (repaired,)))
        most = 0 if self.namespace == "first" else undone_runs.RETRIES_MAX  # as in `pauses`
        with mock.patch.object(undone_runs, "RETRIES_MAX", most):
            await self.do(c.RetryRuns(self.key(), (counted, listed), barred=(listed,)))
        restarted, _ = await self.grant(await self.trigger(job))
        await self.do(c.RepairRuns(self.key(), job, stuck=((restarted, 0),)))
        stuck = (await self.trigger(job),)
        await self.do(c.CancelRuns(self.key(), stuck, "no worker", stuck=stuck))
        unwanted = (await self.trigger(job),)
        await self.edit(job, priority=1)
        version = self.state.jobs[job].version
        await self.do(c.UpdateRuns(self.key(), job, unwanted, True, unwanted, version))

        job = await self.create("lapsed", start_deadline_ms=1_000)
        run = await self.trigger(job)
        self.now_ms += 2_000
        await self.do(c.Lapse(run))

    async def undone_times(self) -> None:
        """Of a stretch of missed times, all but the first two and the last two are dismissed."""
        options = {"schedules": EVERY, "misfire": m.Misfire.SKIP, "latest_only": False}
        job = await self.create("missed", **options)
        self.now_ms += 180_000
        await self.do(self.fire(job))
        period = self.state.undone[job].entries[0].period
        first, last = period.from_ms, period.to_ms
        pieces = tuple(m.Period(at, at, at + 10_000, 2) for at in (first, last - 10_000))
        between = first + 20_000, last - 20_000
        rest = (undone.Remainder(period, pieces),)
        await self.do(c.DismissFailures(self.key(), job, *between, "not needed", rest))
        counted = (c.CountedTimes((first,), 0, first + 10_000),)
        await self.do(c.RepairRuns(self.key(), job, counted=counted))

    async def undone_parts(self) -> None:
        """One run tolerates a failed part. The next has three, of which one is dismissed."""
        fan_out = m.FanOut(1, (m.LISTING,), tolerate=1, min_parts=2)
        job = await self.create("tolerant", schedules=EVERY, fan_out=fan_out)
        for failing in "a", "abc":
            self.now_ms += 10_000
            await self.do(self.fire(job))
            (parent,) = self.state.untriggered.get(job, ())
            await self.do(c.AdvanceParent(parent))
            listing = await self.grant(f"{parent}@{m.LISTING}")
            await self.do(c.Complete(*listing, m.AttemptOutcome.SUCCEEDED, parts="a b c d"))
            await self.do(c.AdvanceParent(parent))
            for part in "abcd":
                await (self.fail if part in failing else self.succeed)(f"{parent}@{part}")
        await self.do(c.DismissRuns(self.key(), job, (parent,), part="a"))

    async def undone_deletions(self) -> None:
        """A deleted job's failed trigger becomes a count, and the job returns with a gap."""
        job = await self.create("gap", schedules=EVERY, misfire=m.Misfire.ALL)
        await self.fail(await self.trigger(job))
        first = self.state.jobs[job].due_time_ms
        await self.do(c.DeleteJob(self.key(), job, 0, True))
        self.now_ms += 30_000
        created = (f"{self.namespace}/renamed",)
        period = m.Period(first, first, first + 20_000, 3)
        gap = (undone.Entry(undone.Kind.GAP, period, self.now_ms, created=created),)
        creation = self.creation("gap", schedules=EVERY, misfire=m.Misfire.ALL)
        await self.do(replace(creation, gap=gap, created=created))

    async def merged_times(self) -> None:
        """A hold merges the runs that three upstream times start."""
        up = await self.create("merging", schedules=EVERY, overlap=m.Overlap.ALLOW)
        down = await self.create("merged", after=(m.After(up),), overlap=m.Overlap.QUEUE_ONE)
        planned = self.plan(planner.settle, down)
        await self.do(c.PauseJob(self.key(), *self.at(down), "hold", *planned, True))
        most = 1 if self.namespace == "first" else holds.HELD_MAX  # as in `pauses`
        for _ in range(3):
            self.now_ms += 10_000
            await self.do(self.fire(up))
            with mock.patch.object(holds, "HELD_MAX", most):
                await self.succeed(self.runs_of(up)[-1])

    async def lines(self) -> None:
        """The first run of a line waits for its retry, and a trigger keeps it."""
        job = await self.create(
            "in-order",
            overlap=m.Overlap.IN_ORDER,
            params=(m.Param("account", "STRING"),),
            concurrency_key="account-{{param.account}}",
            max_concurrent_per_key=1,
        )
        given = {"version": self.state.jobs[job].version, "params": b'{"account":"7"}'}
        given |= {"has_own_params": True, "own_env": ("REGION",)}
        first = await self.do(c.TriggerJob(self.key(), job, None, key="first", **given))
        await self.do(c.TriggerJob(self.key(), job, None, key="second", **given))
        await self.fail(first.name, retryable=True)
        kept = c.TriggerJob(self.key(), job, None, key="first", keep_unfinished=True, **given)
        await self.do(kept)

    async def follow(self, job: str) -> None:
        """Lets a job's runs follow its last edit, as the leader does."""
        runs = (run for run in self.state.runs.values() if run.job == job)
        stale = sorted(run.name for run in runs if following.is_due_to_follow(self.state, run))
        versions = self.state.jobs[job].version, self.state.updates[job].version
        await self.do(c.FollowEdit(job, *versions, tuple(stale)))
        await self.do(c.FollowEdit(job, *versions, (), last=True))

    async def misfits(self) -> None:
        """Each job has a waiting run that cannot take an edit, for another reason."""

        async def waiting(name: str, spec: dict[str, Any], payload: Any, **given: Any) -> str:
            job = await self.create(f"misfit-{name}", **spec)
            version = self.state.jobs[job].version
            await self.do(c.TriggerJob(self.key(), job, payload, version=version, **given))
            return job

        rows = {"params": (m.Param("rows", "INTEGER"),)}
        job = await waiting("params", rows, None, params=b'{"rows":"7"}', has_own_params=True)
        await self.edit(job, params=())
        await self.follow(job)

        job = await waiting("payload", {}, b"1")
        await self.edit(job, handler="shell")
        await self.follow(job)

        job = await waiting("parts", {"fan_out": m.FanOut(3)}, None, only=("2",))
        await self.edit(job, fan_out=m.FanOut(2))
        await self.follow(job)

        job = await waiting("size", {"payload": b'{"a":1}'}, b'{"a":1}', default_args=("a",))
        await self.edit(job, payload=b'{"a":"a much longer default"}')
        await self.do(c.SetByteLimits(m.ByteLimits(2**22, 1, 2**24)))
        await self.follow(job)
        await self.do(c.SetByteLimits(m.ByteLimits(2**22, 2**23, 2**24)))

        job = await waiting("list", {"fan_out": m.FanOut(1, (m.LISTING,))}, None)
        (parent,) = self.runs_of(job)
        await self.do(c.AdvanceParent(parent))
        listing = await self.grant(f"{parent}@{m.LISTING}")
        await self.do(c.Complete(*listing, m.AttemptOutcome.SUCCEEDED, parts="a b"))
        namespace = m.ScopeKind.NAMESPACE, self.namespace
        await self.do(c.PauseGate(self.key(), *namespace, True, "rollback"))
        await self.edit(job, payload=b"rolled back")
        await self.follow(job)
        await self.do(c.PauseGate(self.key(), *namespace, False, ""))

    async def refused_input(self) -> None:
        """New code refuses one run's arguments. Another run reports an error after its success."""
        job = await self.create("refusing", overlap=m.Overlap.ALLOW)
        run = await self.trigger(job)
        labels = ("tocsin.app", "shop"), ("tocsin.signature", "new")
        await self.edit(job, labels=labels, payload=b"{}")
        refusal = {"error_kind": "arguments-invalid", "signature": "new"}
        await self.do(c.Complete(*await self.grant(run), m.AttemptOutcome.FAILED, **refusal))
        lease = await self.grant(await self.trigger(job))
        await self.do(c.Complete(*lease, m.AttemptOutcome.SUCCEEDED))
        late = run_pb2.AttemptDetails(late_error="Boom").SerializeToString()
        await self.do(c.Complete(*lease, m.AttemptOutcome.SUCCEEDED, details=late, amends=True))

    async def endings(self) -> None:
        """The leader cancels a run for each reason that a rule can read."""
        job = await self.create("endings", overlap=m.Overlap.ALLOW)
        for ending in sorted(set(m.Ending) - {m.Ending.UNRECORDED}):
            await self.do(
                c.CancelRuns(self.key(), (await self.trigger(job),), "why", ending=ending)
            )

    async def held_keys(self) -> None:
        """A failed run holds its key, and a later run waits behind it."""
        job = await self.create(
            "holding",
            overlap=m.Overlap.IN_ORDER,
            params=(m.Param("account", "STRING"),),
            concurrency_key="held-{{param.account}}",
            max_concurrent_per_key=1,
            hold_key=True,
            inferred=(m.Inferred("hold_key", "in_order"),),
        )
        given = {"version": self.state.jobs[job].version, "params": b'{"account":"7"}'}
        first = await self.do(c.TriggerJob(self.key(), job, None, **given))
        await self.do(c.TriggerJob(self.key(), job, None, **given))
        await self.fail(first.name)

    async def retirements(self) -> None:
        """A deploy retires a job that has a timer, and deletes one that owes nothing."""
        job = await self.create("retired", schedules=EVERY)
        await self.do(c.TriggerJob(self.key(), job, None, key="k", delay_ms=9_000 * m.DAY_MS))
        planned = self.plan(planner.settle, job)
        await self.do(c.PauseJob(self.key(), *self.at(job), "removed", *planned, retires=True))
        job = await self.create("removed", schedules=EVERY)
        await self.do(c.DeleteJob(self.key(), job, 0, False, True, is_removal=True))

    async def backlogs(self) -> None:
        """One job's due times wait for room. Another has missed times, and then a new schedule."""
        job = await self.create("backlog", schedules=EVERY, overlap=m.Overlap.QUEUE_ALL)
        self.now_ms += 10_000
        fire = self.fire(job)
        await self.do(replace(fire, plan=replace(fire.plan, due_time_ms=None)))
        options = {"schedules": EVERY, "misfire": m.Misfire.SKIP, "latest_only": False}
        job = await self.create("rescheduled", **options)
        self.now_ms += 120_000
        await self.do(self.fire(job))
        await self.edit(job, schedules=(replace(EVERY[0], every_ms=20_000),))

    async def moved_days(self) -> None:
        """A daily job records a move of its hour, and passes its date to a follower."""
        day_s = self.now_ms // m.DAY_MS * 86_400
        kept = m.KeptTime(day_s + 3_600, "2025-06-15", day_s, day_s + 7_200, day_s + 60, day_s)
        moves = m.Moves((kept,), (m.FormerZone(day_s, ZONE, (3_600,)),))
        daily = m.Schedule(m.ScheduleKind.CRON, "1 0 * * *", time_zone="UTC", moves=moves)
        day = m.Param("day", "DATE", today_zone="", yesterday=True)
        job = await self.create("moved", schedules=(daily,), params=(day,), inferred=())
        inferred = (m.Inferred("latest_only", "day"),)
        await self.create("dated", after=(m.After(job),), params=(day,), inferred=inferred)
        run = await self.do(c.TriggerJob(self.key(), job, None, version=self.at(job)[2]))
        await self.succeed(run.name)

    async def long_repairs(self) -> None:
        """A repair has listed its second batch of times, and has yet to list its last."""
        options = {"schedules": EVERY, "misfire": m.Misfire.SKIP, "latest_only": False}
        job = await self.create("long-repair", **options)
        self.now_ms += 120_000
        await self.do(self.fire(job))
        missed = self.state.ledger[job].ranges[0]
        first, second, *_, last = range(missed.from_ms, missed.to_ms + 1, 10_000)
        part = rerun.RerunJob.of(job, self.at(job)[1], [first])
        rest = rerun.RestOfRepair(first, last)
        begin = c.BeginRepair(self.key(), first, last, self.state.index, (part,), rest=rest)
        change = await self.do(begin)
        await self.do(repair_step(self.state, change.id, part, 1))
        await self.do(c.ContinueRepair(change.id, job, first, second, (second,)))

    async def final_dismissals(self) -> None:
        """A dismissal stops a retry that has not begun. A stuck attempt is being cancelled."""
        job = await self.create("written-off", overlap=m.Overlap.ALLOW)
        await self.fail(run := await self.trigger(job))
        await self.do(c.RepairRuns(self.key(), job, (run,)))
        await self.do(c.DismissRuns(self.key(), job, (run,), (run,), note="refunded by hand"))
        stuck, _ = await self.grant(await self.trigger(job))
        await self.do(c.CancelRuns(self.key(), (stuck,), "it hangs", stuck=(stuck,)))
        await self.fail(await self.trigger(job := await self.create("all-dismissed")))
        await self.do(c.DismissFailures(self.key(), job, None, None))

    async def reminders(self) -> None:
        """A subscription's job has a problem, of which the first one gets a reminder."""
        job = await self.create("troubled")
        notify = m.Notify(tuple(sorted(m.PROBLEM_EVENTS)), (job,))
        name, uid = self.at(await self.create("reminded", notify=notify))[:2]
        report = c.ReportProblems(name, uid, (job,), 1, "1 job has a problem")
        await self.do(report)
        if self.namespace == "first":  # as in `pauses`
            with mock.patch.object(reminders, "DAY_MS", 0):
                await self.do(report)

    def content(self) -> dict[str, object]:
        """The chunks of a snapshot of the present state, by section."""
        head, *chunks, _end = snapshot.capture(self.state).chunks()
        sections: dict[str, Any] = {"head": msgspec.msgpack.decode(head, type=layout._Head)}
        for chunk in chunks:
            section = msgspec.msgpack.decode(chunk, type=layout._Section)
            decode = LOADERS[section.name][0]
            sections.setdefault(section.name, []).append(decode(section.rows))
        return {name: named(value) for name, value in sections.items()}


def named(value: Any) -> Any:
    """A value as JSON: a record is {type name: its stored array}, and bytes are hexadecimal."""
    if isinstance(value, msgspec.Struct):
        tag = value.__struct_config__.tag
        fields = named(msgspec.structs.astuple(value))
        return {type(value).__name__: fields if tag is None else [tag, *fields]}
    if isinstance(value, list | tuple):
        return [named(each) for each in value]
    return f"0x{value.hex()}" if isinstance(value, bytes) else value


def formats() -> dict[str, object]:
    """Every stored type that the release defines, whether or not the history uses it."""
    classes = [
        each
        for module in MODULES
        for each in vars(module).values()
        if isinstance(each, type) and each.__module__ == module.__name__
    ]
    return {
        "sections": sorted(LOADERS),
        "commands": [each.__name__ for each in get_args(c.AnyCommand | pack.AnyGroup)],
        "enums": {each.__name__: list(each) for each in classes if issubclass(each, enum.Enum)},
        "records": {
            each.__name__: {"tag": each.__struct_config__.tag, "fields": each.__struct_fields__}
            for each in classes
            if issubclass(each, msgspec.Struct) and each.__name__ not in NOT_STORED
        },
    }


async def main(cluster_file: Path, out: Path) -> None:
    settings = config.load(cluster_file, {})
    folder, history = settings.node_data_dir("n1"), History(settings)
    engine, elected = history.engine, asyncio.Event()
    engine.subscribe(lambda event: event.kind == "elected" and elected.set())
    await engine.start()
    await elected.wait()
    await history.play("first", "2001b")
    base, at_snapshot = Base(engine.applied_index, engine.term), history.content()
    snapshots = engine._parts.snapshots if c.SCHEMA >= 13 else engine._snapshots
    snapshots._start(*base)
    while not snapshots._kept:  # noqa: ASYNC110  # the engine has no event for it
        await asyncio.sleep(0.01)
    await history.play("second", "2001c")
    await engine.backup(out / "backup.snapshot")
    await engine.stop()

    # An entry that was truncated, as after a change of leader. Applying it would stop the node.
    journal = Journal.open(
        folder / "journal",
        segment_bytes=SEGMENT_BYTES,
        snapshot=base,
        first_index=settings.raft.first_index,
    )
    journal.add(b"\x00never committed", journal.last_index + 1, base.term)
    journal.sync()
    journal.deleteEntriesFrom(len(journal) - 1)
    journal.sync()
    journal.close()

    shutil.rmtree(out / "data", ignore_errors=True)
    shutil.copytree(folder, out / "data" / "n1")
    content = {
        "snapshot": at_snapshot,
        "journal": named(history.operations),
        "final": history.content(),
        "formats": formats(),
    }
    json.dump(content, sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(*map(Path, sys.argv[1:])))
