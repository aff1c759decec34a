"""What the cluster owes, by the five rules that open docs/guarantees.md.

The model hears what people ask for, what handlers are called with, and what the list of undone work
shows. It imports nothing of the node, and predicts no run: it only knows which work is owed, and
the reasons that the rules allow for work to wait.

Every excuse comes from that page. If a history fails, fix the product or state the exception there.
"""

import enum
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from zoneinfo import ZoneInfo

from tests.product_sim.definitions import LISTING
from tests.product_sim.rules.releases import (
    BILL,
    CUSTOMERS,
    EXPORT,
    FUNCTION_DEFAULTS,
    RENAMED,
    REPORT,
    TEAM,
)

DAY = timedelta(days=1)
COUNTS = "older", "dropped"  # the kinds of row that stand for work beyond a limit
ROLLED_BACK_LIST = "a definition that was rolled back has listed its parts"
ROLLING_DEPLOY = timedelta(hours=1, minutes=5)  # of free retries, and then the usual ones


class State(enum.Enum):
    OWED = "owed"
    DONE = "done"
    DECIDED = "written off"  # by a person, so it must not run
    DROPPABLE = "left to a policy"  # which a person chose, so it may run


@dataclass(eq=False)
class Work:
    """A trigger, or one part of a day.

    Attributes:
        job: its name before any rename.
        label: the day, or the `order` that the trigger gave.
        key: the key of a timer.
        line: the key under `in_order`.
        gives_params: its trigger set a parameter, which the job must then have.
        may_lack_result: the upstream job may have forgotten the success that it follows.
        is_refused: the function cannot take its arguments.
        is_replaced: its run now has the input of a later trigger.
    """

    job: str
    label: date | str
    part: str
    due: datetime
    given: dict = field(default_factory=dict)
    key: str = ""
    line: str = ""
    is_for_now: bool = False
    is_refused: bool = False
    is_replaced: bool = False
    may_lack_result: bool = False
    gives_params: bool = False
    ignores_pause: bool = False
    state: State = State.OWED
    run: str = ""
    calls: list = field(default_factory=list)

    def __str__(self):
        return f"{self.job} {self.label} {self.part}".strip()

    @property
    def is_running(self):
        return bool(self.calls) and self.calls[-1].result == "running"


def first_name(job):
    return BILL if job == RENAMED else job


class Model:
    def __init__(self, release, now, report):
        self.work = {}  # by job, label and part
        self.release = release
        self.holidays = frozenset()
        self.paused = set()  # jobs, and namespaces
        self.has_rolled_back = False  # by a deploy while the namespace was paused
        self.has_workers = False
        self.has_full_worker = False
        self._report = report
        self._now = self._edit_time = now
        self._definitions = release.jobs()  # A removed job keeps its last one.
        self._schedules = {(release.hour, release.zone)}  # all that `bill` has had
        self._parts = CUSTOMERS if release.parts else ("",)
        self._jitter = timedelta(hours=release.jitter_hours)
        self._last_day = self._latest_due_day()
        self._holidays_met = set()
        self._owners = {}  # the work of each idempotency key

    def of(self, job, label=None):
        own = (work for work in self.work.values() if work.job == first_name(job))
        return [work for work in own if label in (None, work.label)]

    def owed(self):
        return [work for work in self.work.values() if work.state is State.OWED]

    # Days. Each is owed once, whatever happens to its job.

    def pass_to(self, now):
        """A time that the schedule has now passed makes its day owed, and all days before it."""
        first, due_before = self._today(), self._latest_due_day()
        self._now = now
        if self._latest_due_day() > due_before:
            self._owe_days_through(self._latest_due_day())
        self._meet_holidays(first)

    def _today(self):
        return self._now.astimezone(ZoneInfo(self.release.zone)).date()

    def _latest_due_day(self):
        today = self._today()
        is_due = _time_of(today, self.release.hour, self.release.zone) <= self._now
        return today if is_due else today - DAY

    def _owe_days_through(self, last):
        while self._last_day < last:
            self._last_day += DAY
            for part in self._parts:
                self._add(Work(BILL, self._last_day, part, self._now + self._jitter))

    def _meet_holidays(self, first):
        """Rule 2: a calendar that skips is "a policy that drops work", for the days it excludes."""
        if self.release.on_excluded == "skip":
            self._holidays_met.update(d for d in self.holidays if first <= d <= self._today())
            self._holidays_met.update(self.holidays.intersection(w.label for w in self.owed()))
        for work in self.owed():
            if work.job == BILL and work.label in self._holidays_met:
                work.state = State.DROPPABLE

    def _follow(self, day):
        """The follower owes a day once every part of it has succeeded or was dismissed."""
        states = {work.state for work in self.of(BILL, day)}
        if states <= {State.DONE, State.DECIDED} and not self.of(REPORT, day):
            self._add(Work(REPORT, day, "", self._now))

    def _add(self, work):
        self.work[work.job, work.label, work.part] = work

    # What people do

    def deployed(self, release):
        if BILL not in release.jobs():
            self.results_forgotten()
        self.release = release
        self.has_rolled_back |= TEAM in self.paused
        self._definitions |= release.jobs()
        self._schedules.add((release.hour, release.zone))
        self._edit_time = self._now
        for work in self.of(BILL):  # A day that has not begun may take its new time.
            work.due = max(
                work.due, _time_of(work.label, release.hour, release.zone) + self._jitter
            )
        self._meet_holidays(self._today())

    def results_forgotten(self):
        """Rule 2: "Work that needs a forgotten one stays listed until you decide about it." """
        for work in self.of(REPORT):
            work.may_lack_result = not work.calls

    def calendar_edited(self, holidays):
        self.holidays = holidays
        self._meet_holidays(self._today())

    def triggered(self, work, *, has_replaced):
        """Rule 2: "Setting a key again replaces a timer that is not yet due. It replaces a due one
        only under `per_key`, or if either trigger is for now."
        """
        is_per_key = self._definitions.get(work.job, {}).get("overlap") == "per_key"
        for earlier in self.of(work.job):
            if not work.key or earlier.key != work.key or earlier.state is not State.OWED:
                continue
            is_same_run = has_replaced and earlier.run == work.run
            earlier.is_replaced = is_same_run
            if is_same_run and (earlier.due > self._now or earlier.is_for_now or work.is_for_now):
                earlier.state = State.DECIDED
            elif is_per_key:
                earlier.state = State.DROPPABLE
        self._add(work)

    def repair_requested(self, team):
        """A repair changes nothing that is owed."""

    def written_off(self, works):
        for work in works:
            if work.state is not State.DONE:
                work.state = State.DECIDED

    def part_dismissed(self, work):
        self.written_off([work])
        self._follow(work.label)

    def skipped(self, job):
        """`resume --skip` drops the times that wait. The listed ones can still be repaired."""
        for work in self.of(job):
            if work.state is State.OWED:
                work.state = State.DROPPABLE

    def asked_again(self, day):
        """Rule 3: `--again` gives new keys, and leaves out "a part that was dismissed"."""
        for work in self.of(BILL, day) + self.of(REPORT, day):
            if work.state is State.DONE:
                state = State.OWED if work.job == BILL else State.DROPPABLE
                self._add(Work(work.job, day, work.part, self._now, state=state))

    def counted(self, count, rows):
        """Rule 2: beyond `finished_runs` or the bounds of the list, only a count is left."""
        named = [row for row in rows if row.kind not in COUNTS]
        lost = [
            work
            for work in self.of(count.job)
            if work.state is State.OWED and self._is_due(work)
            if self.shows(count, work) and not any(self.shows(row, work) for row in named)
        ]
        for work in lost:
            work.state = State.DROPPABLE

    # What handlers see

    def started(self, call):
        self.pass_to(call.time)
        work = self._work_of(call)
        is_held = call.job in self.paused and not (work and work.ignores_pause)
        if is_held or call.job.partition("/")[0] in self.paused:
            self._report(4, f"{call.run} has started during a pause")
        if call.part == LISTING:
            return
        if work is None:
            self._report(1, f"{call.run} is called for {call.label}, which nobody asked for")
            return
        self._check_input(work, call)
        self._check_key(work, call)
        if work.state is State.DECIDED:
            self._report(3 if work.part else 2, f"{work} was written off, but {call.run} runs it")
        if earlier := self._earlier_in_line(work):
            self._report(5, f"{work} has passed {earlier} in its key")
        work.run = call.run
        work.calls.append(call)

    def ended(self, call):
        work = self.work.get((first_name(call.job), call.label, call.part))
        if work is None or call.result != "succeeded":
            return
        work.state = State.DONE
        if work.job == BILL:
            self._follow(work.label)

    def _work_of(self, call):
        """After its hour or zone has moved, a day can start before the new schedule has it."""
        job = first_name(call.job)
        if job == BILL and len(self._schedules) > 1:
            dates = (self._now.astimezone(ZoneInfo(zone)).date() for _, zone in self._schedules)
            self._owe_days_through(min(call.label, max(dates)))
        return self.work.get((job, call.label, call.part))

    def _check_input(self, work, call):
        """Rule 1: each attempt merges what was given with the current definition."""
        keys = self._definitions.get(call.job, {})
        expected = FUNCTION_DEFAULTS | keys.get("args", {}) | keys.get("params", {}) | work.given
        for name, value in call.arguments.items():
            if name != "day" and value != expected[name]:
                self._report(1, f"{work} got {name}={value!r:.40}, not {expected[name]!r:.40}")

    def _check_key(self, work, call):
        owner = self._owners.setdefault(call.key, work)
        if owner is not work:
            self._report(1, f"the key of {owner} is now used for {work}")
        elif work.calls and work.calls[-1].key != call.key:
            self._report(3, f"{work} had the key {work.calls[-1].key}, and now has {call.key}")
        elif work.state is State.DONE and call.attempt <= work.calls[-1].attempt:
            # A later attempt follows a lost report: "Exactly-once execution" is not guaranteed.
            self._report(3, f"{work} has succeeded, but {call.run} runs it again")

    # Waiting

    def unexplained(self, rows):
        """Returns the work that is owed and due, but neither runs, is listed, nor may wait."""
        named = [row for row in rows if row.kind not in COUNTS]
        unlisted = [work for work in self.due() if not any(self.shows(row, work) for row in named)]
        return [work for work in unlisted if not self._may_wait(work)]

    def due(self):
        return [work for work in self.owed() if self._is_due(work)]

    def _is_due(self, work):
        return (work.due <= self._now or bool(work.calls)) and not work.is_running

    def check_held(self, rows):
        """Rule 1: a run is held only "while its job's definition cannot take that input", or
        "if a definition that you have rolled back has listed its parts".
        """
        for row in (row for row in rows if row.kind == "held"):
            if self.has_rolled_back and row.reason == ROLLED_BACK_LIST:
                continue
            for work in (each for each in self.of(row.job) if not each.is_replaced):
                if self.shows(row, work) and not (work.gives_params and not self.release.currency):
                    self._report(1, f"{work} is held, although its job can take its input")

    def shows(self, row, work):
        if first_name(row.job) != work.job or (row.parts and work.part not in row.parts):
            return False
        if row.run and work.run:
            return row.run == work.run
        if row.kind == "dropped":
            return bool(work.calls) or work.is_refused
        if not isinstance(work.label, date):
            return not row.run  # a count of triggered runs
        times = (_time_of(work.label, hour, zone) for hour, zone in self._schedules)
        return row.from_time is not None and any(row.from_time <= t <= row.to_time for t in times)

    def _may_wait(self, work):
        if work.calls and work.calls[-1].result == "failed":
            return False  # It is listed at once, unless a repair has it, and then it stays listed.
        return (
            not self.has_workers
            or self._is_stopped(work)
            or self._is_moved(work)
            or self._waits_its_turn(work)
            or self._waits_for_a_slot(work)
            or self._waits_for_other_worker(work)
            or (work.is_refused and self._now < self._edit_time + ROLLING_DEPLOY)
        )

    def _is_stopped(self, work):
        """Rule 4. The days of a removed job are listed when it returns."""
        if work.job in self.paused or (TEAM in self.paused and work.job.startswith(TEAM)):
            return True
        return isinstance(work.label, date) and work.job in self.release.absent

    def _is_moved(self, work):
        """Its calendar has allowed no time since."""
        if work.job != BILL or self.release.on_excluded != "next":
            return False
        days = range((self._today() - work.label).days + 1)
        return all(work.label + number * DAY in self.holidays for number in days)

    def _waits_its_turn(self, work):
        """Rule 5: "an order, a limit or the job's overlap policy"."""
        if work.line:
            return self._earlier_in_line(work) is not None
        if self._definitions.get(work.job, {"overlap": "allow"}).get("overlap") == "allow":
            return False
        others = (other for other in self.of(work.job) if other.label != work.label)
        return any(other.is_running or self._waits_for_other_worker(other) for other in others)

    def _earlier_in_line(self, work):
        line = [other for other in self.of(work.job) if work.line and other.line == work.line]
        before = line[: line.index(work)] if line else []
        return next((other for other in before if other.state is State.OWED), None)

    def _waits_for_a_slot(self, work):
        """Only the small worker can export."""
        return self.has_full_worker and work.job == EXPORT

    def _waits_for_other_worker(self, work):
        """Rule 5: a retry can wait for a busy worker, if the free one keeps failing its handler."""
        if work.state is not State.OWED or not self.has_full_worker:
            return False
        if work.is_refused:
            return True  # Its attempts fail without a call.
        if not work.calls or work.calls[-1].result != "interrupted":
            return False
        calls = [call for other in self.of(work.job) for call in other.calls]
        return sum(call.host == "large" and call.result != "succeeded" for call in calls) >= 2


def _time_of(day, hour, zone):
    return datetime.combine(day, time(hour), ZoneInfo(zone))
