"""Builds the series of the jobs that need attention."""

from collections.abc import Callable, Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service._problem import Kind, Problem
from tocsin_node.service.job_scope import batches
from tocsin_node.service.problems.scan import ProblemScan
from tocsin_node.service.problems.shares import Share, Shares

EVERY_S = 15.0
EVERY_S_MAX = 60.0  # The waits in deploy/prometheus/paging.yml must be longer.


class JobSeries:
    def __init__(
        self,
        replica: Replica,
        slices: Slices,
        dispatcher: Dispatcher,
        names: Callable[[], SortedNames],
    ) -> None:
        self._replica = replica
        self._slices = slices
        self._dispatcher = dispatcher
        self._names = names
        self._label_names = replica.config.metrics.label_names()
        self._recorded: set[tuple[str, str]] = set()  # blocked jobs, with their causes

    def export(self, metrics: Metrics) -> None:
        if self._replica.config.metrics.jobs:
            metrics.export_while_leading(self.compute, every_s=EVERY_S, every_s_max=EVERY_S_MAX)

    async def compute(self) -> list[Metric]:
        knew_workers = self._knows_workers()
        replica = self._replica
        now_ms = replica.clock.now_ms()
        scan = ProblemScan(replica.state, now_ms, self._dispatcher.serving)
        pace = self._slices.begin()
        # Undone work can last for weeks, so it must not use up the series of other problems.
        undone = await _shares_of(scan.undone(), pace)
        others = await _shares_of(scan.steps(batches(self._names())), pace)

        complete = GaugeMetricFamily(
            "tocsin_job_scan_complete",
            "0 while workers are reconnecting, so that missing ones are unknown (leader only).",
            int(knew_workers and self._knows_workers()),
        )
        named = GaugeMetricFamily(
            "tocsin_job_needs_attention", "1 for each job and kind of problem (leader only)."
        )
        omitted = GaugeMetricFamily(
            "tocsin_omitted_jobs",
            "Jobs that need attention, beyond the limits on series (leader only).",
            labels=["tocsin_namespace", "kind"],
        )
        counts = GaugeMetricFamily(
            "tocsin_job_undone_count", "A job's undone work that needs attention (leader only)."
        )
        times = GaugeMetricFamily(
            "tocsin_job_undone_time_seconds",
            "When a job's newest undone work failed or entered its list (leader only).",
        )
        blocked = set[tuple[str, str]]()
        for share in undone + others:
            if share.kind == Kind.BLOCKED:
                blocked.update((each.job.name, each.cause) for each in share.named)
            for problem in share.named:
                named.add_sample(named.name, self._labels(share.namespace, problem), 1)
                if problem.undone_count:
                    labels = {"tocsin_namespace": share.namespace, "tocsin_job": problem.job.name}
                    counts.add_sample(counts.name, labels, problem.undone_count)
                    times.add_sample(times.name, labels, problem.news_ms / 1_000)
            if share.count > len(share.named):
                omitted.add_metric([share.namespace, share.kind], share.count - len(share.named))
            await pace.pause_if_expired()
        await self._record_time(blocked, now_ms)
        return [named, omitted, counts, times, self._dashboard(), complete]

    def _dashboard(self) -> Metric:
        dashboard = GaugeMetricFamily(
            "tocsin_dashboard_info",
            "The dashboard that alerts link to (leader only).",
            labels=["url"],
        )
        if url := self._replica.config.dashboard_url(self._replica.engine.node_id):
            dashboard.add_metric([url], 1)
        return dashboard

    async def _record_time(self, blocked: set[tuple[str, str]], now_ms: int) -> None:
        """Makes sure that the log has an entry from after these jobs became blocked.

        A leader that has just restarted takes all the time since the last entry for an outage. In a
        quiet cluster, that would set the jobs' clocks back and resolve their alerts.
        """
        state = self._replica.state
        is_quiet = state.time_ms < now_ms
        if is_quiet and not blocked <= self._recorded:
            try:
                await self._replica.record_time()
            except RaftError:
                return  # The next scan tries again.
        self._recorded = blocked

    def _knows_workers(self) -> bool:
        return self._dispatcher.started and not self._dispatcher.sessions.returns.awaits_fleet()

    def _labels(self, namespace: str, problem: Problem) -> dict[str, str]:
        names = self._label_names
        return {
            "tocsin_namespace": namespace,
            "tocsin_job": problem.job.name,
            "kind": problem.kind,
            "cause": problem.cause,
            **{names[key]: value for key, value in problem.job.template.labels if key in names},
        }


async def _shares_of(problems: Iterator[Problem | None], pace: TimeSlice) -> list[Share]:
    """Divides one budget of series among some problems."""
    shares = Shares()
    for problem in problems:
        if problem is not None:
            shares.add(problem)
        await pace.pause_if_expired()
    return list(shares.divided())
