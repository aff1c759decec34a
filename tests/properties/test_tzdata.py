"""Two releases of the zone database: one outcome for each local time, whenever they are exchanged.

A history plays jobs in zones whose offsets and clock changes another release tells otherwise, and
exchanges the releases at an instant around due times, with the planner and the state machine as
they are. What has to come of it is worked out here from the two zones alone: for each local time
that an expression names, when it was under the old rules, when it is under the new ones, and what
was decided by then.
"""

import os
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from tests.properties.tzif import OneChange
from tocsin_node.core import command as c
from tocsin_node.core import machine
from tocsin_node.core.model import (
    Cause,
    JobSpec,
    Limits,
    Misfire,
    Overlap,
    Schedule,
    ScheduleKind,
    ZoneRules,
)
from tocsin_node.core.result import Applied, Rejected
from tocsin_node.core.rules.definitions.zones import with_rules
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.planning.audit import audit, copy_history
from tocsin_node.schedule import keep_rules, parse_cron

START_S = 1_780_012_800  # midnight of a Friday, UTC
DAY_S = 86_400
DAYS = 4
KEYS = ("Europe/Berlin", "America/New_York", "Asia/Kathmandu")
COUNT = 2_000 * int(os.environ.get("TOCSIN_HISTORIES", "1"))
PIECES = 8
ONE_SEED = os.environ.get("TOCSIN_SEED")


def random_zone(rng: random.Random, like: OneChange | None = None) -> OneChange:
    """A zone; one like another differs in one thing, or in everything."""
    steps = (-86_400, -7_200, -3_600, -1_800, 1_800, 3_600, 7_200, 14_400, 86_400)
    before_s = rng.randrange(-40, 41) * 900
    change_s = START_S + rng.randrange(DAYS * 24 * 12) * 300
    after_s = before_s + rng.choice(steps[1:-1])
    if rng.random() < 0.05:
        before_s, after_s = -36_000, 50_400  # a day is gone
    if like is None:
        return OneChange(before_s, after_s, change_s)
    kind = rng.randrange(6)
    if kind == 0:
        return OneChange(like.before_s, like.before_s, like.change_s)  # the change is abolished
    if kind == 1:
        return OneChange(like.before_s, like.after_s, change_s)
    if kind == 2:
        delta_s = rng.choice(steps[1:-1])
        return OneChange(like.before_s + delta_s, like.after_s + delta_s, like.change_s)
    if kind == 3:
        return OneChange(like.before_s, like.before_s + rng.choice(steps[1:-1]), like.change_s)
    return OneChange(before_s, after_s, change_s) if kind == 4 else like


def random_schedule(rng: random.Random) -> Schedule:
    minute, hour = rng.randrange(60), rng.randrange(24)
    more = rng.randrange(hour, 24)
    expression = rng.choice(
        (
            f"{minute} {hour} * * *",
            f"{minute} {hour} * * *",
            f"{minute} {hour},{more} * * *",
            f"{minute} {hour}-{more} * * *",
            f"{minute},{rng.randrange(60)} {hour} * * 1-5",
            f"0-59/{rng.randrange(1, 20)} {hour} * * *",
            f"{rng.randrange(60)} {minute} {hour} * * *",
            f"{minute} 0-23 * * *",
            f"*/{rng.choice((10, 15, 30))} * * * *",
            f"{minute} * * * *",
            f"*/20 {hour} * * *",
        )
    )
    kind = rng.randrange(12)
    if kind == 0:
        every_ms = rng.choice((3_600, 25_000, 86_400)) * 1_000
        return Schedule(ScheduleKind.EVERY, every_ms=every_ms)
    if kind == 1:
        at_ms = (START_S + rng.randrange(DAY_S, DAYS * DAY_S)) * 1_000
        return Schedule(ScheduleKind.AT, at_time_ms=at_ms)
    bounds: dict[str, int] = {}
    if rng.random() < 0.1:
        bounds["start_time_ms"] = (START_S + rng.randrange(2 * DAY_S)) * 1_000
    if rng.random() < 0.1:
        bounds["end_time_ms"] = (START_S + rng.randrange(2 * DAY_S, DAYS * DAY_S)) * 1_000
    return Schedule(
        ScheduleKind.CRON,
        cron=expression,
        time_zone=rng.choice((*KEYS, "UTC")),
        dst_gap=rng.choice(("auto", "auto", "skip", "next", "shift")),
        dst_fold=rng.choice(("auto", "auto", "first", "second", "both")),
        **bounds,
    )


@dataclass
class Meant:
    """What has to come of one schedule."""

    schedule: Schedule
    anchor_s: int
    zones: list[OneChange]  # the rules of its zone, one after the other
    marks_s: list[int] = field(default_factory=list)  # of its job, when each was replaced
    late_s: set[int] = field(default_factory=set)

    def times_s(self, last_s: int) -> set[int]:
        """The instants with an outcome up to one."""
        one = self.schedule
        if one.kind is ScheduleKind.AT:
            return {one.at_time_ms // 1_000} if one.at_time_ms // 1_000 <= last_s else set()
        if one.kind is ScheduleKind.EVERY:
            step_s = one.every_ms // 1_000
            return set(range(self.anchor_s + step_s, last_s + 1, step_s))
        cron = parse_cron(one.cron)
        gap, fold = one.dst_gap, one.dst_fold
        if fold == "auto":
            fold = "both" if cron.interval_like else "first"
        walls = [
            day_s + hour * 3_600 + minute * 60 + second
            for day_s in range(START_S - 3 * DAY_S, START_S + (DAYS + 3) * DAY_S, DAY_S)
            if cron.every_day or (day_s // DAY_S + 4) % 7 in range(1, 6)
            for hour in cron.hours
            for minute in cron.minutes
            for second in cron.seconds
        ]
        found: set[int] = set()
        owed: list[int] = []
        for wall_s in walls:
            found |= self._of_wall(wall_s, cron.interval_like or fold == "both", gap, fold, owed)
        self._settle_owed(owed, found)
        return {time_s for time_s in found if self.anchor_s < time_s <= last_s}

    def _of_wall(
        self, wall_s: int, by_instant: bool, gap: str, fold: str, owed: list[int]
    ) -> set[int]:
        eras = list(zip(self.zones, [*self.marks_s, 1 << 60], strict=True))
        found: set[int] = set()
        since_s = -1 << 60
        open_ = True  # the local time is not decided yet
        for number, (zone, mark_s) in enumerate(eras):
            rule = gap
            if rule == "auto":
                long = zone.after_s - zone.before_s > 3 * 3_600
                rule = "skip" if self._interval_like or long else "next"
            times = zone.instants(wall_s, gap=rule, fold=fold)
            if by_instant:
                found |= {
                    time_s for time_s in times if since_s < time_s <= mark_s and self._in(time_s)
                }
            elif open_:
                at_s = times[0] if times else zone.change_s  # skipped: when its gap is
                happens = bool(times) and self._in(at_s)
                if at_s <= since_s and number and happens:
                    owed.append(number)
                    open_ = False
                elif at_s <= mark_s:
                    open_ = False
                    if happens and at_s > since_s:
                        found.add(at_s)
            since_s = mark_s
        return found

    def _settle_owed(self, owed: list[int], found: set[int]) -> None:
        """Those whose new instants had passed come in the seconds after the mark."""
        last_s = 0
        for number in sorted(owed):
            last_s = max(last_s, self.marks_s[number - 1]) + 1
            self.late_s.add(last_s)
            found.add(last_s)

    @property
    def _interval_like(self) -> bool:
        return parse_cron(self.schedule.cron).interval_like

    def _in(self, time_s: int) -> bool:
        start_ms, end_ms = self.schedule.start_time_ms, self.schedule.end_time_ms
        return (start_ms is None or start_ms <= time_s * 1_000) and (
            end_ms is None or time_s * 1_000 <= end_ms
        )


class History:
    """One job's life of a few days, with one or two updates of the zone database in it."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.state = State()
        self.now_ms = START_S * 1_000 + self.rng.randrange(DAY_S * 1_000)
        self.release = 0
        self.zones = {key: [random_zone(self.rng)] for key in KEYS}
        self.apply(c.UseSchema(2))
        self.apply(c.BeginTerm(1, "n1", Limits(), "wall", self.name(0)))
        self.keep({key: found[0] for key, found in self.zones.items()})
        schedules = [random_schedule(self.rng) for _ in range(self.rng.choice((1, 1, 1, 2, 3)))]
        self.misfire = self.rng.choice((Misfire.ALL, Misfire.ALL, Misfire.LATEST))
        spec = JobSpec(
            "h",
            schedules=tuple(with_rules(self.state, each) for each in schedules),
            overlap=Overlap.ALLOW,
            misfire=self.misfire,
            catchup_limit=1_000,
            misfire_grace_ms=self.rng.choice((0, 60_000, 7_200_000)),
            jitter_ms=self.rng.choice((0, 0, 600_000)),
        )
        decisions, plan = planner.first("default/j", spec, self.now_ms)
        request = c.RequestKey("r1", b"x")
        self.apply(c.CreateJob(request, "default/j", spec, decisions, plan))
        self.began_s = self.now_ms // 1_000
        self.meant = [
            Meant(each, self.began_s, list(self.zones.get(each.time_zone, [OneChange(0, 0, 0)])))
            for each in schedules
        ]

    def name(self, release: int) -> str:
        return f"2026{'abcdef'[release]}.{self.seed}"

    def keep(self, zones: dict[str, OneChange]) -> None:
        rules = [
            ZoneRules(key, self.name(self.release), zone.file()) for key, zone in zones.items()
        ]
        for each in rules:
            keep_rules(each.key, each.release, each.data)
        self.apply(c.SetZones(tuple(rules)))

    def apply(self, command: c.Command) -> object:
        (result,) = machine.apply_entry(
            self.state, self.state.index + 1, self.now_ms, [c.decode(c.encode(command))]
        )
        assert isinstance(result, Applied), f"{command}: {result}"
        return result.value

    def play(self) -> Counter[str]:
        end_ms = (START_S + DAYS * DAY_S) * 1_000
        updates = sorted(self.moment() for _ in range(self.rng.choice((1, 1, 2))))
        for update_ms in updates:
            self.fire_until(update_ms)
            self.update()
            if self.rng.random() < 0.2:
                self.state = restore(snapshot(self.state))
        self.fire_until(end_ms)
        self.now_ms = end_ms
        self.fire_all()
        return self.check()

    def moment(self) -> int:
        """An instant of the history; mostly near one that some rules are about."""
        around_s = [zone.change_s for found in self.zones.values() for zone in found]
        due_ms = self.state.jobs["default/j"].due_time_ms
        if due_ms is not None:
            around_s += [due_ms // 1_000] * 3
        at_s = self.rng.choice(around_s) + self.rng.choice((0, 1, -1, 900, -900, 5_400, -5_400))
        if self.rng.random() < 0.3:
            at_s = self.rng.randrange(self.began_s, START_S + DAYS * DAY_S)
        at_ms = at_s * 1_000 + self.rng.choice((0, 0, 500))
        return min(max(at_ms, self.now_ms), (START_S + DAYS * DAY_S - 1) * 1_000)

    def fire_until(self, until_ms: int) -> None:
        """Fires what comes due, at once or some time later; at the end perhaps not at all."""
        until_ms -= self.rng.choice((0, 0, 0, 1, 3_600_000, 40_000_000))
        while (due_ms := self.state.jobs["default/j"].due_time_ms) is not None:
            noticed_ms = due_ms + self.rng.choice((0, 0, 0, 1_500, 90_000, 9_000_000))
            if noticed_ms > until_ms:
                break
            self.now_ms = max(self.now_ms, noticed_ms)
            self.fire()
        self.now_ms = max(self.now_ms, until_ms)

    def fire_all(self) -> None:
        while (due_ms := self.state.jobs["default/j"].due_time_ms) is not None:
            if due_ms > self.now_ms:
                break
            self.fire()

    def fire(self) -> None:
        job = self.state.jobs["default/j"]
        decisions, plan = planner.due(job, self.now_ms)
        assert decisions, f"due at {job.due_time_ms}, and nothing is"
        self.apply(c.Fire(job.name, job.uid, job.version, job.mark_time_ms, decisions, plan))

    def update(self) -> None:
        """A new release, of which some zones differ, some perhaps not, is applied."""
        before, self.release = self.name(self.release), self.release + 1
        changed: dict[str, OneChange] = {}
        for key, found in self.zones.items():
            zone = random_zone(self.rng, found[-1])
            if zone != found[-1]:
                changed[key] = zone
        self.keep(changed)
        job = self.state.jobs["default/j"]
        mark_s = job.mark_time_ms // 1_000
        for meant in self.meant:
            if meant.schedule.kind is ScheduleKind.CRON and meant.schedule.time_zone in changed:
                if meant.marks_s[-1:] == [mark_s]:
                    meant.zones.pop()  # nothing was decided by those rules
                else:
                    meant.marks_s.append(mark_s)
                meant.zones.append(changed[meant.schedule.time_zone])
        for key, zone in changed.items():
            self.zones[key].append(zone)
        self.apply(c.BeginTzdata(before, self.name(self.release), tuple(changed), 1))
        step = planner.replan(self.state, self.state.jobs["default/j"], self.now_ms)
        concerned = any(
            meant.schedule.time_zone in changed and meant.schedule.kind is ScheduleKind.CRON
            for meant in self.meant
        )
        assert (step is not None) == concerned
        if step is not None:
            held = c.Fire(job.name, job.uid, job.version, job.mark_time_ms, (), step.plan)
            (refused,) = machine.apply_entry(self.state, self.state.index + 1, self.now_ms, [held])
            assert isinstance(refused, Rejected), "a job that was not reached fired as before"
            self.apply(step)
        for id_ in list(self.state.wide_active):
            self.apply(c.EndWide(id_))
        assert planner.replan(self.state, self.state.jobs["default/j"], self.now_ms) is None

    def check(self) -> Counter[str]:
        job = self.state.jobs["default/j"]
        last_s = job.mark_time_ms // 1_000
        wanted = set().union(*(meant.times_s(last_s) for meant in self.meant))
        # Nothing that is due by now is left.
        offset_s = (planner._offset_ms(job) + 999) // 1_000
        due_s = self.now_ms // 1_000 - offset_s
        later = set().union(*(meant.times_s(due_s) for meant in self.meant))
        assert wanted >= later, f"lost: {sorted(later - wanted)[:5]}"
        ranges = self.state.ledger["default/j"].ranges
        assert sum(one.count for one in ranges) == len(wanted), (
            f"{sum(one.count for one in ranges)} outcomes of {len(wanted)} times"
        )
        for one in ranges:
            inside = [time_s for time_s in wanted if one.from_ms <= time_s * 1_000 <= one.to_ms]
            assert len(inside) == one.count
            assert {one.from_ms // 1_000, one.to_ms // 1_000} <= set(inside)
        late = {s for meant in self.meant for s in meant.late_s if s <= last_s}
        if self.misfire is Misfire.ALL:
            made = Counter(run.nominal_time_ms for run in self.state.runs.values())
            assert made == Counter(time_s * 1_000 for time_s in wanted)
            for run in self.state.runs.values():
                if run.nominal_time_ms is not None and run.nominal_time_ms // 1_000 in late:
                    assert run.cause is Cause.MISFIRE, f"{run.name} is not late"
        *_, found = audit(copy_history(self.state, "default/j"))
        assert not found.faults, found.faults[0].message
        return Counter(times=len(wanted), late=len(late), changes=len(self.state.wide))


def seeds_of(piece: int) -> range:
    if ONE_SEED is not None:
        return range(int(ONE_SEED), int(ONE_SEED) + (piece == 0))
    return range(piece, COUNT, PIECES)


@pytest.mark.parametrize("piece", range(PIECES))
def test_two_releases_give_each_local_time_one_outcome(piece: int) -> None:
    seen: Counter[str] = Counter()
    for seed in seeds_of(piece):
        try:
            seen += History(seed).play()
        except BaseException:
            print(f"to play it again: TOCSIN_SEED={seed}")
            raise
    if ONE_SEED is None:
        assert seen["changes"] > 150, "hardly any rules changed"
        assert seen["late"] > 10, "hardly any new instant had passed"
