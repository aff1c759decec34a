"""Compares `needs` with a model that remembers every nominal time and checks each one."""

import random
from collections import Counter
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.model import (
    AttemptOutcome,
    CalendarSpec,
    Cause,
    Misfire,
    Need,
    OnExcluded,
    Overlap,
    RunState,
    Schedule,
    ScheduleKind,
    Window,
)
from tocsin_node.core.result import Applied
from tocsin_node.planning import backfill, planner
from tocsin_node.planning.causes import Causes
from tocsin_node.planning.needs import Judge
from tocsin_node.schedule import Timetable, exclusion_of

UP, DOWN, CALENDAR = "a/up", "a/down", "a/nights"
HOUR = 3_600_000
CRONS = ("0 * * * *", "30 2 * * *", "0 0 * * *", "15 */3 * * *", "0 1,13 * * *", "0 6 * * 1,4")
ZONES = ("UTC", "America/New_York", "Europe/Berlin", "Australia/Lord_Howe")
# Two days before clock changes in those zones.
STARTS = ((2027, 3, 12), (2027, 3, 26), (2027, 4, 1), (2027, 10, 29), (2027, 11, 5))


class World:
    def __init__(self, seed, by_day):
        self.by_day = by_day
        self.rng, self.m = random.Random(seed), Machine()
        rng, m = self.rng, self.m
        m.now_ms = int(datetime(*rng.choice(STARTS), tzinfo=UTC).timestamp()) * 1000 + 7_000
        m.done(c.UseSchema(7 if by_day else 6))
        m.limits(runs_per_job=rng.choice((1, 3, 20)))
        calendar = CalendarSpec(
            rng.choice(ZONES), windows=(Window(rng.randrange(1, 128), 0, 14_400),)
        )
        m.done(c.SetCalendar(m.request(), CALENDAR, 0, calendar))
        self.exclusion = exclusion_of((calendar,))
        self.times = {UP: [], DOWN: []}  # decided so far
        self.excluded, self.results = set(), {}  # of the upstream's times; absent if skipped
        self.counts = Counter()
        m.create(UP, **self.upstream())
        m.create(DOWN, **self.downstream())

    def schedules(self):
        if self.rng.random() < 0.15:
            return (Schedule(ScheduleKind.EVERY, every_ms=self.rng.choice((2, 7)) * HOUR),)
        cron, zone = self.rng.choice(CRONS), self.rng.choice(ZONES)
        return (Schedule(ScheduleKind.CRON, cron, time_zone=zone),)

    def upstream(self):
        choice, version = self.rng.choice, self.m.state.calendars[CALENDAR].version
        names, versions = choice((((), ()), ((CALENDAR,), (version,))))
        return {
            "schedules": self.schedules(),
            "overlap": choice((Overlap.QUEUE_ONE, Overlap.QUEUE_ALL, Overlap.ALLOW, Overlap.SKIP)),
            "misfire": choice(list(Misfire)),
            "misfire_grace_ms": choice((60_000, 9 * HOUR, 9 * HOUR)),
            "jitter_ms": choice((0, 0, HOUR)),
            "exclusions": names,
            "calendars": versions,
            "on_excluded": choice(list(OnExcluded)) if names else OnExcluded.SKIP,
        }

    def downstream(self):
        choice = self.rng.choice
        offsets = (24 * HOUR, -24 * HOUR) if self.by_day else (2 * HOUR, -5 * HOUR)
        offset_ms = choice((0, 0, 0, *offsets))
        return {
            "schedules": self.schedules(),
            "overlap": Overlap.QUEUE_ALL,
            "misfire": choice(list(Misfire)),
            "misfire_grace_ms": choice((60_000, 9 * HOUR)),
            "needs": (
                Need(
                    UP,
                    self.rng.random() < 0.2,
                    offset_ms,
                    self.rng.random() < 0.3,
                    same_day=self.by_day,
                ),
            ),
        }

    def table(self, name):
        job = self.m.state.jobs[name]
        return Timetable.build(job.template.schedules, anchor_time_ms=job.anchor_time_ms)

    def apply(self, command, name=UP):
        """Applies a command, and notes the times that it decided and the runs that it changed."""
        before, table = self.m.state.jobs[name], self.table(name)
        if not isinstance(self.m.one(command), Applied):
            return
        decided = list(table.between(before.mark_time_ms, self.m.state.jobs[name].mark_time_ms))
        self.times[name] += decided
        spec = before.template
        if name == UP and spec.exclusions and spec.on_excluded is OnExcluded.SKIP:
            self.excluded.update(ms for ms in decided if self.exclusion.excluded(ms // 1000))
        for run in filter(None, self.m.state.changed_runs.values()):
            if run.job == UP and run.cause is not Cause.TRIGGER:
                for ms in self.times[UP]:
                    # What the ledger calls missed or skipped may lie between covered times.
                    kept = self.m.state.ledger[UP].range_at(ms)
                    is_covered = ms == run.nominal_time_ms or (kept and kept.run == run.name)
                    if is_covered and run.covers_from_ms <= ms <= run.covers_to_ms:
                        self.results[ms] = run.state

    def seen(self, name):
        job = self.m.state.jobs[name]
        return self.m.request(), name, job.uid, job.version, job.mark_time_ms

    def planned(self, plan, name):
        job = self.m.state.jobs[name]
        return plan(job, self.m.now_ms, self.m.state.calendars_of(job.template))

    def tick(self):
        self.m.now_ms += self.rng.choice((1, 2, 2, 4, 4, 4, 60)) * HOUR // 2
        for name in self.rng.sample([UP, DOWN], 2):
            if not self.m.state.jobs[name].paused and self.rng.random() < 0.85:
                self.apply(self.m.fire(name), name)

    def work(self):
        for name in list(self.m.state.pending.get(UP, ())):
            self.apply(c.Grant(name, "w", "w"))
            if lease := self.m.state.runs[name].lease:
                outcome = AttemptOutcome("FAILED" if self.rng.random() < 0.1 else "SUCCEEDED")
                self.apply(c.Complete(name, lease.token, outcome, retryable=False))

    def edit(self):
        name = self.rng.choice((UP, DOWN))
        job, changes = self.m.state.jobs[name], self.upstream if name == UP else self.downstream
        spec = replace(job.spec, **changes())
        plan = planner.plan_after(
            name,
            spec,
            anchor_time_ms=job.anchor_time_ms,
            mark_time_ms=self.m.now_ms,
            calendars=self.m.state.calendars_of(spec),
        )
        decisions, _ = self.planned(planner.settle, name)
        self.apply(c.UpdateJob(*self.seen(name), spec, decisions, plan), name)

    def pause_or_resume(self):
        if self.m.state.jobs[UP].paused:
            self.apply(c.ResumeJob(*self.seen(UP), *self.planned(planner.resume, UP)))
        elif self.rng.random() < 0.4:
            self.apply(c.PauseJob(*self.seen(UP), "", *self.planned(planner.settle, UP)))

    def repair(self):
        state = self.m.state
        self.apply(c.RetryRuns(self.m.request(), tuple(state.failed.get(UP, ()))))
        job = state.jobs[UP]
        begin = c.BeginBackfill(
            self.m.request(), UP, job.uid, job.anchor_time_ms + 1, job.mark_time_ms, 100, 1
        )
        change = self.m.done(begin).id
        for _ in range(3):
            if step := backfill.piece(state, state.wide[change], 20):
                self.apply(step)
        self.m.done(c.EndBackfill(self.m.request(), change, False))

    def trigger(self):
        self.m.trigger(UP)

    def restart(self):
        self.m.state = snapshot.restore(snapshot.snapshot(self.m.state))

    def is_met(self, run):
        up, (need,) = self.m.state.jobs[UP], self.m.state.jobs[DOWN].template.needs
        first_ms, until_ms = run.covers_from_ms, run.covers_to_ms + need.offset_ms
        earlier = [ms for ms in self.times[DOWN] if ms < first_ms]
        earlier = earlier or list(self.table(DOWN).between(first_ms - 200 * HOUR, first_ms - 1))
        (schedule,) = self.m.state.jobs[DOWN].template.schedules
        after_ms = (earlier[-1] if earlier else first_ms - schedule.every_ms) + need.offset_ms
        if need.same_day:
            after_ms, until_ms = self.days(need, earlier[-1:], first_ms, run.covers_to_ms)
        undecided = list(self.table(UP).between(up.mark_time_ms, until_ms))
        # An undecided time that the calendar will exclude may count either way.
        if undecided:
            spec = up.template
            skips = spec.exclusions and spec.on_excluded is OnExcluded.SKIP
            are_excluded = skips and all(self.exclusion.excluded(ms // 1000) for ms in undecided)
            return None if are_excluded else False
        times = [ms for ms in self.times[UP] if ms <= until_ms]
        needed = [ms for ms in times if ms > after_ms]
        if need.only_last or not needed:
            needed = times[-1:]
        return all(
            self.results[ms] is RunState.SUCCEEDED if ms in self.results else need.ignore_skipped
            for ms in needed
            if ms not in self.excluded
        )

    def days(self, need, previous, first_ms, last_ms):
        """The window of a need that matches by day, from the local date of every quarter hour."""
        zone = ZoneInfo(self.m.state.jobs[DOWN].template.schedules[0].time_zone)

        def day(time_ms):
            return datetime.fromtimestamp(time_ms // 1000, zone).toordinal()

        def start_ms(number):
            utc_ms = int(datetime.fromordinal(number).replace(tzinfo=UTC).timestamp()) * 1000
            quarters = range(utc_ms - 15 * HOUR, utc_ms + 15 * HOUR, HOUR // 4)
            return next(ms for ms in quarters if day(ms) == number)

        first = min([day(first_ms), *(day(ms) + 1 for ms in previous)])
        shift = need.offset_ms // (24 * HOUR)
        return start_ms(first + shift) - 1, start_ms(day(last_ms) + shift + 1) - 1

    def check(self):
        judge = Judge(self.m.state)
        for name in list(self.m.state.pending.get(DOWN, ())):
            run = self.m.state.runs[name]
            answers, expected = judge.of_run(run), self.is_met(run)
            is_met = not answers[0].gaps
            assert expected in (is_met, None), f"{name}: {judge.of_run(run)}"
            self.counts[is_met] += 1
            if is_met:
                self.m.done(c.ReleaseRuns((name,), self.m.state.index, (answers[0].times,)))
                self.m.succeed(name, self.m.grant(name))
            elif self.rng.random() < 0.1:
                assert Causes(self.m.state).explain(run, bool).startswith("waits for its needs: ")
                self.m.done(c.FailUnmet(name, self.m.state.index, "timed out"))


def play(seed, by_day):
    world = World(seed, by_day)
    others = world.edit, world.pause_or_resume, world.repair, world.trigger, world.restart
    for _ in range(120):
        world.rng.choice([*[world.tick, world.work] * 6, *others])()
        world.check()
    return world.counts


@pytest.mark.parametrize(("first", "by_day"), [(0, False), (20, False), (40, False), (60, True)])
def test_a_run_is_released_exactly_when_the_model_says(first, by_day):
    counts = Counter()
    for seed in range(first, first + 20):
        print("seed", seed)
        counts += play(seed, by_day)
    assert min(counts[True], counts[False]) > 100
