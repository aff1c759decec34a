"""Builds all services of one Raft group."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial

from tocsin_node.core.access import NamespacePolicy
from tocsin_node.group import RaftGroup
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service._tzdata import Tzdata
from tocsin_node.service.access.service import AccessService
from tocsin_node.service.calendars import CalendarService
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.cluster import ClusterService
from tocsin_node.service.fence import FenceService
from tocsin_node.service.history.runs import ArchivedRuns
from tocsin_node.service.jobs.service import JobService
from tocsin_node.service.jobs.writes import ClaimQueues
from tocsin_node.service.members import ShardHooks
from tocsin_node.service.overview.service import OverviewService
from tocsin_node.service.problems.reminders import Reminders
from tocsin_node.service.problems.series import JobSeries
from tocsin_node.service.problems.service import Problems
from tocsin_node.service.queues import QueueService, Sharing
from tocsin_node.service.run_logs import LogService
from tocsin_node.service.runs.service import RunService
from tocsin_node.service.usage.metrics import UsageMetrics
from tocsin_node.service.usage.service import UsageService
from tocsin_node.service.warnings.service import Warnings
from tocsin_node.service.workers.service import WorkerService
from tocsin_node.service.workers.uncovered import UncoveredWorkers


@dataclass(frozen=True, kw_only=True)
class ShardSteps:
    """The steps of calls that involve other shards. `shards/` implements them, a layer above."""

    members: ShardHooks
    around_backup: Callable[[], AbstractAsyncContextManager[None]]
    sharing: Sharing
    claim_queues: ClaimQueues
    prepare_grant: Callable[[Iterable[NamespacePolicy], float, bool], Awaitable[None]]
    spread: Callable[[bool, float], Awaitable[None]]


class Services:
    """The RPC services of one Raft group.

    Create them before the Raft engine starts, so that they build their indexes while the stored
    state is loaded.
    """

    def __init__(self, group: RaftGroup, queue: CallQueue, shards: ShardSteps) -> None:
        replica, dispatcher = group.replica, group.dispatcher
        self.slices = slices = Slices(replica.clock)
        open_archive = partial(ArchivedRuns, replica, group.archive, slices)

        def job_names() -> SortedNames:
            return self.jobs.names()  # That service is created below.

        self.runs = RunService(
            replica,
            slices,
            dispatcher,
            open_archive,
            job_names=job_names,
            knows_leader=lambda: group.leadership.leader_id is not None,
        )
        self.problems = Problems(replica, slices, dispatcher.serving, job_names)
        self.warnings = Warnings(replica, slices, self.problems, job_names)
        self.jobs = JobService(
            replica,
            slices,
            group.zones,
            queue,
            self.problems,
            warnings=self.warnings,
            sweeps=self.runs.changes.sweeps,
            get_run=self.runs.reads.read,
            open_archive=open_archive,
            proposer=dispatcher,
            waits_for=dispatcher.explain,
            may_plan_zones=lambda: group.fitness.may_plan_zones,
        )
        self.overview = OverviewService(
            replica, slices, self.jobs.names, self.problems, open_archive
        )
        self.logs = LogService(replica, open_archive, dispatcher.is_crowded)
        self.workers = WorkerService(replica, dispatcher, group.leases, self.logs)
        self.queues = QueueService(
            replica,
            slices,
            workers=lambda: list(dispatcher.sessions),
            job_names=self.jobs.names,
            require_reconciled=self.jobs.require_reconciled,
        )
        self.usage = UsageService(replica, slices, dispatcher.sessions.awaits_slot)
        self.usage_metrics = UsageMetrics(self.usage, slices)
        self.job_series = JobSeries(replica, slices, dispatcher, self.jobs.names)
        self.reminders = Reminders(replica, dispatcher, self.jobs.names)
        group.leadership.add(group.outside_safe_mode(self.reminders))
        self.access = AccessService(replica, slices)
        self.fences = FenceService(replica)
        self.calendars = CalendarService(replica, slices, group.zones)
        self.cluster = ClusterService(
            replica,
            group.leadership,
            group.fitness,
            Tzdata(replica, group.fitness, group.zones, slices),
            folder=replica.config.node_data_dir(group.engine.node_id),
            worker_count=dispatcher.sessions.count,
        )
        self.cluster.shards = shards.members
        self.cluster.around_backup = shards.around_backup
        self.cluster.standby_warnings = UncoveredWorkers(replica, dispatcher).warnings
        self.queues.sharing = shards.sharing
        self.jobs.writes.claim_queues = shards.claim_queues
        self.access.prepare_grant = shards.prepare_grant
        self.access.spread = self.jobs.spread = shards.spread

    def forget_scans(self) -> None:
        """Drops the cached summaries, which are outdated once a namespace has moved in or out."""
        self.overview.forget()
        self.problems.forget()
        self.warnings.forget()
        self.usage.forget()

    async def close(self) -> None:
        """Ends trigger streams and watches, which would otherwise delay shutdown."""
        self.jobs.close()
        self.overview.close()
        self.problems.close()
        self.warnings.close()
        self.usage.close()
        self.logs.relay.close()
        self.access.issuers.close()
        await self.runs.close()
