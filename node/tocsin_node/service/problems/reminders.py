"""The leader loop that reports the urgent problems of each subscription to `problems`.

core/rules/events/reminders.py turns the reports into one reminder a day. Only reports that change
the state are proposed, so a lasting problem costs a subscription one log entry a day.
"""

from bisect import insort
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain

from tocsin_node.core.command import ReportProblems
from tocsin_node.core.model import Job
from tocsin_node.core.rules.events import notifications, reminders, selection
from tocsin_node.core.rules.pauses import silence
from tocsin_node.core.store.state import State
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._pages import SortedNames
from tocsin_node.service._problem import Problem
from tocsin_node.service.job_scope import batches
from tocsin_node.service.problems.scan import ProblemScan

LOOK_MS = 600_000
SETTLE_MS = 60_000  # A new leader waits this long, so that it knows which workers are missing.
JOBS_MAX = 10  # a reminder names this many jobs, and counts the others
REPORTS_AT_ONCE = 20


@dataclass
class _Watched:
    """The jobs with urgent problems that one subscription watches."""

    subscription: Job
    first: list[str] = field(default_factory=list)  # sorted
    count: int = 0

    def add(self, job: str) -> None:
        self.count += 1
        insort(self.first, job)
        del self.first[JOBS_MAX:]


class Reminders(LeaderLoop):
    def __init__(
        self, replica: Replica, dispatcher: Dispatcher, names: Callable[[], SortedNames]
    ) -> None:
        super().__init__("reminders")
        self._replica = replica
        self._dispatcher = dispatcher
        self._names = names
        self._look_ms = 0  # when the next scan is due
        self._scanned_ms = 0
        self._scanned_index = 0

    @property
    def next_ms(self) -> int | None:
        """When this loop may next have work. A virtual clock uses this to skip idle time."""
        state = self._replica.state
        if not any(_subscribers(state)):
            return None
        if state.index != self._scanned_index:
            return self._look_ms
        reminder_ms = _next_reminder_ms(state, self._scanned_ms)
        return None if reminder_ms is None else max(reminder_ms, self._look_ms)

    def _on_start(self) -> None:
        self._look_ms = self._replica.clock.now_ms() + SETTLE_MS
        self._scanned_index = 0

    async def _pass(self) -> None:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        if now_ms < self._look_ms:
            await self._wake.wait(min(self._look_ms - now_ms, LOOK_MS))
            return
        self._look_ms = now_ms + SETTLE_MS  # in case the scan must wait, or fails
        if self._dispatcher.sessions.returns.awaits_fleet():
            return
        index = state.index
        self._scanned_index = 0  # A virtual clock must not skip ahead during the scan.
        await self._report(state, now_ms)
        self._scanned_ms, self._scanned_index = now_ms, index
        self._look_ms = now_ms + LOOK_MS
        if (reminder_ms := _next_reminder_ms(state, now_ms)) is not None:
            self._look_ms = min(self._look_ms, max(reminder_ms, now_ms + SETTLE_MS))

    async def _report(self, state: State, now_ms: int) -> None:
        time_slice = TimeSlice(self._replica.clock)
        reports = []
        for report in self._reports(state, now_ms):
            if report is not None and reminders.would_apply(state, report, now_ms):
                reports.append(report)
            await time_slice.pause_if_expired()
        async for part in time_slice.parts(reports, REPORTS_AT_ONCE):
            await self._replica.execute_many(part, reserved=True)

    def _reports(self, state: State, now_ms: int) -> Iterator[ReportProblems | None]:
        """Yields None between steps, so that the caller can pause. The state may change then."""
        watched: dict[str, _Watched] = {}
        for subscription in _subscribers(state):
            if subscription is not None:
                watched[subscription.name] = _Watched(subscription)
            yield None
        kinds: dict[str, set[str]] = {}
        for problem in self._urgent(state, now_ms) if watched else ():
            if problem is not None:
                kinds.setdefault(problem.job.name, set()).add(problem.kind)
            yield None
        for job in kinds:
            for name in selection.watchers(state, job):
                if name in watched and name != job:
                    watched[name].add(job)
            yield None
        for name, each in watched.items():
            if _is_ours(state, name) and (each.count or not _is_silenced(state, name, now_ms)):
                text = _text(each, kinds)
                yield ReportProblems(name, each.subscription.uid, (*each.first,), each.count, text)
        for name, day in list(state.reminder_days.items()):
            is_obsolete = _is_ours(state, name) and reminders.subscriber(state, name) is None
            yield ReportProblems(name, day.uid) if is_obsolete else None

    def _urgent(self, state: State, now_ms: int) -> Iterator[Problem | None]:
        scan = ProblemScan(state, now_ms, self._dispatcher.serving)
        return chain(scan.undone(), scan.steps(batches(self._names())))


def _subscribers(state: State) -> Iterator[Job | None]:
    """Yields each subscription that gets reminders, possibly twice, and None for the others."""
    for names in list(state.subscriptions.values()):
        for name in list(names):
            yield reminders.subscriber(state, name)


def _is_ours(state: State, name: str) -> bool:
    """Whether this shard may write for a subscription now."""
    if name not in state.jobs:
        return True  # It is, or was, a copy of a subscription to all namespaces.
    return notifications.is_here(state, name) and not state.moves.halts(name)


def _is_silenced(state: State, name: str, now_ms: int) -> bool:
    """Whether a silent pause may be hiding the problem that began a subscription's day.

    The day then continues. Otherwise a silent pause in every night would prevent all reminders.
    """
    day = state.reminder_days.get(name)
    job = None if day is None else state.job(day.first_job)
    return job is not None and silence.excuses_delay(state, job, now_ms)


def _next_reminder_ms(state: State, now_ms: int) -> int | None:
    times = map(reminders.due_ms, state.reminder_days.values())
    return min((time_ms for time_ms in times if time_ms > now_ms), default=None)


def _text(watched: _Watched, kinds: dict[str, set[str]]) -> str:
    """It has no causes, because a cause can name what the subscription's team may not see."""
    lines = [f"{job}: {', '.join(sorted(kinds[job]))}" for job in watched.first]
    if more := watched.count - len(watched.first):
        lines.append(f"and {more:,} more")
    return "\n".join(lines)
