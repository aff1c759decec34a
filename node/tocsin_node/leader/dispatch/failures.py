"""Remembers which workers have failed which runs, so that a retry goes elsewhere.

A failure alone does not show whether the worker, the job or the input is at fault. So there are
three degrees of suspicion:

    It failed this run    The run prefers another worker that has a free slot.
    It has a streak       It has failed `STREAK_MIN` runs of a handler in a row. Their retries wait
                          for a worker without a streak, and first attempts prefer one.
    It is failing         Others have also completed that many of those runs, and a first attempt of
                          their own from the same period. It is named, and used last for all runs.

Workers are only ever compared, so nothing waits if there is one, or if all fail alike. The records
last for one term, and are empty while no attempt fails.
"""

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from tocsin_node.core.model import Attempt, AttemptOutcome, JobSpec, Run
from tocsin_node.core.rules.kernel.lease import DRAINING, EVICTED

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.sessions import Session

STREAK_MIN = 5
# This long after a worker's last failure, it gets first attempts again, as it may have recovered.
PROBE_AFTER_MS = 60_000
FAILURES_KEPT = 8  # a run avoids the workers of this many of its latest failures
DEPARTED_MS = 600_000  # the streaks of workers that have left are dropped at this interval

_Route = tuple[str, str]  # a queue and a handler


@dataclass(slots=True, eq=False)
class _Streak:
    """The runs of one queue and handler that a worker process has failed since its last success."""

    worker_id: str
    first_token: int
    last_token: int = 0
    failed_ms: int = 0  # when it last failed, in cluster time
    run_count: int = 0
    completed_count: int = 0  # how many of those runs another worker has completed
    # Another worker succeeded in a first attempt that overlapped the streak. That rules out an
    # outage of all workers, and a job that only ever succeeds when it is retried.
    has_counterexample: bool = False

    @property
    def is_failing(self) -> bool:
        return self.has_counterexample and self.completed_count >= STREAK_MIN


@dataclass(slots=True)
class _Streaks:
    """The streaks of one queue and handler, by instance id."""

    every: dict[str, _Streak] = field(default_factory=dict)
    long: dict[str, _Streak] = field(default_factory=dict)  # those that have reached `STREAK_MIN`
    success_index: int = 0  # the log index at which a first attempt last succeeded


class _Failure(NamedTuple):
    worker_id: str
    instance_id: str = ""  # unknown for an attempt of an earlier term
    streak: _Streak | None = None


class Suspicion(NamedTuple):
    """How unsuitable a worker is for a run. The lowest is the best."""

    has_streak: bool
    has_failed_run: bool
    name_has_failed_run: bool  # any process with its worker id, such as the one that it replaced


class Failures:
    """The failures that this leader knows of.

    Attributes:
        suspects: the worker ids that have any record. Other workers may take every run.
    """

    def __init__(self) -> None:
        self.suspects = Counter[str]()
        self._by_run: dict[str, list[_Failure]] = {}
        self._streaks: dict[_Route, _Streaks] = {}
        self._pruned_ms = 0

    def inherit(self, run: Run) -> None:
        """Records the failures that a run had under earlier leaders."""
        if run.name not in self._by_run:
            for attempt in filter(_is_failure, run.attempts):
                self._add(run.name, _Failure(attempt.worker_id))

    def note(self, run: Run, instance_id: str, now_ms: int) -> bool:
        """Records how a run's lease has ended. Returns whether a failing worker failed again."""
        attempt = run.attempts[-1] if run.attempts else None
        if attempt is None or attempt.token != run.last_token or run.template.is_each_host:
            return False
        if attempt.outcome is AttemptOutcome.SUCCEEDED:
            self._succeeded(run, attempt, instance_id)
        if not _is_failure(attempt):
            return False
        # A worker that freezes once loses all its leases, which says nothing about its handlers.
        is_reported = attempt.outcome is AttemptOutcome.FAILED
        streak = self._extend(run, attempt, instance_id, now_ms) if is_reported else None
        self._add(run.name, _Failure(attempt.worker_id, instance_id, streak))
        return streak is not None and streak.is_failing

    def forget(self, names: Iterable[str]) -> None:
        """Call this with the runs that have ended."""
        for name in names:
            for failure in self._by_run.pop(name, ()):
                self._clear(failure.worker_id)

    def prune(self, connected: Container[str], now_ms: int) -> None:
        """Now and then, drops the streaks of the processes that are not connected."""
        if now_ms < self._pruned_ms + DEPARTED_MS:
            return
        self._pruned_ms = now_ms
        for route, streaks in list(self._streaks.items()):
            for instance_id in [each for each in streaks.every if each not in connected]:
                self._end_streak(route, instance_id)

    def is_retry(self, run: str) -> bool:
        return run in self._by_run

    def suspicion(self, session: Session, run: str, spec: JobSpec, now_ms: int) -> Suspicion:
        streaks, failures = self._streaks.get((spec.queue, spec.handler)), self._by_run.get(run, ())
        streak = streaks.long.get(session.instance_id) if streaks else None
        is_probe = streak is not None and now_ms >= streak.failed_ms + PROBE_AFTER_MS
        return Suspicion(
            has_streak=streak is not None and (bool(failures) or not is_probe),
            has_failed_run=any(each.instance_id == session.instance_id for each in failures),
            name_has_failed_run=any(each.worker_id == session.worker_id for each in failures),
        )

    def failing_handlers(self, session: Session) -> tuple[str, ...]:
        """The handlers whose runs a worker keeps failing, although other workers complete them."""
        if session.worker_id not in self.suspects:
            return ()
        found = set()
        for (_, handler), streaks in self._streaks.items():
            streak = streaks.long.get(session.instance_id)
            if streak is not None and streak.is_failing:
                found.add(handler)
        return tuple(sorted(found))

    def _succeeded(self, run: Run, attempt: Attempt, instance_id: str) -> None:
        route = _route_of(run)
        if (streaks := self._streaks.get(route)) is None:
            return
        if instance_id in streaks.long:
            # One worker's recovery may be the end of an outage, so the others get a new chance.
            for other, streak in list(streaks.long.items()):
                if not streak.is_failing:
                    self._end_streak(route, other)
        if instance_id in streaks.every:
            self._end_streak(route, instance_id)
        failures = self._by_run.get(run.name, ())
        for own in {each.streak for each in failures if each.streak is not None}:
            own.completed_count += 1
        if len(run.attempts) == 1:
            streaks.success_index = attempt.end_index
            for streak in streaks.long.values():
                if attempt.token <= streak.last_token:
                    streak.has_counterexample = True

    def _extend(self, run: Run, attempt: Attempt, instance_id: str, now_ms: int) -> _Streak:
        streaks = self._streaks.setdefault(_route_of(run), _Streaks())
        if instance_id not in streaks.every:
            streaks.every[instance_id] = _Streak(attempt.worker_id, attempt.token)
            self.suspects[attempt.worker_id] += 1
        streak = streaks.every[instance_id]
        streak.last_token = max(streak.last_token, attempt.token)
        streak.failed_ms = now_ms
        if streaks.success_index > streak.first_token:
            streak.has_counterexample = True
        if all(each.streak is not streak for each in self._by_run.get(run.name, ())):
            streak.run_count += 1
        if streak.run_count >= STREAK_MIN:
            streaks.long[instance_id] = streak
        return streak

    def _end_streak(self, route: _Route, instance_id: str) -> None:
        streaks = self._streaks[route]
        self._clear(streaks.every.pop(instance_id).worker_id)
        streaks.long.pop(instance_id, None)
        if not streaks.every:
            del self._streaks[route]

    def _add(self, run: str, failure: _Failure) -> None:
        failures = self._by_run.setdefault(run, [])
        failures.append(failure)
        self.suspects[failure.worker_id] += 1
        if len(failures) > FAILURES_KEPT:
            self._clear(failures.pop(0).worker_id)

    def _clear(self, worker_id: str) -> None:
        self.suspects[worker_id] -= 1
        if not self.suspects[worker_id]:
            del self.suspects[worker_id]


def _route_of(run: Run) -> _Route:
    return run.template.queue, run.template.handler


def _is_failure(attempt: Attempt) -> bool:
    if attempt.outcome is AttemptOutcome.FAILED:
        return attempt.error_kind not in (DRAINING, EVICTED)
    return attempt.outcome is AttemptOutcome.LEASE_EXPIRED
