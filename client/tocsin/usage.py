"""`tocsin.usage` describes what namespaces use, and how much work queues have for workers."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta


class UsageStatus(enum.StrEnum):
    """How urgently a namespace, or one of its resources, needs attention.

    Attributes:
        UNSPECIFIED: A status that this client does not know.
        OK: Nothing is wrong.
        NEAR_LIMIT: It uses 80 % of a quota, or a tenth of a cluster limit that is 80 % full.
        LATE: Its longest wait or the 99th percentile of its lateness exceeds one minute.
        AT_LIMIT: A quota or a cluster limit leaves it no room.
    """

    UNSPECIFIED = "UNSPECIFIED"
    OK = "OK"
    NEAR_LIMIT = "NEAR_LIMIT"
    LATE = "LATE"
    AT_LIMIT = "AT_LIMIT"


@dataclass(frozen=True, kw_only=True)
class ResourceUsage:
    """A namespace's use of one shared limit.

    Attributes:
        name: A stable name, such as `pending_runs`.
        label: The name for people, in the plural.
        in_bytes: The amounts are bytes rather than counts.
        evicts: When the limit is full, old items are evicted and nothing is rejected.
        per_node: Each node has its own limit. The amounts are those of the node that answered.
        used: What the namespace uses. None if only the web processes count it.
        quota: The most that the namespace may use. 0 means no quota.
        cluster_limit: The limit that all namespaces share. 0 means no limit, or an unknown one.
        cluster_used: What all namespaces use. None unless the caller may see totals.
        status: OK, NEAR_LIMIT or AT_LIMIT.
    """

    name: str
    label: str
    in_bytes: bool
    evicts: bool
    per_node: bool
    used: int | None
    quota: int
    cluster_limit: int
    cluster_used: int | None
    status: UsageStatus


@dataclass(frozen=True, kw_only=True)
class Lateness:
    """The time from due time to first start, over the last hour.

    Attributes:
        run_count: The number of runs that started, without retries and backfills.
        p50, p90, p99: Percentiles, rounded up by at most a third or 10 milliseconds.
        max: The greatest lateness.
    """

    run_count: int
    p50: timedelta
    p90: timedelta
    p99: timedelta
    max: timedelta


@dataclass(frozen=True, kw_only=True)
class NamespaceUsage:
    """The usage, limits and lateness of a namespace.

    Attributes:
        name: The namespace.
        status: The most urgent status that applies.
        problems: The reasons for a status other than OK, for people, most urgent first.
        resources: One entry for each shared limit.
        max_priority: The cap on the priority of its runs. None means no cap.
        paused: Whether the namespace is paused.
        running_count: The number of leased runs.
        max_concurrent_runs: The most runs that can be leased at once. 0 means no limit.
        lateness: None if no run started recently.
        longest_wait: The time since the oldest run that has not started was due, if there is one.
    """

    name: str
    status: UsageStatus
    problems: tuple[str, ...]
    resources: tuple[ResourceUsage, ...]
    max_priority: int | None
    paused: bool
    running_count: int
    max_concurrent_runs: int
    lateness: Lateness | None
    longest_wait: timedelta | None

    @property
    def by_name(self) -> Mapping[str, ResourceUsage]:
        """The resources by their names."""
        return {resource.name: resource for resource in self.resources}


@dataclass(frozen=True, kw_only=True)
class QueueDemand:
    """The work that a queue has for workers, now and soon.

    Attributes:
        name: The queue.
        ready_count: Runs that a free worker could start now. It leaves out those that a pause, a
            limit, a concurrency key, another run of the job or a delay keeps waiting.
        running_count: The number of leased runs.
        upcoming_count: Occurrences and retries that come due within the lookahead, unless their
            queue or namespace is paused.
        upcoming_peak_count: The most of those in one minute, capped by the limits of the queue and
            the namespaces.
    """

    name: str
    ready_count: int
    running_count: int
    upcoming_count: int
    upcoming_peak_count: int
