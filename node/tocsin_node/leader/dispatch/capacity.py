"""Predicts which grants the limits will admit, counting grants that are proposed but not applied.

The state machine enforces the limits. A wrong prediction only costs a rejected grant.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush

from tocsin_node.core.model import JobSpec, Overlap, Run, Scope, ScopeKind
from tocsin_node.core.rules import lease as rules
from tocsin_node.core.rules import limits
from tocsin_node.leader.dispatch.ready import QUEUE, UNLIMITED, Ticket
from tocsin_node.replica import Replica

JOB, _KEY, _ALLOW = ScopeKind.JOB, ScopeKind.KEY, Overlap.ALLOW


class Capacity:
    """The room left in queues, namespaces, jobs and concurrency keys during one term."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._reserved: dict[Scope, int] = {}  # grants in flight, except those in `_exclusive`
        self._exclusive: set[str] = set()  # jobs with a grant in flight that forbids overlap
        self._refills: list[tuple[int, Scope]] = []  # heap of when empty buckets admit a run again
        self._refill_times: dict[Scope, int] = {}

    def has_limits(self, scope: Scope) -> bool:
        return scope in self._replica.state.gates

    def room(self, scope: Scope) -> int:
        """How many more runs a queue or namespace may start now."""
        state = self._replica.state
        gate = state.gates.get(scope)
        if gate is None:
            return UNLIMITED
        if gate.paused:
            return 0
        room = gate.max_held - state.held_in(scope) if gate.max_held else UNLIMITED
        if gate.rate_runs:
            now_ms = self._replica.clock.now_ms()
            permits = limits.level(gate, now_ms) // gate.rate_interval_ms
            room = min(room, permits)
            if not permits:
                self._expect_refill(scope, limits.permit_time_ms(gate, now_ms))
        room -= self._reserved.get(scope, 0)
        return room if room > 0 else 0

    def _expect_refill(self, scope: Scope, at_ms: int) -> None:
        if self._refill_times.get(scope) != at_ms:
            self._refill_times[scope] = at_ms
            heappush(self._refills, (at_ms, scope))

    def next_refill_ms(self) -> int | None:
        return self._refills[0][0] if self._refills else None

    def refilled(self, now_ms: int) -> Iterator[Scope]:
        """Yields the scopes that `room` found at their rate limit and that have a permit now."""
        while self._refills and self._refills[0][0] <= now_ms:
            _, scope = heappop(self._refills)
            self._refill_times.pop(scope, None)
            yield scope

    def blocker(self, ticket: Ticket, run: Run) -> Scope | None:
        """The job, concurrency key or missing queue grant that blocks a run now, if any."""
        state, job, spec = self._replica.state, ticket.job, ticket.spec
        if state.access.withholds(spec.queue, job):
            return QUEUE, f"{ticket.namespace}/{spec.queue}"
        if job in self._exclusive or job in state.tombstones or rules.excluded_by(state, run):
            return JOB, job
        if spec.overlap is _ALLOW:
            if self.room_for(run, (JOB, job)) <= 0:
                return JOB, job
        elif self._reserved and (JOB, job) in self._reserved:
            return JOB, job
        if spec.concurrency_key:
            key = key_scope(ticket.namespace, spec)
            if self.room_for(run, key) <= 0:
                return key
        return None

    def room_for(self, run: Run, scope: Scope) -> int:
        """How many more runs the concurrency limit of a run's job or key admits."""
        state = self._replica.state
        most = limits.most_held(state, run, scope)
        return most - state.held_in(scope) - self._reserved.get(scope, 0) if most else UNLIMITED

    def is_granting(self, job: str) -> bool:
        return job in self._exclusive or (JOB, job) in self._reserved

    def reserve_run(self, ticket: Ticket, reserved: dict[Scope, int]) -> None:
        """Counts a grant against its job and concurrency key."""
        spec = ticket.spec
        if spec.overlap is _ALLOW:
            self.reserve((JOB, ticket.job), 1, reserved)
        else:
            self._exclusive.add(ticket.job)
        if spec.concurrency_key:
            self.reserve(key_scope(ticket.namespace, spec), 1, reserved)

    def reserve(self, scope: Scope, count: int, reserved: dict[Scope, int]) -> None:
        """Counts grants against a scope, and records them in `reserved` for `release`."""
        self._reserved[scope] = self._reserved.get(scope, 0) + count
        reserved[scope] = reserved.get(scope, 0) + count

    def release(self, tickets: Iterable[Ticket], reserved: dict[Scope, int]) -> None:
        self._exclusive.difference_update([ticket.job for ticket in tickets])
        for scope, count in reserved.items():
            if left := self._reserved.pop(scope) - count:
                self._reserved[scope] = left


def key_scope(namespace: str, spec: JobSpec) -> Scope:
    return _KEY, f"{namespace}/{spec.concurrency_key}"
