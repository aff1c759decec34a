"""JobService: maps each RPC to the part that implements it."""

from __future__ import annotations

from collections.abc import Callable

from tocsin_node.core.model import Run
from tocsin_node.leader.zones import ZoneKeeper
from tocsin_node.replica import Proposer, Replica
from tocsin_node.service._pages import (
    Slices,
)
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.jobs._backfills import Backfills
from tocsin_node.service.jobs._repairs import Repairs
from tocsin_node.service.jobs._triggers import Triggers
from tocsin_node.service.jobs.preview import JobPreview
from tocsin_node.service.jobs.reads import JobReads
from tocsin_node.service.jobs.writes import JobWrites
from tocsin_node.service.stalls.service import Stalls


class JobService:
    """The job RPCs of one replica."""

    def __init__(
        self,
        replica: Replica,
        slices: Slices,
        zones: ZoneKeeper,
        queue: CallQueue,
        stalls: Stalls,
        *,
        proposer: Proposer | None = None,
        waits_for: Callable[[Run], str] = lambda run: "",
        may_plan_zones: Callable[[], bool] = lambda: True,
    ) -> None:
        self.writes = writes = JobWrites(replica, zones, may_plan_zones, stalls)
        self.CreateJob = writes.CreateJob
        self.UpdateJob = writes.UpdateJob
        self.ApplyJobs = writes.ApplyJobs
        self.DeleteJob = writes.DeleteJob
        self.PauseJob = writes.PauseJob
        self.ResumeJob = writes.ResumeJob

        reads = JobReads(replica, slices, waits_for, stalls)
        self.names = reads.names
        self.GetJob = reads.GetJob
        self.ListJobs = reads.ListJobs
        self.ListOccurrences = reads.ListOccurrences
        self.AuditJobs = reads.AuditJobs
        self.ExplainOccurrence = reads.ExplainOccurrence

        self.ListStalls = stalls.ListStalls
        self.MoveRuns = stalls.MoveRuns

        preview = JobPreview(replica, slices)
        self.PreviewFireTimes = preview.PreviewFireTimes

        backfills = Backfills(replica, slices)
        self.BackfillJob = backfills.BackfillJob
        self.GetBackfill = backfills.GetBackfill
        self.CancelBackfill = backfills.CancelBackfill
        self.RepairJob = Repairs(replica, slices).RepairJob

        self.triggers = triggers = Triggers(replica, queue, proposer)
        self.TriggerJob = triggers.TriggerJob
        self.TriggerJobLater = triggers.TriggerJobLater
        self.TriggerJobs = triggers.TriggerJobs
        self.StreamTriggers = triggers.StreamTriggers
        self.close = triggers.close
