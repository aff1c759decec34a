"""ReconcileRuns: the step after a rollback. core/rules/by_request/reconciling.py has the rules."""

from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from functools import cache, partial
from itertools import batched, chain
from typing import NamedTuple

from msgspec.structs import replace

from tocsin._advice import counted
from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations
from tocsin_node.core import command as commands
from tocsin_node.core import machine
from tocsin_node.core.model import Cause, Job, Misfit, Overlap, Run, namespace_of
from tocsin_node.core.rules.by_request import edits, reconciling, relisting, updating
from tocsin_node.core.rules.definitions import retiring
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.resources import splitting
from tocsin_node.core.store.lines import rank_of
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Remainder
from tocsin_node.planning import displaced, missed_followers, outdated, returning, surplus
from tocsin_node.planning.outdated import Verdict
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import status
from tocsin_node.service._lookup import require_job
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service._sweeps import Sweeps
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.job_scope import batches

# One log entry takes a few milliseconds for this many runs, or bytes of their input.
BATCH_RUNS = 50
BATCH_BYTES = 256 * 1024
BATCH_ROWS = 20  # each can have hundreds of settled times
JOBS_NAMED = 200
RUNS_NAMED = 20  # of each job, in each list
LISTS_NAMED = 1_000
_REQUESTED = "it was triggered, and its job is removed"
_STANDS_IN = "its job may be a renamed one, whose work is still needed"
_CHECKPOINT = "it would lose its checkpoint, which happens only in a paused namespace"
_CHANGED_MEANWHILE = "it changed during this request"


class Reconciling(ServiceBase):
    def __init__(
        self, replica: Replica, slices: Slices, sweeps: Sweeps, names: Callable[[], SortedNames]
    ) -> None:
        super().__init__(replica)
        self._slices = slices
        self._sweeps = sweeps
        self._names = names

    async def ReconcileRuns(  # noqa: N802
        self, request: job_pb2.ReconcileRunsRequest, context: CallContext
    ) -> job_pb2.ReconcileRunsResponse:
        faults, dry_run = Violations(), request.validate_only
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        if not request.parent:
            faults.add("parent", "a namespace or a job is required")
        body = request.parent, dry_run
        key = self._key(context, "ReconcileRuns", request.request_id, faults, *body)
        faults.refuse_if_any()
        await self._fresh(False, context)
        jobs: Iterable[str] = chain.from_iterable(batches(self._names(), f"{parent.namespace}/"))
        if parent.job:
            jobs = [require_job(self._replica.state, parent.job).name]
        response = await self._sweeps.run(
            key,
            lambda: self._each(jobs, key, context.caller, dry_run=dry_run),
            holder=parent.namespace,
            timeout=context.timeout_s(),
        )
        if response is None:
            return job_pb2.ReconcileRunsResponse(in_progress=True)
        # The pass has missed jobs if the namespace has left this shard meanwhile.
        probe = commands.ReconcileRuns(key, f"{parent.namespace}/", (), last=True, hold=False)
        if not dry_run and (refused := machine.refusal(self._replica.state, probe)) is not None:
            raise status.of_rejected(refused)
        return response

    async def require_reconciled(self, namespace: str, caller: Caller) -> None:
        """Refuses to resume a namespace that still has the work of a replaced definition.

        The resume would start that work. It also ends the pause by which `job reconcile` recognizes
        a bad definition, so the times that this one lacked could never be listed.
        """
        state, pace = self._replica.state, self._slices.begin()
        stand_ins = cache(partial(returning.stand_ins, state))
        unnamed = commands.RequestKey("", b"")
        for name in chain.from_iterable(batches(self._names(), f"{namespace}/")):
            await pace.pause_if_expired()
            if not _was_edited_in_pause(state, name):
                continue
            found = await _JobPass(self._replica, unnamed, name, caller, pace, stand_ins).plan()
            if found.unwanted_count or found.row_count or found.displaced_count:
                raise _not_reconciled(namespace, found)

    async def _each(
        self, jobs: Iterable[str], key: commands.RequestKey, caller: Caller, *, dry_run: bool
    ) -> job_pb2.ReconcileRunsResponse:
        response, pace = job_pb2.ReconcileRunsResponse(), self._slices.begin()
        held, others = list[job_pb2.ReconciledJob](), list[job_pb2.ReconciledJob]()
        stand_ins = cache(partial(returning.stand_ins, self._replica.state))
        for name in jobs:
            await pace.pause_if_expired()
            # Each job stores its count under its own id, so that a repeated request reports it.
            own_key = replace(key, id=f"{key.id}.{name.partition('/')[2]}")
            one = _JobPass(self._replica, own_key, name, caller, pace, stand_ins)
            found = await (one.plan() if dry_run else one.apply())
            async for run in one.kept_lists(found):
                response.kept_list_count += 1
                if len(response.kept_lists) < LISTS_NAMED:
                    response.kept_lists.append(run)
            if _has_findings(found):
                response.job_count += 1
                named = held if found.held_count else others
                if len(named) < JOBS_NAMED:
                    named.append(found)
        response.jobs.extend(sorted([*held, *others][:JOBS_NAMED], key=lambda each: each.job))
        return response


class _Finding(NamedTuple):
    """An affected run. Without either reason, it is updated, or cancelled with its removed job."""

    run: Run
    obstacle: str = ""  # why it cannot be changed
    unwanted: str = ""  # why the current definition would not have created it


@dataclass(frozen=True, slots=True)
class _JobPass:
    """One pass over a job's unfinished runs. A pass that is interrupted can be repeated."""

    replica: Replica
    key: commands.RequestKey
    job: str
    caller: Caller
    pace: TimeSlice
    stand_ins: Callable[[str], set[str]]  # of a namespace

    async def plan(self) -> job_pb2.ReconciledJob:
        found, updated_parents = self._result(), set[str]()
        cancelled_parents = set[str]()
        async for run, obstacle, unwanted in self._affected():
            parent = run.origin.child.parent if run.origin.child else ""
            if parent in cancelled_parents:
                continue
            if obstacle and parent not in updated_parents:
                self._note_held(found, run, obstacle)
                continue
            found.changed_count += 1
            found.unwanted_count += bool(unwanted)
            _note_changed(found, run, unwanted)
            if run.is_parent:
                (cancelled_parents if unwanted else updated_parents).add(run.name)
        found.row_count = len(await self._surplus_rows())
        found.displaced_count = sum(row.open_count for row in await self._lacking_rows())
        return found

    async def apply(self) -> job_pb2.ReconciledJob:
        state, found = self.replica.state, self._result()
        if not updating.progress(state, self.key).is_done:
            await self._list_displaced(found)  # first, so that an interruption loses no time
            await self._change(found, children=False)
            await self._change(found, children=True)
            await self._withdraw_rows(found)
        could_start = False
        async for run, obstacle, _ in self._affected():
            self._note_held(found, run, obstacle or _CHANGED_MEANWHILE)
            could_start |= not holds.is_held(state, run)
        found.changed_count = updating.progress(state, self.key).total
        found.unwanted_count = updating.unwanted_count(state, self.key)
        is_loose = found.removed and not (found.job_held or holds.is_retired(state, self.job))
        if _has_findings(found) or is_loose:
            pause = holds.pause_of(state, self.job)
            # A repair, a backfill or a new timer could otherwise start a removed job.
            needs_hold = found.removed or (found.held_count > 0 and self._is_stopped())
            has_hold = pause.hold_index > 0 and not pause.until_ms and not could_start
            hold = needs_hold and not has_hold
            await self._execute(
                commands.ReconcileRuns(self.key, self.job, (), last=True, hold=hold)
            )
        found.job_held = holds.is_holding(state, self.job)
        return found

    async def kept_lists(self, found: job_pb2.ReconciledJob) -> AsyncIterator[str]:
        """The other runs that keep a list. Changed code or data may have made it wrong."""
        state = self.replica.state
        job = state.job(self.job)
        if job is None or not job.template.is_listed or found.removed:
            return
        for name in list(outdated.unfinished(state, self.job)):
            await self.pace.pause_if_expired()
            run = state.runs.get(name)
            if run is None or checks.ended(run) or run.cancel_requested:
                continue
            if name in found.held or name in found.unwanted or self.caller.is_hidden(state, run):
                continue
            if relisting.has_list(job, run, None) or reconciling.is_running(state, run):
                yield name

    def _is_stopped(self) -> bool:
        """Whether the job's runs cannot start, as during a rollback."""
        job = self.replica.state.job(self.job)
        return job is not None and surplus.pause_index(self.replica.state, job) is not None

    def _stands_in(self) -> bool:
        """Whether the job only has work left that it may have taken over from another job.

        That job's gap can be dismissed as done under this name, so this work must stay listed.
        """
        state = self.replica.state
        job = state.job(self.job)
        if job is None:
            return False
        has_source = job.template.schedules or job.template.after
        if has_source and not holds.is_retired(state, self.job):
            return False
        return self.job in self.stand_ins(namespace_of(self.job))

    async def _lacking_rows(self) -> list[Entry]:
        """The rows for the work that the job's definition has, and that bad ones lacked."""
        state = self.replica.state
        job = state.job(self.job)
        if job is None or holds.is_removed(state, self.job):
            return []
        judge = surplus.Surplus(state, job, job.template)
        rows = list(missed_followers.of_rollback(state, job, job.template, judge))
        for row in displaced.rows(state, job, judge.displaced_times()):
            if row is not None:
                rows.append(row)
            await self.pace.pause_if_expired()
            if (current := state.job(self.job)) is None or current.version != job.version:
                return []
        return rows

    async def _list_displaced(self, found: job_pb2.ReconciledJob) -> None:
        if not (rows := await self._lacking_rows()):
            return
        found.displaced_count = sum(row.open_count for row in rows)
        command = commands.ReconcileRuns(self.key, self.job, (), last=False, hold=False)
        version = self.replica.state.jobs[self.job].version
        for batch in batched(rows, BATCH_ROWS, strict=False):
            await self._execute(replace(command, version=version, followers=batch))

    async def _surplus_rows(self) -> list[Remainder]:
        state = self.replica.state
        job = state.job(self.job)
        if job is None or self.job not in state.undone:
            return []
        rows = []
        for row in surplus.Surplus(state, job, job.template).rows():
            rows.append(row)
            await self.pace.pause_if_expired()
        return [] if rows and self._stands_in() else rows

    async def _withdraw_rows(self, found: job_pb2.ReconciledJob) -> None:
        if (job := self.replica.state.job(self.job)) is None:
            return
        rows = await self._surplus_rows()
        found.row_count = len(rows)
        for start in range(0, len(rows), BATCH_RUNS):
            batch = tuple(rows[start : start + BATCH_RUNS])
            command = commands.ReconcileRuns(self.key, self.job, (), last=False, hold=False)
            await self._execute(replace(command, version=job.version, rows=batch))

    def _result(self) -> job_pb2.ReconciledJob:
        state, job = self.replica.state, self.job
        return job_pb2.ReconciledJob(
            job=job, removed=holds.is_removed(state, job), job_held=holds.is_holding(state, job)
        )

    async def _affected(self) -> AsyncIterator[_Finding]:
        for children in (False, True):
            async for each in self._among(children=children):
                yield each

    async def _among(self, *, children: bool) -> AsyncIterator[_Finding]:
        state = self.replica.state
        own = state.run_indexes.get(self.job)
        if own is None or (job := state.job(self.job)) is None:
            return
        if not (own.outdated or own.untriggered or own.active or holds.is_removed(state, self.job)):
            return
        judge = surplus.Surplus(state, job, job.template)
        if _is_finishing(state, self.job):
            return
        names = list(outdated.unfinished(state, self.job, children=children))
        for name in await _in_line_order(state, self.job, names, self.pace):
            await self.pace.pause_if_expired()
            run, job = state.runs.get(name), state.job(self.job)
            if run is None or job is None or self.caller.is_hidden(state, run):
                continue
            if (finding := self._examine(run, job, judge)) is not None:
                yield finding

    def _examine(self, run: Run, job: Job, judge: surplus.Surplus) -> _Finding | None:
        state = self.replica.state
        whole = state.runs.get(run.origin.child.parent, run) if run.origin.child else run
        if checks.ended(run) or whole.cancel_requested:
            return None
        is_defined = not holds.is_removed(state, self.job)
        objection = self._objection(run, job, judge) if is_defined else None
        if objection is not None and self._stands_in():
            objection = None  # It was defined again to finish that work.
        if objection is None and is_defined and run.stage.misfit is Misfit.LIST:
            return _Finding(run, edits.MISFITS[Misfit.LIST])
        if objection is None:
            if not reconciling.is_affected(state, run):
                return None
            obstacle = reconciling.obstacle(state, run)
            if not (obstacle or is_defined or retiring.is_routine(run)):
                obstacle = _REQUESTED
            if not (obstacle or is_defined) and self._stands_in():
                obstacle = _STANDS_IN
            if is_defined and not obstacle and _must_keep_checkpoint(state, run):
                obstacle = _CHECKPOINT
            return _Finding(run, obstacle)
        if reconciling.is_running(state, run):
            return _Finding(run, reconciling.RUNNING)
        if not outdated.is_unwanted(objection):
            return _Finding(run, objection.reason)
        if reconciling.has_begun(run) and run.cause is not Cause.EVENT:
            obstacle = f"it has begun, but {objection.reason}"
            if run.cause is Cause.FIXED_DELAY:
                # It has no time by which the next request could find and remove its row.
                dismiss = f"tocsin job dismiss {job.name} --run {run.name}"
                obstacle += f"; a cancellation leaves it undone, so to drop it: {dismiss}"
            return _Finding(run, obstacle)
        return _Finding(run, unwanted=objection.reason)

    def _objection(self, run: Run, job: Job, judge: surplus.Surplus) -> outdated.Objection | None:
        state = self.replica.state
        if reason := judge.reason(run):
            return outdated.Objection(Verdict.UNWANTED, reason)
        found = outdated.objection(state, run, job, job.template)
        if found is None or outdated.is_unwanted(found):
            return found
        if found.verdict is Verdict.DOUBTFUL and not self._is_stopped():
            return None
        # An edit decides the others. Only runs that it has left have an earlier definition.
        return found if reconciling.is_affected(state, run) else None

    async def _change(self, found: job_pb2.ReconciledJob, *, children: bool) -> None:
        batch, size_bytes = list[_Finding](), 0
        job = self.replica.state.job(self.job)
        version = job.version if job else 0  # If it changes meanwhile, nothing is cancelled.
        async for finding in self._among(children=children):
            run, obstacle, unwanted = finding
            if obstacle:
                continue
            _note_changed(found, run, unwanted)
            batch.append(finding)
            size_bytes += run.origin.input_bytes + len(self.replica.state.jobs[run.job].payload)
            if len(batch) >= BATCH_RUNS or size_bytes >= BATCH_BYTES:
                await self._propose_all(batch, version)
                batch, size_bytes = [], 0
        await self._propose_all(batch, version)

    async def _propose_all(self, batch: list[_Finding], version: int) -> None:
        names = [each.run.name for each in batch]
        unwanted = {each.run.name for each in batch if each.unwanted}
        while part := splitting.cancellable(self.replica.state, names):
            command = commands.ReconcileRuns(self.key, self.job, part, last=False, hold=False)
            if cancelled := tuple(filter(unwanted.__contains__, part)):
                command = replace(command, unwanted=cancelled, version=version)
            await self._execute(command)
            names = names[len(part) :]

    async def _execute(self, command: commands.ReconcileRuns) -> None:
        if (refused := machine.refusal(self.replica.state, command)) is not None:
            raise status.of_rejected(refused)
        if self.replica.state.job(self.job) is not None:
            await self.replica.execute(command)

    def _note_held(self, found: job_pb2.ReconciledJob, run: Run, reason: str) -> None:
        found.held_count += 1
        found.running_count += reason == reconciling.RUNNING
        if len(found.held) >= RUNS_NAMED:
            return
        found.held[run.name] = reason
        state = self.replica.state
        if relisting.has_list(state.jobs[run.job], run, None) and not found.removed:
            found.listed.append(run.name)


def _was_edited_in_pause(state: State, name: str) -> bool:
    job = state.job(name)
    if job is None or holds.is_removed(state, name):
        return False
    since_index = surplus.pause_index(state, job)
    return since_index is not None and job.version > since_index


def _not_reconciled(namespace: str, found: job_pb2.ReconciledJob) -> RequestError:
    if found.unwanted_count:
        runs = counted(found.unwanted_count, "run")
        problem = f"would start {runs} that only its earlier definition had"
    elif found.row_count:
        problem = "lists times as undone that only its earlier definition had"
    else:
        problem = f"would lose {counted(found.displaced_count, 'time')} that its earlier one lacked"
    message = (
        f"{found.job} was changed during this pause, and {problem}. If the earlier definition was "
        f"wrong, first run: tocsin job reconcile {namespace}/. To keep its runs and times as they "
        f"are, run: tocsin namespace resume {namespace} --force"
    )
    return RequestError("NOT_RECONCILED", message, detail={"job": found.job})


def _has_findings(found: job_pb2.ReconciledJob) -> bool:
    return any((found.changed_count, found.held_count, found.row_count, found.displaced_count))


def _is_finishing(state: State, job: str) -> bool:
    """Whether an ordinary deploy has retired a job. A later rollback leaves its runs alone."""
    return holds.is_retired(state, job) and not holds.is_holding(state, job)


def _must_keep_checkpoint(state: State, run: Run) -> bool:
    return bool(run.checkpoint) and not edits.is_rolling_back(state, run.job)


async def _in_line_order(state: State, job: str, names: list[str], pace: TimeSlice) -> list[str]:
    """Sorts the runs that will join lines, because a run can start before the next batch moves."""
    stored = state.job(job)
    if stored is None or stored.template.overlap is not Overlap.IN_ORDER:
        return names
    ranks: list[tuple[int, int, str]] = []
    async for part in pace.parts(names):
        ranks += map(rank_of, filter(None, map(state.runs.get, part)))
    return [name for _, _, name in sorted(ranks)]


def _note_changed(found: job_pb2.ReconciledJob, run: Run, unwanted: str) -> None:
    if len(found.changed) < RUNS_NAMED:
        found.changed.append(run.name)
    if unwanted and len(found.unwanted) < RUNS_NAMED:
        found.unwanted[run.name] = unwanted
