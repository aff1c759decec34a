"""A node's Prometheus metrics, served at `/metrics` on its `http` address.

Only the current leader counts runs, so sums over all nodes are correct. Labels are queues and
outcomes, because the number of jobs and runs is unbounded. Only service/problems names jobs.
Without an `http` address, nothing is measured.
"""

import asyncio
import logging
import math
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

from prometheus_client import (
    Counter,
    Gauge,
)
from prometheus_client import Histogram as PlainHistogram
from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from tocsin_node.archive.records import Status
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.model import AttemptOutcome, Cause, Origin, Run, RunProgress, RunState
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.sharding import ShardState
from tocsin_node.core.store.state import State
from tocsin_node.monitoring.leader_series import LeaderSeries
from tocsin_node.monitoring.metrics_http import MetricsServer, Protection
from tocsin_node.monitoring.probes import Probes
from tocsin_node.monitoring.shard_label import ShardRegistry
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.loop_monitor import StallCause
from tocsin_node.runtime.tasks import cancel_and_wait, keep_running

REFRESH_S = 1.0
QUEUES_MAX = 100  # further ones are counted together, as `other`
SHORT_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
LONG_S = (0.01, 0.05, 0.1, 0.5, 1, 5, 15, 60, 300, 900, 3600, 6 * 3600, 24 * 3600)

log = logging.getLogger("tocsin_node.metrics")


@dataclass(frozen=True)
class Load:
    """Worker capacity and backlog, which only the leader knows.

    Attributes:
        slots, busy, stuck: totals over all connected workers.
        oldest_due_time_ms: the earliest due time of a ready, unassigned run; None if there is none.
    """

    workers: int
    slots: int
    busy: int
    oldest_due_time_ms: int | None
    stuck: int = 0


class Metrics:
    """One node's measurements.

    Args:
        address: `host:port` to serve on.
        load: asked once a second while this node leads.
    """

    def __init__(self, replica: Replica, *, address: str, load: Callable[[], Load]) -> None:
        self._replica = replica
        self._address = address
        self._load = load
        self.archive_status: Callable[[], Status] = Status
        self._server: MetricsServer | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._leader_series: list[LeaderSeries] = []
        self._queues: set[str] = set()  # queues that have their own label
        self.registry = registry = ShardRegistry(
            lambda: replica.config.shard_id if replica.state.sharding.is_sharded else None
        )
        self._runs = Counter(
            "tocsin_runs", "Finished runs.", ["queue", "outcome"], registry=registry
        )
        self._fire_delay = Histogram(
            "tocsin_fire_delay_seconds",
            "Time from an occurrence's due time to the creation of its run.",
            SHORT_S,
        )
        self._queue_wait = Histogram(
            "tocsin_queue_wait_seconds",
            "Time from a run becoming ready to its lease being granted.",
            SHORT_S,
        )
        self._duration = Histogram(
            "tocsin_run_duration_seconds",
            "Duration of the last attempt of a finished run.",
            LONG_S,
        )
        for histogram in (self._fire_delay, self._queue_wait, self._duration):
            registry.register(histogram)
        self._expired = Counter(
            "tocsin_lease_expired",
            "Attempts that ended because their lease expired.",
            registry=registry,
        )
        self._fenced = Counter(
            "tocsin_fenced", "Reports rejected because their lease had ended.", registry=registry
        )
        errors = Gauge(
            "tocsin_internal_errors",
            "Exceptions raised by state listeners on this node. Each one is a bug.",
            registry=registry,
        )
        errors.set_function(lambda: replica.listener_errors)
        self._leader_changes = Counter(
            "tocsin_raft_leader_changes", "Leader changes seen by this node.", registry=registry
        )
        self._loop_lag = PlainHistogram(
            "tocsin_event_loop_lag_seconds",
            "How late a periodic timer ran on the event loop.",
            buckets=SHORT_S,
            registry=registry,
        )
        self._stalls = Counter(
            "tocsin_event_loop_stalls",
            "Logged stalls of the event loop.",
            ["cause"],
            registry=registry,
        )
        for cause in StallCause:
            self._stalls.labels(cause)

        def gauge(name: str, text: str) -> Gauge:
            return Gauge(f"tocsin_{name}", text, registry=registry)

        self._leads = gauge("raft_is_leader", "1 on the leader, else 0.")
        self._term = gauge("raft_term", "The Raft term.")
        self._commit_index = gauge("raft_commit_index", "Highest committed log index.")
        self._applied_index = gauge("raft_applied_index", "Highest applied log index.")
        self._schema = gauge("schema", "The log format in use.")
        self._schema_held = gauge("schema_held", "1 while this node holds back a newer schema.")
        self._jobs = gauge("jobs", "Stored jobs.")
        self._active = gauge("active_runs", "Unfinished runs.")
        self._dead_letters = gauge("dead_letters", "Retained runs in the FAILED state.")
        self._alerts = gauge("alerts", "Jobs that have not succeeded in time or cannot be planned.")
        self._dropped_events = gauge("dropped_events", "Events dropped for existing subscriptions.")
        self._dropped_runs = gauge(
            "dropped_runs", "Failed triggered runs that were dropped, until they are dismissed."
        )
        self._stored, self._stored_limit = (
            Gauge(name, text, ["kind"], registry=registry)
            for name, text in (
                ("tocsin_stored_bytes", "Size of stored outputs, payloads and checkpoints."),
                ("tocsin_stored_bytes_limit", "Limit of tocsin_stored_bytes; 0 if there is none."),
            )
        )
        self._alarms = Gauge(
            "tocsin_alarms",
            "Active alarms on this node; tocsin cluster status describes them.",
            ["kind"],
            registry=registry,
        )
        self._shards = Gauge(
            "tocsin_shard_active", "1 for each active shard (home only).", ["id"], registry=registry
        )
        self._archive_size = gauge("archive_bytes", "Size of the archive; 0 if it is off.")
        self._archive_reach = gauge("archive_reach_seconds", "How far back the archive's runs go.")
        self._archive_lag = gauge("archive_lag_seconds", "Wait of the oldest unarchived log entry.")
        self._archive_gaps = gauge("archive_gaps", "Periods that the archive may lack.")
        self._workers = gauge("workers", "Connected workers (leader only).")
        self._standbys = gauge("standbys", "Standby streams that workers hold on this node.")
        self._slots = Gauge(
            "tocsin_slots", "Worker slots (leader only).", ["state"], registry=registry
        )
        self._skew = Gauge(
            "tocsin_clock_skew_seconds",
            "Wall clock minus cluster time, for each node that this node has measured.",
            ["node"],
            registry=registry,
        )
        self._clock_known = gauge(
            "clock_known",
            "0 on a leader that cannot fire jobs because cluster time is unknown, otherwise 1.",
        )
        self.certificate_expiry = Gauge(
            "tocsin_certificate_expiry_timestamp_seconds",
            "When this node's certificate, and the first of its CAs, expire.",
            ["certificate"],
            registry=registry,
        )
        self._oldest = gauge(
            "oldest_due_age_seconds",
            "Time since the oldest ready, unassigned run was due (leader only).",
        )

    def export_while_leading(
        self,
        compute: Callable[[], Awaitable[list[Metric]]],
        *,
        every_s: float,
        every_s_max: float = 0,
    ) -> None:
        """Adds series that take some work to compute. Call it before `start`."""
        series = LeaderSeries(self._replica, compute, every_s=every_s, every_s_max=every_s_max)
        self._leader_series.append(series)
        self.registry.register(series)

    def start(self, protection: Protection | None = None) -> None:
        """Begins to count and to serve.

        Raises:
            OSError: the address is in use.
        """
        probes = Probes(self._replica)
        paths = {"/livez": probes.liveness, "/readyz": probes.readiness}
        paths["/standbyz"] = probes.standbys
        self._server = MetricsServer(self._address, self.registry, protection, paths)
        self.watch()
        self._tasks = [
            keep_running(self._refresh_often, "refreshing the gauges"),
            keep_running(probes.run, "sampling the health probes"),
            *(keep_running(each.run, "computing metrics") for each in self._leader_series),
        ]

    def watch(self) -> None:
        """Begins to count."""
        self._find_queues(self._replica.state)()
        self._replica.derive(self._find_queues)
        self._replica.subscribe(self._on_changes)
        self._replica.engine.subscribe(lambda event: self._on_leader(event.kind))

    async def stop(self) -> None:
        """Ends the thread; what was counted stays readable in `registry`."""
        await cancel_and_wait(*self._tasks)
        if self._server is not None:
            await asyncio.to_thread(self._server.close)

    def observe_loop(self, lag_s: float, stall: StallCause | None) -> None:
        self._loop_lag.observe(lag_s)
        if stall is not None:
            self._stalls.labels(stall).inc()

    def _on_leader(self, kind: str) -> None:
        if kind == "leader_changed" and self._replica.engine.leader_id is not None:
            self._leader_changes.inc()

    def _find_queues(self, state: State) -> Callable[[], None]:
        """Scans a loaded state; the returned function starts the series of its queues."""
        queues = {job.template.queue for job in state.jobs.values()}
        return lambda: self._add_queues(queues)

    def _add_queues(self, queues: set[str]) -> None:
        for queue in sorted(queues - self._queues):
            self._label(queue)

    def _on_changes(self, changes: Changes) -> None:
        # On followers too: their series must exist before they become leader.
        if not changes.restored and changes.edited:
            jobs = changes.state.jobs
            self._add_queues({jobs[name].template.queue for name in changes.edited if name in jobs})
        if not self._replica.engine.is_serving:
            return
        index = changes.index
        groups: dict[tuple[int, int, Cause, bool, str], list[Run]] = {}  # by what `_count` reads
        for run in changes.latest_runs:
            if run.stage.revision == index:  # otherwise an earlier entry changed it
                origin = run.origin
                is_new = origin.create_index == index
                key = id(run.stage), origin.due_time_ms, origin.cause, is_new, run.template.queue
                groups.setdefault(key, []).append(run)
        for (*_, queue), runs in groups.items():
            self._count(runs[0].origin, runs[0].stage, self._label(queue), index, len(runs))

    def _count(
        self, origin: Origin, stage: RunProgress, queue: str, index: int, count: int
    ) -> None:
        """Updates the metrics for `count` runs that one entry changed in the same way."""
        if origin.create_index == index and origin.cause in (Cause.SCHEDULE, Cause.MISFIRE):
            delay_s = _seconds(origin.due_time_ms, origin.create_time_ms)
            self._fire_delay.observe(queue, delay_s, count)
        if stage.lease is not None and stage.lease.token == index:
            ready_ms = max(stage.ready_time_ms, origin.due_time_ms)
            wait_s = _seconds(ready_ms, self._replica.state.time_ms)
            self._queue_wait.observe(queue, wait_s, count)
        last = stage.attempts[-1] if stage.attempts else None
        if (
            last is not None
            and last.end_index == index
            and last.outcome is AttemptOutcome.LEASE_EXPIRED
        ):
            self._expired.inc(count)
        if stage.refused and stage.refused[-1].index == index:
            self._fenced.inc(count)
        if stage.end_index == index and stage.state in _ENDS:
            self._runs.labels(queue, _ENDS[stage.state]).inc(count)
            if last is not None:
                duration_s = _seconds(last.start_time_ms, last.end_time_ms)
                self._duration.observe(queue, duration_s, count)

    def _label(self, queue: str) -> str:
        """The label for a queue: its name for the first QUEUES_MAX queues, and then `other`."""
        if queue not in self._queues:
            if len(self._queues) >= QUEUES_MAX:
                return "other"
            self._queues.add(queue)
            self._start_series(queue)
            if len(self._queues) == QUEUES_MAX:
                self._start_series("other")
        return queue

    def _start_series(self, queue: str) -> None:
        """Exports zeros, without which Prometheus' `increase()` misses the first event."""
        for outcome in _ENDS.values():
            self._runs.labels(queue, outcome)
        for histogram in (self._fire_delay, self._queue_wait, self._duration):
            histogram.observe(queue, 0.0, count=0)

    async def _refresh_often(self) -> None:
        failing = False
        while True:
            try:
                self.refresh()
                failing = False
            except Exception:  # if this loop ended, the gauges would keep their old values
                if not failing:
                    log.exception("cannot refresh the gauges; trying again")
                failing = True
            await asyncio.sleep(REFRESH_S)

    def refresh(self) -> None:
        """Updates the gauges on the event loop. The HTTP threads only read them."""
        engine, state = self._replica.engine, self._replica.state
        leads = engine.is_serving
        self._leads.set(leads)
        self._term.set(engine.term)
        self._commit_index.set(engine.commit_index)
        self._applied_index.set(engine.applied_index)
        self._schema.set(state.schema)
        held = self._replica.config.held_schema
        self._schema_held.set(held > 0 and max(held, state.schema) < SCHEMA)
        self._jobs.set(len(state.jobs))
        self._active.set(len(state.waiting) + len(state.leases))
        self._dead_letters.set(state.failed_count)
        for kind, used, most in (
            ("outputs", state.usage.output_bytes, state.byte_limits.outputs),
            ("payloads", capacity.payload_bytes(state), state.byte_limits.payloads),
            ("checkpoints", state.usage.checkpoint_bytes, state.byte_limits.checkpoints),
        ):
            self._stored.labels(kind).set(used)
            self._stored_limit.labels(kind).set(most)
        self._alerts.set(state.alerts.count())
        self._dropped_events.set(sum(each.count for each in state.dropped_events.values()))
        self._dropped_runs.set(sum(each.count for each in state.dropped_runs.values()))
        for kind, alarms in self._replica.alarms.by_kind(leads=leads).items():
            self._alarms.labels(kind).set(len(alarms))
        for shard in () if state.sharding.shard_id else state.sharding.shards.values():
            self._shards.labels(shard.id).set(shard.state is ShardState.ACTIVE)
        archive = self.archive_status()
        self._archive_size.set(archive.size_bytes)
        self._archive_reach.set(archive.reach_ms / 1_000)
        self._archive_lag.set(archive.lag_ms / 1_000)
        self._archive_gaps.set(archive.gap_count)
        load = self._load() if leads else Load(0, 0, 0, None)
        self._workers.set(load.workers)
        self._standbys.set(self._replica.engine.fitness().standbys)
        self._slots.labels("busy").set(load.busy)
        self._slots.labels("free").set(load.slots - load.busy - load.stuck)
        self._slots.labels("stuck").set(load.stuck)
        clock = self._replica.clock
        self._clock_known.set(clock.is_known)
        for node_id in engine.members.committed.removed:
            self._skew.remove(node_id)
        for node_id in engine.members:
            skew_ms = clock.skew_ms(node_id)
            if skew_ms is not None:
                self._skew.labels(node_id).set(skew_ms / 1_000)
        oldest_ms = load.oldest_due_time_ms
        now_ms = self._replica.clock.now_ms()
        self._oldest.set(0 if oldest_ms is None else _seconds(oldest_ms, now_ms))


class Histogram(Collector):
    """A histogram of durations by queue, which can record many equal observations in one call.

    The event loop updates it, and the HTTP threads read it.
    """

    def __init__(self, name: str, text: str, bounds_s: Sequence[float]) -> None:
        self._name, self._text = name, text
        self._bounds_s = (*bounds_s, math.inf)
        self._counts: dict[str, list[int]] = {}  # per bucket, not cumulative
        self._sums_s: dict[str, float] = {}

    def observe(self, queue: str, seconds: float, count: int) -> None:
        if queue not in self._counts:
            self._sums_s[queue], self._counts[queue] = 0.0, [0] * len(self._bounds_s)
        self._sums_s[queue] += seconds * count
        self._counts[queue][bisect_left(self._bounds_s, seconds)] += count

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(self._name, self._text, labels=["queue"])
        for queue, counts in list(self._counts.items()):
            up_to = zip(map(floatToGoString, self._bounds_s), accumulate(counts), strict=True)
            family.add_metric([queue], list(up_to), self._sums_s[queue])
        yield family


_ENDS = {
    RunState.SUCCEEDED: "succeeded",
    RunState.FAILED: "failed",
    RunState.CANCELLED: "cancelled",
}


def _seconds(from_ms: int, to_ms: int) -> float:
    return max(to_ms - from_ms, 0) / 1000
