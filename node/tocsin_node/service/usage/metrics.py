"""Builds the Prometheus metrics for demand by queue and for usage by namespace."""

from itertools import islice

from prometheus_client.core import GaugeMetricFamily, Metric

from tocsin.v1.usage_pb2 import QueueDemand
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.planning.forecast import MINUTE_MS
from tocsin_node.service._pages import Slices
from tocsin_node.service.usage.service import UsageService

QUEUES_EVERY_S = 5.0
NAMESPACES_EVERY_S = 30.0
NAMES_MAX = 10_000  # most queues, and most namespaces, that get their own series
LOOKAHEAD_MINUTES = (5, 15)


class UsageMetrics:
    def __init__(self, service: UsageService, slices: Slices) -> None:
        self._service, self._slices = service, slices

    def export(self, metrics: Metrics, *, namespaces: bool) -> None:
        metrics.export_while_leading(self.of_queues, every_s=QUEUES_EVERY_S)
        if namespaces:
            metrics.export_while_leading(self.of_namespaces, every_s=NAMESPACES_EVERY_S)

    async def of_queues(self) -> list[Metric]:
        runs = _gauge("queue_demand", "Runs that are ready or running.", "queue", "state")
        upcoming = _gauge("queue_upcoming", "Runs that come due soon.", "queue", "within")
        peak = _gauge(
            "queue_upcoming_peak", "Upcoming runs in the busiest minute.", "queue", "within"
        )
        demand, pace = await self._service.demand(), self._slices.begin()
        for name in islice(sorted(demand.queues()), NAMES_MAX):
            for minutes in LOOKAHEAD_MINUTES:
                queue = QueueDemand(name=name)
                await pace.run(demand.fill(queue, minutes * MINUTE_MS, lambda namespace: True))
                upcoming.add_metric([name, f"{minutes}m"], queue.upcoming_count)
                peak.add_metric([name, f"{minutes}m"], queue.upcoming_peak_count)
            runs.add_metric([name, "ready"], queue.ready_count)
            runs.add_metric([name, "running"], queue.running_count)
            await pace.pause_if_expired()
        later = _gauge("queue_deferred_runs", "Runs that were triggered for later.", "queue")
        for name in islice(sorted({*demand.queues(), *demand.deferred}), NAMES_MAX):
            later.add_metric([name], demand.deferred[name])
            await pace.pause_if_expired()
        return [runs, upcoming, peak, later]

    async def of_namespaces(self) -> list[Metric]:
        """Returns each namespace's metrics. Most values are zero, and those are left out."""
        used = _gauge("namespace_usage", "Use of a shared limit.", "namespace", "resource")
        quotas = _gauge("namespace_quota", "Quota of a shared limit.", "namespace", "resource")
        limits = _gauge("shared_limit", "A limit that all namespaces share.", "resource")
        lateness = _gauge(
            "namespace_lateness_seconds",
            "Time from due time to first start, in the last hour.",
            "namespace",
            "percentile",
        )
        waits = _gauge(
            "namespace_longest_wait_seconds",
            "Time since the oldest run that has not started was due.",
            "namespace",
        )
        usage, pace = await self._service.usage(), self._slices.begin()
        for meter in usage.meters:
            if meter.limit:
                limits.add_metric([meter.resource.name], meter.limit)
        for name in islice(sorted(usage.names()), NAMES_MAX):
            for reading in usage.readings(name):
                for family, amount in (used, reading.used), (quotas, reading.quota):
                    if amount:
                        family.add_metric([name, reading.meter.resource.name], amount)
            if (started := usage.percentiles(name)) is not None:
                lateness.add_metric([name, "50"], started.p50_ms / 1000)
                lateness.add_metric([name, "99"], started.p99_ms / 1000)
            if wait_ms := usage.longest_wait_ms(name):
                waits.add_metric([name], wait_ms / 1000)
            await pace.pause_if_expired()
        return [used, quotas, limits, lateness, waits]


def _gauge(name: str, text: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"tocsin_{name}", f"{text[:-1]} (leader only).", labels=labels)
