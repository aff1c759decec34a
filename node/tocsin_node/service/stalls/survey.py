"""Groups the stalls of many jobs by cause, without scanning the jobs that cannot have any."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import nsmallest
from itertools import islice

from tocsin.v1 import job_pb2
from tocsin_node.core.model import CHILD_MARK, ScopeKind, namespace_of
from tocsin_node.core.rules import limits
from tocsin_node.core.store.state import State
from tocsin_node.leader.paused_restore import PAUSE_NOTE
from tocsin_node.service._convert import put_time
from tocsin_node.service._pages import SortedNames
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.stalls import kinds
from tocsin_node.service.stalls.diagnosis import Diagnosis, Serving
from tocsin_node.service.stalls.kinds import EXAMPLES, Stall

GROUPS_SHOWN = 100
GROUPS_MAX = 5_000  # most distinct causes; jobs with any other cause are only counted
COPY_MAX = 20_000  # most index entries that may be copied without yielding to the event loop
NAMES_PER_STEP = 200
SHARDS = 256

Group = job_pb2.ListStallsResponse.Group


def order(group: Group) -> tuple[int, int, str]:
    """Sorts the largest group first."""
    return -group.job_count, -group.stall.run_count, group.stall.message


class _Seen:
    """A set of names, stored as many small sets.

    Growing or freeing one large set would block the event loop for too long.
    """

    def __init__(self) -> None:
        self._shards = [set[str]() for _ in range(SHARDS)]

    def add(self, name: str) -> bool:
        """Returns whether the name is new."""
        # Choose the set by the high bits of the hash, because each set uses the low bits
        # internally.
        shard = self._shards[(hash(name) >> 32) % SHARDS]
        is_new = name not in shard
        shard.add(name)
        return is_new

    def free(self) -> Iterator[None]:
        for shard in self._shards:
            shard.clear()
            yield


def _waiting_or_paused(state: State, names: SortedNames) -> Iterator[str | None]:
    few = min(state.waiting, state.run_indexes, key=len)
    if len(few) + len(state.pauses) <= COPY_MAX:
        yield from list(state.pauses)
        for own in list(few.values()):
            yield own.name.removesuffix(CHILD_MARK) if own.pending or own.active else None
        return
    batch = names.after("", most=NAMES_PER_STEP)
    while batch:
        for name in batch:
            runs = state.run_indexes.get(name)
            if name in state.pauses or (runs is not None and (runs.pending or runs.active)):
                yield name
        yield None
        batch = names.after(batch[-1], most=NAMES_PER_STEP)


def suspects(state: State, names: SortedNames) -> Iterator[str | None]:
    """Yields the jobs that have waiting runs, a pause, or an upstream job that may be broken.

    A job may be repeated. None lets the caller yield to the event loop.
    """
    yield from _waiting_or_paused(state, names)
    for upstream in list(state.needed_by):
        yield from list(state.needed_by.get(upstream, ())) if not state.job(upstream) else [None]
    seen = _Seen()
    for upstream in list(state.dependants):
        job = state.job(upstream)
        stack = [upstream] if job is None or job.template.needs or upstream in state.failed else []
        while stack:
            for name in list(state.dependants.get(stack.pop(), ())):
                if seen.add(name):
                    stack.append(name)
                    yield name
        yield None
    yield from seen.free()


class StallScan:
    """The stalls of one namespace, or of all. The monitor role gets counts without names."""

    def __init__(
        self, state: State, now_ms: int, serving: Serving, caller: Caller, namespace: str
    ) -> None:
        self._state, self._caller, self._namespace = state, caller, namespace
        self._counts: Callable[[str], bool] = (
            (lambda name: True) if caller.sees_totals else caller.sees
        )
        self._diagnosis = Diagnosis(state, now_ms, serving, self._counts)
        self._groups: dict[tuple[str, str], Group] = {}
        self._response = job_pb2.ListStallsResponse()
        put_time(self._response.scan_time, now_ms)

    def scan(self, names: SortedNames) -> Iterator[None]:
        """Yields after each step; the state may change meanwhile. `names` has every job."""
        yield from self._add_pauses()
        done = _Seen()
        for name in suspects(self._state, names):
            if name is not None and self._covers(name) and done.add(name):
                job = self._state.job(name)
                stalls = self._diagnosis.of(job) if job is not None else []
                self._response.job_count += bool(stalls)
                for stall in stalls:
                    self._add(name, stall)
            yield
        yield from done.free()
        yield from self._add_largest_groups()

    def response(self) -> job_pb2.ListStallsResponse:
        return self._response

    def _add_largest_groups(self) -> Iterator[None]:
        largest, groups = list[Group](), iter(self._groups.values())
        while part := list(islice(groups, 2 * GROUPS_SHOWN)):
            largest = nsmallest(GROUPS_SHOWN, largest + part, key=order)
            yield
        self._response.groups.extend(largest)

    def _covers(self, name: str) -> bool:
        return self._namespace in ("", namespace_of(name)) and self._counts(name)

    def _add_pauses(self) -> Iterator[None]:
        """Adds a group for each paused queue or namespace, even if no run waits for it."""
        access = self._state.access
        queues = self._caller.visible_queues(access)
        if self._namespace and access.enabled:
            queues = frozenset(access.policy(self._namespace).queues)
        for gate in list(self._state.gates.values()):
            if gate.kind is ScopeKind.QUEUE:
                kind, shown = kinds.QUEUE_PAUSED, queues is None or gate.name in queues
            else:
                kind, shown = kinds.NAMESPACE_PAUSED, self._covers(gate.name)
            if gate.paused and shown:
                self._group(Stall(kind, gate.name, limits.shut_words(gate)), "")
            yield

    def _add(self, job: str, stall: Stall) -> None:
        kind, sees = stall.kind, self._caller.sees
        named = sees(job) and (not (kind.about_job and stall.subject) or sees(stall.subject))
        if not named and kind not in (kinds.QUEUE_PAUSED, kinds.NAMESPACE_PAUSED):
            subject = "" if kind.about_job else stall.subject
            stall = Stall(kind, subject, kind.summary.format(subject=subject), stall.run_count)
        if (group := self._group(stall, job if named else "")) is None:
            return
        group.job_count += 1
        group.stall.run_count += stall.run_count
        if stall.blocked_by:
            group.stall.blocked_by = stall.blocked_by
        if stall.subject in stall.fix.split():  # A command for the cause helps every job.
            # The repairs of one cause differ only in their end, so the greatest covers the others.
            group.stall.fix = max(stall.fix, group.stall.fix if group.job_count > 1 else "")
        elif group.job_count > 1 and "{job}" in kind.fix:
            group.stall.fix = kind.fix.format(subject=stall.subject, job="JOB")
        since = group.stall.since_time
        if stall.since_ms and (not since.seconds or stall.since_ms < since.ToMilliseconds()):
            since.FromMilliseconds(stall.since_ms)
        if named and len(group.jobs) < EXAMPLES:
            group.jobs.append(job)
            group.stall.runs.extend(stall.runs[: EXAMPLES - len(group.stall.runs)])

    def _group(self, stall: Stall, job: str) -> Group | None:
        key = stall.kind.name, stall.message
        if key not in self._groups and len(self._groups) < GROUPS_MAX:
            cause = Stall(stall.kind, stall.subject, stall.message).to_proto(job or "JOB")
            cause.fix = stall.kind.fix.format(subject=stall.subject or "that job", job=job or "JOB")
            if stall.kind is kinds.QUEUE_PAUSED and PAUSE_NOTE in stall.message:
                cause.fix = "tocsin cluster resume"
            self._groups[key] = Group(stall=cause)
        return self._groups.get(key)
