"""Finds the upstream causes that block a job, through both `needs` and `after`."""

import enum
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import islice

from tocsin.diagnostics import Advice
from tocsin_node.core.model import Condition, Job, JobSpec, RunState
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.store.last_runs import EvictedRun, last_finished
from tocsin_node.planning import advice, undone
from tocsin_node.planning.causes import Blockage, Causes, RepairPeriod, Sees
from tocsin_node.planning.needs import Why

WAITING_MAX = 100  # waiting runs of one job that are examined
UPSTREAM_MAX = 32  # most upstream jobs examined for one `after` dependency


class Kind(enum.StrEnum):
    NEEDS_UNMET = "needs_unmet"
    UPSTREAM_FAILED = "upstream_failed"
    UPSTREAM_DELETED = "upstream_deleted"


@dataclass(frozen=True, slots=True)
class Blocked:
    """One cause that blocks a job. If the reader may not view its job, the texts are empty."""

    kind: Kind
    subject: str = ""  # the job that needs attention
    message: str = ""
    fix: Advice = field(default_factory=Advice)
    failed_run: str = ""
    runs: tuple[str, ...] = ()  # the blocked job's own waiting runs
    since_ms: int | None = None
    repair: RepairPeriod | None = None
    fixes_subject: bool = False  # `fix` acts on the subject, and not on a waiting run


class BlockedJobs:
    """Diagnoses jobs for one reader. It caches results, so create one for each response or scan."""

    def __init__(self, causes: Causes, sees: Sees) -> None:
        self._causes, self._state, self._sees = causes, causes.state, sees
        self._broken: dict[tuple[str, bool], Blocked | None] = {}
        self._unmet: dict[str, list[Blocked]] = {}

    def of(self, job: Job, spec: JobSpec) -> list[Blocked]:
        """What blocks a job under `spec`, which is its definition or a proposed one."""
        found = {(each.kind, each.message): each for each in self._of_after(spec)}
        found |= {(each.kind, each.message): each for each in self._of_needs(job, spec)}
        return list(found.values())

    def _of_needs(self, job: Job, spec: JobSpec) -> list[Blocked]:
        needed = [need.job for need in spec.needs]
        if gone := [name for name in filter(self._sees, needed) if self._state.job(name) is None]:
            return [_deleted(gone[0])]
        if spec is not job.template:
            return self._of_waiting(job, needed)
        if needed and job.name not in self._unmet:
            self._unmet[job.name] = self._of_waiting(job, needed)
        return self._unmet.get(job.name, [])

    def _of_waiting(self, job: Job, needed: list[str]) -> list[Blocked]:
        """Groups the blocked runs by root job and problem.

        Each group names its earliest time, and its fix extends to the latest.
        """
        groups: dict[tuple[str, Why] | None, tuple[list[Blockage], list[str], int]] = {}
        for run in islice(needs.waiting_runs(self._state, job.name), WAITING_MAX if needed else 0):
            blockage = self._causes.of_run(run, self._sees)
            if blockage is None or blockage.first.job not in needed:
                continue
            key = (blockage.gap.job, blockage.gap.why) if blockage.is_named else None
            blockages, names, since_ms = groups.get(key, ([], [], run.due_time_ms))
            blockages.append(blockage)
            names.append(run.name)
            groups[key] = blockages, names, min(since_ms, run.due_time_ms)
        return [
            replace(self._blocked(*blockages), runs=tuple(names), since_ms=since_ms)
            for blockages, names, since_ms in groups.values()
        ]

    def _blocked(self, *blockages: Blockage) -> Blocked:
        causes = self._causes
        first, last = (pick(blockages, key=lambda each: each.gap.time_ms) for pick in (min, max))
        if not first.is_named:
            return Blocked(Kind.NEEDS_UNMET)
        last_ms = causes.last_ms(last)
        repair = causes.repair(first, last_ms)
        return Blocked(
            Kind.NEEDS_UNMET,
            first.gap.job,
            causes.judge.describe(first.gap),
            causes.fix(first, last_ms),
            first.run,
            repair=repair,
            fixes_subject=repair is not None or first.gap.why is Why.PAUSED,
        )

    def _of_after(self, spec: JobSpec) -> Iterator[Blocked]:
        for key in after_jobs(spec).items():
            if self._sees(key[0]):
                if key not in self._broken:
                    self._broken[key] = self._first_broken(*key)
                if (blocked := self._broken[key]) is not None:
                    yield blocked

    def _first_broken(self, name: str, needs_success: bool) -> Blocked | None:
        """The nearest cause in job `name`, or upstream of it."""
        queue, seen = deque([(name, needs_success)]), {name}
        while queue:
            name, needs_success = queue.popleft()
            if (job := self._state.job(name)) is None:
                return _deleted(name)
            if needs_success and (failed := self._failure(name)) is not None:
                return failed
            if unmet := self._of_needs(job, job.template):
                return replace(unmet[0], runs=(), since_ms=None)
            for other, needed in () if job.template.schedules else after_jobs(job.template).items():
                if other not in seen and len(seen) < UPSTREAM_MAX and self._sees(other):
                    seen.add(other)
                    queue.append((other, needed))
        return None

    def _failure(self, name: str) -> Blocked | None:
        last = last_finished(self._state, name, full_only=True)
        if last is None or last.state is not RunState.FAILED:
            return None
        if not undone.is_owed(self._state, last):
            return None
        message, since_ms = f"upstream job {name} failed", last.end_time_ms
        fix = advice.for_failure(self._state, name, last.name)
        failed = Blocked(
            Kind.UPSTREAM_FAILED, name, message, fix, since_ms=since_ms, fixes_subject=True
        )
        if isinstance(last, EvictedRun):
            return failed
        root = self._causes.of_run(last, self._sees)
        if root is not None and root.is_named and root.run:
            return self._blocked(root)
        return replace(failed, failed_run=last.name)


def _deleted(name: str) -> Blocked:
    return Blocked(Kind.UPSTREAM_DELETED, name, f"upstream job {name} was deleted")


def after_jobs(spec: JobSpec) -> dict[str, bool]:
    """The jobs that a job runs after, each with whether only its success starts a run."""
    found: dict[str, bool] = {}
    for after in spec.after:
        found[after.job] = found.get(after.job, True) and after.condition is Condition.SUCCESS
    return found
