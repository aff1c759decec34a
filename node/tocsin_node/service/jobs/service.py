"""JobService: maps each RPC to the class that implements it."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from tocsin_node.core.model import Run
from tocsin_node.core.rules.sharding import relay
from tocsin_node.leader.zones import ZoneKeeper
from tocsin_node.replica import Proposer, Replica
from tocsin_node.service._pages import (
    Slices,
)
from tocsin_node.service._sweeps import Sweeps
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import CallContext
from tocsin_node.service.history.definitions import Definitions
from tocsin_node.service.history.erasing import Erasing
from tocsin_node.service.history.runs import OpenArchive
from tocsin_node.service.jobs._backfills import Backfills
from tocsin_node.service.jobs._dismissals import Dismissals
from tocsin_node.service.jobs._handled import HandledWork
from tocsin_node.service.jobs._keys import GetRun, Keys
from tocsin_node.service.jobs._losses import LossCounts
from tocsin_node.service.jobs._repair_undone import UndoneRepairs
from tocsin_node.service.jobs._trigger_streams import TriggerStreams
from tocsin_node.service.jobs._triggers import Triggers
from tocsin_node.service.jobs.preview import JobPreview
from tocsin_node.service.jobs.reads import JobReads
from tocsin_node.service.jobs.reconciling import Reconciling
from tocsin_node.service.jobs.writes import JobWrites
from tocsin_node.service.problems.service import Problems
from tocsin_node.service.warnings.service import Warnings

_Request = TypeVar("_Request")
_Response = TypeVar("_Response")


class JobService:
    """The job RPCs of one replica."""

    def __init__(
        self,
        replica: Replica,
        slices: Slices,
        zones: ZoneKeeper,
        queue: CallQueue,
        problems: Problems,
        *,
        warnings: Warnings,
        sweeps: Sweeps,
        get_run: GetRun,
        open_archive: OpenArchive,
        proposer: Proposer | None = None,
        waits_for: Callable[[Run], str] = lambda run: "",
        may_plan_zones: Callable[[], bool] = lambda: True,
    ) -> None:
        self._replica = replica
        self.spread: Callable[[bool, float], Awaitable[None]] | None = None  # set by `Services`
        self.writes = writes = JobWrites(replica, zones, may_plan_zones, problems)
        self.CreateJob = self._copied(writes.CreateJob)
        self.UpdateJob = self._copied(writes.UpdateJob)
        self.ApplyJobs = self._copied(writes.ApplyJobs)
        self.DeleteJob = self._copied(writes.DeleteJob)
        self.PauseJob = self._copied(writes.PauseJob)
        self.ResumeJob = self._copied(writes.ResumeJob)

        reads = JobReads(replica, slices, waits_for, problems, warnings.central_paging)
        self.names = reads.names
        self.GetJob = reads.GetJob
        self.ListJobs = reads.ListJobs
        self.ListOccurrences = reads.ListOccurrences
        self.AuditJobs = reads.AuditJobs
        self.ExplainOccurrence = reads.ExplainOccurrence

        self.ListProblems = problems.ListProblems
        self.ListWarnings = warnings.ListWarnings
        self.ListUndone = problems.undone.ListUndone
        reconciling = Reconciling(replica, slices, sweeps, reads.names)
        self.ReconcileRuns = self._copied(reconciling.ReconcileRuns)
        self.require_reconciled = reconciling.require_reconciled
        self.DismissFailures = Dismissals(replica, slices, problems.serving).DismissFailures
        self.RepairUndone = UndoneRepairs(
            replica, slices, problems.serving, reads.names
        ).RepairUndone

        preview = JobPreview(replica, slices)
        self.PreviewFireTimes = preview.PreviewFireTimes

        backfills = Backfills(replica, slices)
        self.BackfillJob = backfills.BackfillJob
        self.GetBackfill = backfills.GetBackfill
        self.CancelBackfill = backfills.CancelBackfill
        self.SkipHandled = HandledWork(replica, reads.names).SkipHandled

        self.triggers = triggers = Triggers(replica, queue, problems.serving, proposer)
        self.TriggerJob = triggers.TriggerJob
        self.TriggerJobLater = triggers.TriggerJobLater
        self.TriggerJobs = triggers.TriggerJobs
        self.trigger_streams = streams = TriggerStreams(replica, triggers)
        self.StreamTriggers = streams.StreamTriggers
        self.close = streams.close

        definitions = Definitions(replica, open_archive)
        self.ListJobChanges = definitions.ListJobChanges
        self.ListJobsAsOf = definitions.ListJobsAsOf

        self.CountLosses = LossCounts(replica, reads.names, open_archive).CountLosses
        self.EraseHistory = Erasing(replica, open_archive).EraseHistory

        keys = Keys(replica, get_run, open_archive)
        self.GetByKey = keys.GetByKey
        self.CancelByKey = keys.CancelByKey

    def _copied(
        self, write: Callable[[_Request, CallContext], Awaitable[_Response]]
    ) -> Callable[[_Request, CallContext], Awaitable[_Response]]:
        """Wraps a write handler, so that it waits for the other shards when necessary.

        Every shard has a copy of the subscriptions to all namespaces. If the write changes one, the
        wrapper waits briefly for the copies to be updated.
        """

        async def handle(request: _Request, context: CallContext) -> _Response:
            before = relay.originals(self._replica.state)
            response = await write(request, context)
            if self.spread is not None and relay.originals(self._replica.state) != before:
                await self.spread(False, context.timeout_s())
            return response

        return handle
