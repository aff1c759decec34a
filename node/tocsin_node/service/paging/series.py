"""Builds the series of the jobs that need attention."""

from __future__ import annotations

from collections.abc import Callable

from prometheus_client.core import GaugeMetricFamily, Metric

from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.replica import Replica
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service.job_scope import batches
from tocsin_node.service.paging.problems import Problem, ProblemScan
from tocsin_node.service.paging.shares import Shares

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

    def export(self, metrics: Metrics) -> None:
        if self._replica.config.metrics.jobs:
            metrics.export_while_leading(self.compute, every_s=EVERY_S, every_s_max=EVERY_S_MAX)

    async def compute(self) -> list[Metric]:
        knew_workers = self._knows_workers()
        replica = self._replica
        scan = ProblemScan(replica.state, replica.clock.now_ms(), self._dispatcher.serving)
        shares = Shares()
        pace = self._slices.begin()
        for problem in scan.steps(batches(self._names())):
            if problem is not None:
                shares.add(problem)
            await pace.pause_if_expired()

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
        for share in shares.divided():
            for problem in share.named:
                named.add_sample(named.name, self._labels(share.namespace, problem), 1)
            if share.count > len(share.named):
                omitted.add_metric([share.namespace, share.kind], share.count - len(share.named))
            await pace.pause_if_expired()
        return [named, omitted, complete]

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
