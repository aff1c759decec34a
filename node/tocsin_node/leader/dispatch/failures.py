"""Remembers which workers have failed which runs, so that a retry goes elsewhere.

A failure alone does not show whether the machine, the worker, the job or the input is at fault.
Weak evidence therefore only chooses among the workers that have a free slot:

    It, or its machine, failed this run    The run prefers another machine, then another process.
    It failed `STREAK_MIN` runs in a row   All runs of that handler prefer another worker.

A broken worker fails at once, so it is always free, and would use up a run's attempts while the
healthy ones are busy. A retry therefore waits for a busy worker in two cases (`Doubt`):

    It is failing              Others have completed `STREAK_MIN` of those runs, and a first attempt
                               of their own from the same period. No retry goes to it.
    It failed twice in a row   That proves nothing, but busy workers cannot supply the proof, and a
                               last attempt cannot be taken back. So only a last attempt waits.

Workers are only ever compared, so nothing waits if there is one, or if all fail alike. The records
last for one term, and are empty while no attempt fails.
"""

import enum
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from tocsin_node.core.model import Attempt, AttemptOutcome, JobSpec, Overlap, Run
from tocsin_node.core.rules.kernel.lease import DRAINING, EVICTED
from tocsin_node.leader.dispatch.returns import CONNECT_MS

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.ready import Ticket
    from tocsin_node.leader.dispatch.sessions import Session

STREAK_MIN = 5  # runs
DOUBTED_MIN = 2  # attempts; the default policy has that many before its last
# This long after a worker's last failure, it gets first attempts again, as it may have recovered.
PROBE_AFTER_MS = 60_000
FAILURES_KEPT = 8  # a run avoids the workers of this many of its latest failures
DEPARTED_MS = 600_000  # the streaks of workers that have left are dropped at this interval

_Route = tuple[str, str]  # a queue and a handler


class RetryKind(NamedTuple):
    """All that decides for which workers a retry waits. Retries of one kind wait alike."""

    queue: str
    handler: str
    is_last: bool
    may_hold_up_others: bool  # through its job's overlap policy


def retry_kind(run: Run) -> RetryKind | None:
    """None unless a waiting run is to be retried after a failure."""
    if not run.attempt_count or not any(map(_is_failure, run.attempts)):
        return None
    spec = run.template
    is_last = run.attempt_count + 1 >= run.max_attempts
    return RetryKind(spec.queue, spec.handler, is_last, spec.overlap is not Overlap.ALLOW)


class Doubt(enum.IntEnum):
    """Why a retry would rather wait than go to a worker. It waits for one with a lower value."""

    NONE = 0
    UNPROVEN = 1
    FAILING = 2


@dataclass(slots=True, eq=False)
class _Streak:
    """The runs of one queue and handler that a worker process has failed since its last success."""

    worker_id: str
    first_token: int
    last_token: int = 0
    failed_ms: int = 0  # when it last failed, in cluster time
    attempt_count: int = 0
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
    """The streaks of one queue and handler, by instance id.

    A run's history names no process, so the failures of earlier terms are kept by worker id.
    """

    every: dict[str, _Streak] = field(default_factory=dict)
    long: dict[str, _Streak] = field(default_factory=dict)  # those that have reached `STREAK_MIN`
    success_index: int = 0  # the log index at which a first attempt last succeeded


class _Failure(NamedTuple):
    worker_id: str
    instance_id: str = ""  # unknown for an attempt of an earlier term
    machine: str = ""  # likewise
    streak: _Streak | None = None


class Suspicion(NamedTuple):
    """How unsuitable a worker is for a run. The lowest is the best."""

    doubt: Doubt
    has_streak: bool
    machine_has_failed_run: bool
    has_failed_run: bool
    name_has_failed_run: bool  # any process with its worker id, such as the one that it replaced


class Failures:
    """The failures that this leader knows of.

    Attributes:
        suspects: the worker ids that have any record. It is empty while no attempt fails.
    """

    def __init__(self) -> None:
        self.suspects = Counter[str]()
        self._machines = Counter[str]()  # those on which an unfinished run has failed
        self._by_run: dict[str, list[_Failure]] = {}
        self._streaks: dict[_Route, _Streaks] = {}
        self._pruned_ms = 0
        self._workers_due_ms = 0  # when the previous leader's workers have had time to connect

    def inherit(self, run: Run, now_ms: int) -> None:
        """Records the failures that a run had under earlier leaders."""
        if run.name in self._by_run or run.template.is_each_host:
            return
        self._workers_due_ms = self._workers_due_ms or now_ms + CONNECT_MS
        self._pruned_ms = now_ms
        for attempt in filter(_is_failure, run.attempts):
            self._add(run.name, _Failure(attempt.worker_id))
            if attempt.outcome is AttemptOutcome.FAILED:
                self._count_attempt(run, attempt, attempt.worker_id, now_ms)

    def awaits_workers(self, now_ms: int) -> bool:
        """Whether the term is so new that the workers for which retries waited may be missing."""
        return now_ms < self._workers_due_ms

    def note(self, run: Run, instance_id: str, machine: str, now_ms: int) -> bool:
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
        self._add(run.name, _Failure(attempt.worker_id, instance_id, machine, streak))
        return streak is not None and streak.is_failing

    def forget(self, names: Iterable[str]) -> None:
        """Call this with the runs that have ended."""
        for name in names:
            for failure in self._by_run.pop(name, ()):
                self._drop(failure)

    def prune(self, connected: Iterable[Session], now_ms: int) -> None:
        """Now and then, drops the streaks of the workers that are not connected."""
        if now_ms < self._pruned_ms + DEPARTED_MS:
            return
        self._pruned_ms = now_ms
        kept = {key for each in connected for key in (each.instance_id, each.worker_id)}
        for route, streaks in list(self._streaks.items()):
            for key in [each for each in streaks.every if each not in kept]:
                self._end_streak(route, key)

    def is_suspect(self, session: Session) -> bool:
        """Whether a worker or its machine has any record. Other workers may take every run."""
        return session.worker_id in self.suspects or session.machine_name in self._machines

    def suspicion(self, session: Session, ticket: Ticket, now_ms: int) -> Suspicion:
        failures = self._by_run.get(ticket.run, ())
        machine = session.machine_name
        return Suspicion(
            doubt=self._doubt(session, ticket),
            has_streak=self.has_streak(session, ticket.spec, now_ms, may_probe=not failures),
            machine_has_failed_run=bool(machine) and machine in [each.machine for each in failures],
            has_failed_run=session.instance_id in [each.instance_id for each in failures],
            name_has_failed_run=session.worker_id in [each.worker_id for each in failures],
        )

    def has_streak(self, session: Session, spec: JobSpec, now_ms: int, *, may_probe: bool) -> bool:
        """Whether a worker has failed `STREAK_MIN` runs in a row.

        Args:
            may_probe: overlook a streak whose last failure was `PROBE_AFTER_MS` ago.
        """
        streaks = self._streaks.get((spec.queue, spec.handler))
        if streaks is None or session.instance_id not in streaks.long:
            return False
        is_old = now_ms >= streaks.long[session.instance_id].failed_ms + PROBE_AFTER_MS
        return not (may_probe and is_old)

    def failed_ms(self, session: Session, spec: JobSpec) -> int:
        """When a doubted worker last failed the handler, in cluster time."""
        return max(streak.failed_ms for streak in self._streaks_of(session, spec))

    def _doubt(self, session: Session, ticket: Ticket) -> Doubt:
        if ticket.retry is None:
            return Doubt.NONE
        streaks = self._streaks_of(session, ticket.spec)
        if any(streak.is_failing for streak in streaks):
            return Doubt.FAILING
        attempt_count = sum(streak.attempt_count for streak in streaks)
        if ticket.retry.is_last and attempt_count >= DOUBTED_MIN:
            return Doubt.UNPROVEN
        return Doubt.NONE

    def _streaks_of(self, session: Session, spec: JobSpec) -> list[_Streak]:
        """A worker's streak in this term, and the one that it had before."""
        streaks = self._streaks.get((spec.queue, spec.handler))
        if streaks is None:
            return []
        keys = session.instance_id, session.worker_id
        return [streaks.every[key] for key in keys if key in streaks.every]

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
        for key in instance_id, attempt.worker_id:
            if key in streaks.every:
                self._end_streak(route, key)
        failures = self._by_run.get(run.name, ())
        for own in {each.streak for each in failures if each.streak is not None}:
            own.completed_count += 1
        if len(run.attempts) == 1:
            streaks.success_index = attempt.end_index
            for streak in streaks.long.values():
                if attempt.token <= streak.last_token:
                    streak.has_counterexample = True

    def _extend(self, run: Run, attempt: Attempt, instance_id: str, now_ms: int) -> _Streak:
        streak = self._count_attempt(run, attempt, instance_id, now_ms)
        streaks = self._streaks[_route_of(run)]
        if streaks.success_index > streak.first_token:
            streak.has_counterexample = True
        if all(each.streak is not streak for each in self._by_run.get(run.name, ())):
            streak.run_count += 1
        if streak.run_count >= STREAK_MIN:
            streaks.long[instance_id] = streak
        return streak

    def _count_attempt(self, run: Run, attempt: Attempt, key: str, now_ms: int) -> _Streak:
        streaks = self._streaks.setdefault(_route_of(run), _Streaks())
        if key not in streaks.every:
            streaks.every[key] = _Streak(attempt.worker_id, attempt.token)
            self.suspects[attempt.worker_id] += 1
        streak = streaks.every[key]
        streak.last_token = max(streak.last_token, attempt.token)
        streak.failed_ms = now_ms
        streak.attempt_count += 1
        return streak

    def _end_streak(self, route: _Route, instance_id: str) -> None:
        streaks = self._streaks[route]
        _uncount(self.suspects, streaks.every.pop(instance_id).worker_id)
        streaks.long.pop(instance_id, None)
        if not streaks.every:
            del self._streaks[route]

    def _add(self, run: str, failure: _Failure) -> None:
        failures = self._by_run.setdefault(run, [])
        failures.append(failure)
        self.suspects[failure.worker_id] += 1
        if failure.machine:
            self._machines[failure.machine] += 1
        if len(failures) > FAILURES_KEPT:
            self._drop(failures.pop(0))

    def _drop(self, failure: _Failure) -> None:
        _uncount(self.suspects, failure.worker_id)
        if failure.machine:
            _uncount(self._machines, failure.machine)


def _uncount(counts: Counter[str], name: str) -> None:
    counts[name] -= 1
    if not counts[name]:
        del counts[name]


def _route_of(run: Run) -> _Route:
    return run.template.queue, run.template.handler


def _is_failure(attempt: Attempt) -> bool:
    if attempt.outcome is AttemptOutcome.FAILED:
        return attempt.error_kind not in (DRAINING, EVICTED)
    return attempt.outcome is AttemptOutcome.LEASE_EXPIRED
