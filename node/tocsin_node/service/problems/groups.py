"""Groups the problems of many jobs by what to act on, for ListProblems.

Blocked jobs with one cause share a group. A job's undone work is a group, which contains the groups
that this work blocks.
"""

from bisect import insort
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from heapq import nsmallest
from itertools import islice

from tocsin import _advice
from tocsin.diagnostics import Advice
from tocsin.v1 import job_pb2
from tocsin_node.core.model import ScopeKind
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.findings import JobsByRoute
from tocsin_node.leader.blocked.kinds import EXAMPLES, Stall
from tocsin_node.leader.blocked.suspects import NAMES_PER_STEP, Seen
from tocsin_node.service._convert import advice_proto, put_time
from tocsin_node.service._problem import Kind, Problem
from tocsin_node.service.access.caller import Role
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems.messages import problem_proto, put_fix
from tocsin_node.service.problems.scan import ProblemScan

GROUPS_SHOWN = 100  # of each kind
GROUPS_MAX = 5_000  # most distinct causes of blocked jobs; those with any other are only counted

Group = job_pb2.ProblemGroup

# If the subject of these causes has undone work, that work is what blocks the jobs.
_EFFECTS_OF_UNDONE = kinds.UPSTREAM_FAILED, kinds.NEEDS_UNMET, kinds.AUTO_PAUSED, kinds.KEY_HELD
# By kind, the message and the command for a caller who may see counts but no job names.
_UNNAMED = {
    Kind.UNDONE: ("jobs have undone work", "tocsin job list --undone"),
    Kind.OVERDUE: ("jobs are overdue", "tocsin job list --filter problem=overdue"),
}


def order(group: Group) -> tuple[bool, int, int, str]:
    """A sort key that puts urgent groups first, and among those the ones with the most jobs."""
    problem = group.problem
    job_count = group.job_count + sum(effect.job_count for effect in group.effects)
    return (
        not problem.urgent,
        -job_count,
        -problem.run_count - problem.undone_count,
        problem.message,
    )


def shown(groups: Iterable[Group]) -> list[Group]:
    """The first groups of each kind, in order."""
    counts, found = Counter[str](), []
    for group in sorted(groups, key=order):
        counts[group.problem.kind] += 1
        if counts[group.problem.kind] <= GROUPS_SHOWN:
            found.append(group)
    return found


class Grouping:
    """Builds one response. A caller with only the monitor role gets counts, but no job names."""

    def __init__(self, state: State, scan: ProblemScan, scope: JobScope) -> None:
        self._state = state
        self._scan = scan
        self._scope = scope
        self._caller = scope.caller
        self._blocked: dict[tuple[str, str], Group] = {}  # by cause and message
        self._effects = defaultdict[str, list[tuple[str, str]]](list)  # such keys, by subject
        self._first: dict[Kind, list[Problem]] = {Kind.UNDONE: [], Kind.OVERDUE: []}
        self._unnamed: dict[tuple[Kind, bool], Group] = {}  # by kind and urgency
        self._last_counted: dict[Kind, str] = {}
        self.response = job_pb2.ListProblemsResponse()

    def steps(self, by_route: JobsByRoute) -> Iterator[None]:
        """Fills in `response`. It yields where the caller can pause, and the state may change."""
        yield from self._add_pauses()
        blocked = Seen()
        for problem in self._scan.within(self._scope):
            if problem is None:
                yield
                continue
            self._count(problem)
            if problem.stall is None:
                self._add_own(problem)
            else:
                blocked.add(problem.job.name)
                self._add_blocked(problem.job.name, problem.stall, is_urgent=problem.is_urgent)
        yield from self._add_unserved(by_route, blocked)
        yield from blocked.free()
        yield from self._finish()

    def _count(self, problem: Problem) -> None:
        """A job's problems of one kind arrive together, and count once."""
        if problem.is_urgent and self._last_counted.get(problem.kind) != problem.job.name:
            self._last_counted[problem.kind] = problem.job.name
            self.response.job_counts[problem.kind] += 1

    def _add_own(self, problem: Problem) -> None:
        """Adds a problem that is a group of its own: undone work, or a missed deadline."""
        if self._caller.sees(problem.job.name):
            first = self._first[problem.kind]
            insort(first, problem, key=self._rank)
            del first[GROUPS_SHOWN:]
            return
        key = problem.kind, problem.is_urgent
        if key not in self._unnamed:
            message, command = _UNNAMED[problem.kind]
            self._unnamed[key] = Group(
                problem=job_pb2.Problem(
                    kind=problem.kind,
                    cause=problem.kind,
                    message=message if problem.is_urgent else f"{message}, which is not urgent",
                    advice=advice_proto(Advice(command=command)),
                    urgent=problem.is_urgent,
                )
            )
        self._unnamed[key].job_count += 1
        self._unnamed[key].problem.undone_count += problem.undone_count

    def _rank(self, problem: Problem) -> tuple[bool, int, int, str]:
        """The same order as `order`."""
        blocked_count = sum(self._blocked[key].job_count for key in self._effects_of(problem))
        return not problem.is_urgent, -blocked_count, -problem.undone_count, problem.message

    def _effects_of(self, problem: Problem) -> list[tuple[str, str]]:
        is_cause = problem.kind is Kind.UNDONE and problem.is_urgent
        return self._effects.get(problem.job.name, []) if is_cause else []

    def _finish(self) -> Iterator[None]:
        groups = list(self._unnamed.values())
        for found in (*self._first[Kind.UNDONE], *self._first[Kind.OVERDUE]):
            for problem in self._scan.completed(found):
                if problem is not None:
                    groups.append(self._own_group(problem))
                yield
        largest, blocked = list[Group](), iter(self._blocked.values())
        while part := list(islice(blocked, 2 * GROUPS_SHOWN)):
            largest = nsmallest(GROUPS_SHOWN, largest + part, key=order)
            yield
        self.response.groups.extend(shown(groups + largest))
        put_time(self.response.scan_time, self._scan.diagnosis.now_ms)

    def _own_group(self, problem: Problem) -> Group:
        name = problem.job.name
        group = Group(problem=problem_proto(problem), job_count=1, jobs=[name])
        keys = self._effects_of(problem)
        for effect in sorted(map(self._blocked.pop, keys), key=order)[:GROUPS_SHOWN]:
            fix = effect.problem.advice
            is_repair = not fix.check and _advice.is_repair(name, fix.command)
            if is_repair or fix == group.problem.advice:
                effect.problem.ClearField("advice")
            group.effects.append(effect)
        keys.clear()
        return group

    def _add_unserved(self, by_route: JobsByRoute, blocked: Seen) -> Iterator[None]:
        """Adds the remaining jobs whose next run will find no worker."""
        state, diagnosis = self._state, self._scan.diagnosis
        if self._scope.is_narrow:
            by_route = JobsByRoute()
            yield from by_route.refresh(state, self._scope.batches())
        else:
            yield from by_route.refresh(state)
        for (namespace, queue, handler), names in by_route.names.items():
            yield
            if not self._scope.covers(namespace):
                continue
            stall = diagnosis.obstacle(names[0], (queue, handler, ()), is_used=True)
            if stall is None or stall.kind is not kinds.NO_WORKER:
                continue
            for start in range(0, len(names), NAMES_PER_STEP):
                jobs = filter(None, map(state.job, names[start : start + NAMES_PER_STEP]))
                used = (job.name for job in jobs if diagnosis.expects_run(job, job.template))
                new = [name for name in used if name not in blocked]
                for name in new[:EXAMPLES]:
                    self._add_blocked(name, stall, is_urgent=False)
                if rest := new[EXAMPLES:]:
                    self._add_blocked(rest[0], stall, is_urgent=False, job_count=len(rest))
                yield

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
                shown = self._scope.covers(gate.name)
            if gate.paused and shown:
                self._group(kinds.of_gate(gate, is_admin=self._caller.has(Role.ADMIN)), "")
            yield

    def _add_blocked(self, job: str, stall: Stall, *, is_urgent: bool, job_count: int = 1) -> None:
        kind, sees = stall.kind, self._caller.sees
        named = sees(job) and (not (kind.about_job and stall.subject) or sees(stall.subject))
        if not named and kind not in (kinds.QUEUE_PAUSED, kinds.NAMESPACE_PAUSED):
            subject = "" if kind.about_job else stall.subject
            stall = Stall(kind, subject, kind.summary.format(subject=subject), stall.run_count)
        if (group := self._group(stall, job if named else "")) is None:
            return
        problem = group.problem
        group.job_count += job_count
        problem.run_count += stall.run_count
        problem.urgent |= is_urgent
        if stall.blocked_by:
            problem.blocked_by = stall.blocked_by
        if stall.fixes_subject:
            # One sender can serve several subscriptions, if it has the options that any needs.
            has_more_options = stall.fix.command.startswith(f"{problem.advice.command} ")
            is_sender = kind is kinds.NO_SENDER and has_more_options
            if is_sender or stall.repair_to_ms > problem.repair_to_time.ToMilliseconds():
                put_fix(problem, stall, job)
        elif group.job_count > 1 and kind.advises_each_job:
            problem.advice.CopyFrom(advice_proto(kind.advice(stall.subject)))
        since = problem.since_time
        if stall.since_ms and (not since.seconds or stall.since_ms < since.ToMilliseconds()):
            since.FromMilliseconds(stall.since_ms)
        if named and len(group.jobs) < EXAMPLES and job not in group.jobs:
            group.jobs.append(job)
            problem.runs.extend(stall.runs[: EXAMPLES - len(problem.runs)])

    def _group(self, stall: Stall, job: str) -> Group | None:
        kind = stall.kind
        key = kind.name, stall.message
        if key in self._blocked or len(self._blocked) >= GROUPS_MAX:
            return self._blocked.get(key)
        problem = job_pb2.Problem(
            kind=Kind.BLOCKED,
            cause=kind.name,
            subject=stall.subject,
            message=stall.message,
            advice=advice_proto(kind.advice(stall.subject or "that job", job or "JOB")),
        )
        if stall.subject and stall.fixes_subject:
            put_fix(problem, stall, job)
        if kind in _EFFECTS_OF_UNDONE:
            self._effects[stall.subject].append(key)
        self._blocked[key] = Group(problem=problem)
        return self._blocked[key]
