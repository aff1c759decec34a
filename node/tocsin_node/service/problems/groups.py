"""Groups blocked jobs by cause, without scanning the jobs that cannot be blocked."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from heapq import nsmallest
from itertools import islice
from typing import TypeVar

from tocsin.v1 import job_pb2
from tocsin_node.core.model import ScopeKind, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.findings import JobsByRoute
from tocsin_node.leader.blocked.kinds import EXAMPLES, Stall
from tocsin_node.leader.blocked.suspects import NAMES_PER_STEP, Seen, suspects, suspects_among
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Role
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems.messages import put_fix, stall_proto

GROUPS_SHOWN = 100
GROUPS_MAX = 5_000  # most distinct causes; jobs with any other cause are only counted

Group = job_pb2.ListStallsResponse.Group
_Key = TypeVar("_Key")


def order(group: Group) -> tuple[int, int, str]:
    """Returns a sort key that puts the group with the most jobs first."""
    return -group.job_count, -group.stall.run_count, group.stall.message


async def by_namespace(
    found: AsyncIterator[tuple[str, str]],
    stall: Callable[[str, str], job_pb2.Stall],
    scope: JobScope,
    pace: TimeSlice,
) -> job_pb2.ListStallsResponse:
    """Groups jobs by their kind of problem. Those that the caller cannot see share a group."""

    def key(name: str, kind: str) -> tuple[str, str]:
        return namespace_of(name) if scope.caller.sees(name) else "", kind

    keyed = ((name, key(name, kind)) async for name, kind in found)
    return await by_key(keyed, lambda each: stall(*each), scope, pace)


async def by_key(
    found: AsyncIterator[tuple[str, _Key]],
    stall: Callable[[_Key], job_pb2.Stall],
    scope: JobScope,
    pace: TimeSlice,
) -> job_pb2.ListStallsResponse:
    """Groups jobs by the key that comes with each. It names only jobs that the caller may view."""
    response, groups = job_pb2.ListStallsResponse(), dict[_Key, Group]()
    async for name, key in found:
        if scope.covers(name):
            group = groups[key] = groups.get(key) or Group(stall=stall(key))
            group.job_count += 1
            response.job_count += 1
            is_example = len(group.jobs) < EXAMPLES or name < group.jobs[-1]
            if is_example and scope.caller.sees(name):
                group.jobs[:] = sorted([*group.jobs, name])[:EXAMPLES]
    largest: list[Group] = []
    # Removing the groups frees them in slices too.
    async for some in pace.parts(map(groups.pop, list(groups))):
        largest = sorted(largest + some, key=order)[:GROUPS_SHOWN]
    response.groups.extend(largest)
    return response


class StallScan:
    """Finds the blocked jobs of one namespace, or of all, and groups them by cause.

    A caller with only the monitor role gets the counts, but no job names.
    """

    def __init__(self, state: State, now_ms: int, serving: Serving, scope: JobScope) -> None:
        self._state, self._scope = state, scope
        self._caller, self._covers = scope.caller, scope.covers
        self._is_admin = scope.caller.has(Role.ADMIN)
        self._diagnosis = Diagnosis(
            state, now_ms, serving, scope.caller.sees_counts, is_admin=self._is_admin
        )
        self._groups: dict[tuple[str, str], Group] = {}
        self._response = job_pb2.ListStallsResponse()
        put_time(self._response.scan_time, now_ms)

    def scan(self, by_route: JobsByRoute) -> Iterator[None]:
        """Performs the scan.

        It yields after each step so that the caller can pause. The state may change meanwhile.
        """
        yield from self._add_pauses()
        done = Seen()
        find = suspects_among if self._scope.is_narrow else suspects
        for name in find(self._state, self._diagnosis.now_ms, self._scope.batches()):
            if name is not None and self._covers(name) and done.add(name):
                job = self._state.job(name)
                stalls = self._diagnosis.of(job) if job is not None else []
                self._response.job_count += bool(stalls)
                for stall in stalls:
                    self._add(name, stall)
            yield
        yield from self._add_unserved(by_route, done)
        yield from done.free()
        yield from self._add_largest_groups()

    def response(self) -> job_pb2.ListStallsResponse:
        return self._response

    def _add_unserved(self, by_route: JobsByRoute, done: Seen) -> Iterator[None]:
        """Adds the remaining jobs whose next run will find no worker."""
        state, diagnosis = self._state, self._diagnosis
        if self._scope.is_narrow:
            by_route = JobsByRoute()
            yield from by_route.refresh(state, self._scope.batches())
        else:
            yield from by_route.refresh(state)
        for (namespace, queue, handler), names in by_route.names.items():
            yield
            if not self._covers(namespace):
                continue
            stall = diagnosis.obstacle(names[0], (queue, handler, ()), is_used=True)
            if stall is None or stall.kind is not kinds.NO_WORKER:
                continue
            for start in range(0, len(names), NAMES_PER_STEP):
                jobs = filter(None, map(state.job, names[start : start + NAMES_PER_STEP]))
                used = (job.name for job in jobs if diagnosis.expects_run(job, job.template))
                new = [name for name in used if name not in done]
                self._response.job_count += len(new)
                for name in new[:EXAMPLES]:
                    self._add(name, stall)
                if rest := new[EXAMPLES:]:
                    self._add(rest[0], stall, len(rest))
                yield

    def _add_largest_groups(self) -> Iterator[None]:
        largest, groups = list[Group](), iter(self._groups.values())
        while part := list(islice(groups, 2 * GROUPS_SHOWN)):
            largest = nsmallest(GROUPS_SHOWN, largest + part, key=order)
            yield
        self._response.groups.extend(largest)

    def _add_pauses(self) -> Iterator[None]:
        """Adds a group for each paused queue or namespace, even if no run waits for it."""
        access = self._state.access
        queues = self._caller.visible_queues(access)
        if self._scope.namespace and access.enabled:
            queues = frozenset(access.policy(self._scope.namespace).queues)
        gates, namespaces = self._state.gates, self._scope.namespaces
        if queues is None or namespaces is None:
            keys = list(gates)
        else:
            keys = [(ScopeKind.QUEUE, name) for name in sorted(queues)]
            keys += [(ScopeKind.NAMESPACE, name) for name in namespaces]
        for gate in filter(None, map(gates.get, keys)):
            if gate.kind is ScopeKind.QUEUE:
                shown = queues is None or gate.name in queues
            else:
                shown = self._covers(gate.name)
            if gate.paused and shown:
                self._group(kinds.of_gate(gate, is_admin=self._is_admin), "")
            yield

    def _add(self, job: str, stall: Stall, job_count: int = 1) -> None:
        kind, sees = stall.kind, self._caller.sees
        named = sees(job) and (not (kind.about_job and stall.subject) or sees(stall.subject))
        if not named and kind not in (kinds.QUEUE_PAUSED, kinds.NAMESPACE_PAUSED):
            subject = "" if kind.about_job else stall.subject
            stall = Stall(kind, subject, kind.summary.format(subject=subject), stall.run_count)
        if (group := self._group(stall, job if named else "")) is None:
            return
        group.job_count += job_count
        group.stall.run_count += stall.run_count
        if stall.blocked_by:
            group.stall.blocked_by = stall.blocked_by
        if stall.fixes_subject:
            if stall.repair_to_ms > group.stall.repair_to_time.ToMilliseconds():
                put_fix(group.stall, stall, job)
        elif group.job_count > 1 and kind.advises_each_job:
            group.stall.fix = str(kind.advice(stall.subject))
        since = group.stall.since_time
        if stall.since_ms and (not since.seconds or stall.since_ms < since.ToMilliseconds()):
            since.FromMilliseconds(stall.since_ms)
        if named and len(group.jobs) < EXAMPLES:
            group.jobs.append(job)
            group.stall.runs.extend(stall.runs[: EXAMPLES - len(group.stall.runs)])

    def _group(self, stall: Stall, job: str) -> Group | None:
        key = stall.kind.name, stall.message
        if key not in self._groups and len(self._groups) < GROUPS_MAX:
            cause = stall_proto(Stall(stall.kind, stall.subject, stall.message), job or "JOB")
            if not stall.subject:
                cause.fix = str(stall.kind.advice("that job", job or "JOB"))
            elif stall.fixes_subject:
                put_fix(cause, stall, job)
            self._groups[key] = Group(stall=cause)
        return self._groups.get(key)
