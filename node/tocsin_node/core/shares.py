"""The limits that namespaces share, and how each behaves when it is full.

This module reads no state, so it also serves limits that are local to a node. For the replicated
resources, `rules/resources/capacity.py` reads usage and rejects requests, and
`rules/resources/eviction.py` evicts.
"""

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass


class WhenFull(enum.StrEnum):
    EVICT = "evict"  # evict from the namespace that uses the most
    REFUSE = "refuse"  # reject additions; see `room`


@dataclass(frozen=True, eq=False)
class Resource:
    """One row of the table of shared limits."""

    name: str  # used in APIs and metrics, so it must not change
    label: str  # plural, for messages
    when_full: WhenFull
    setting: str = ""  # its key under `limits` in the cluster file; empty if the limit is fixed
    quota: str = ""  # the field of `NamespacePolicy` that bounds one namespace
    in_bytes: bool = False
    replicated: bool = True  # if False, each node counts usage and enforces the limit separately

    def amount(self, amount: int) -> str:
        """An amount for messages, such as `1 job`, `5 jobs` or `64MiB of payloads`."""
        if self.in_bytes:
            return f"{size_text(amount)} of {self.label}"
        if amount == 1:
            return "1 " + re.sub(r"(?<=ch)es\b|(?<!s)s\b", "", self.label, count=1)
        return f"{amount} {self.label}"


def size_text(size: int) -> str:
    """A size for messages: `900 bytes`, `1.5KiB`, `64MiB`."""
    for unit, unit_bytes in ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10):
        if size >= unit_bytes:
            return f"{size / unit_bytes:.1f}".removesuffix(".0") + unit
    return "1 byte" if size == 1 else f"{size} bytes"


_EVICT, _REFUSE = WhenFull.EVICT, WhenFull.REFUSE

JOBS = Resource("jobs", "jobs", _REFUSE, "jobs", "max_jobs")
PENDING_RUNS = Resource("pending_runs", "pending runs", _REFUSE, "pending_runs", "max_pending_runs")
PAYLOADS = Resource(
    "payloads", "payloads", _REFUSE, "total_payloads", "max_payload_bytes", in_bytes=True
)
CHECKPOINTS = Resource(
    "checkpoints",
    "checkpoints",
    _REFUSE,
    "total_checkpoints",
    "max_checkpoint_bytes",
    in_bytes=True,
)
FENCES = Resource("fences", "fences", _REFUSE, "fences", "max_fences")
CALENDARS = Resource("calendars", "calendars", _REFUSE, quota="max_calendars")
BACKFILLS = Resource("backfills", "active backfills", _REFUSE, quota="max_backfills")
FINISHED_RUNS = Resource("finished_runs", "finished runs", _EVICT, "finished_runs")
OUTPUTS = Resource("outputs", "outputs", _EVICT, "total_outputs", in_bytes=True)
REQUEST_IDS = Resource("request_ids", "request ids", _EVICT)
DEFINITION_EVENTS = Resource("definition_events", "access log events about definitions", _EVICT)
RUN_EVENTS = Resource("run_events", "access log events about runs", _EVICT)
WATCHES = Resource("watches", "watches", _REFUSE, quota="max_watches", replicated=False)
LOG_FOLLOWERS = Resource(
    "log_followers", "log followers", _REFUSE, quota="max_log_followers", replicated=False
)
QUEUED_REQUESTS = Resource(
    "queued_requests", "queued requests", _REFUSE, quota="max_queued_requests", replicated=False
)
RUN_LOGS = Resource("run_logs", "run logs", _EVICT, in_bytes=True, replicated=False)

RESOURCES = (
    JOBS,
    PENDING_RUNS,
    PAYLOADS,
    CHECKPOINTS,
    FENCES,
    CALENDARS,
    BACKFILLS,
    FINISHED_RUNS,
    OUTPUTS,
    REQUEST_IDS,
    DEFINITION_EVENTS,
    RUN_EVENTS,
    WATCHES,
    LOG_FOLLOWERS,
    QUEUED_REQUESTS,
    RUN_LOGS,
)

# The resources below have no quota per namespace, and usage reports leave them out.
HOSTS = Resource("hosts", "hosts", _REFUSE)
SIGN_IN_SESSIONS = Resource("sign_in_sessions", "sign-in sessions", _REFUSE)
TRIGGER_STREAMS = Resource("trigger_streams", "trigger streams", _REFUSE, replicated=False)
WORKER_SESSIONS = Resource("worker_sessions", "worker sessions", _REFUSE, replicated=False)
RELAYED_STREAMS = Resource("relayed_streams", "relayed streams", _REFUSE, replicated=False)
BULK_OPERATIONS = Resource("bulk_operations", "bulk operations", _REFUSE, replicated=False)


def room(*, limit: int, total: int, held: int) -> int:
    """How much a namespace may add to a resource that rejects additions when it is full.

    Any namespace may add up to the limit. Beyond it, up to `ceiling`, only namespaces that use less
    than a tenth of the limit may add.

    Args:
        total: the usage of all namespaces.
        held: the usage of this namespace.
    """
    return max(0, (limit if is_large(limit=limit, held=held) else ceiling(limit)) - total)


def step_room(*, limit: int, total: int, held: int) -> int:
    """How many items a namespace may add in one batch to a resource with a shared limit.

    Any namespace may fill the resource up to the limit. Beyond that, up to `ceiling`, a namespace
    may grow only until it uses a tenth of the limit. Unlike `room`, this also keeps a single large
    batch from taking the namespace past that tenth.
    """
    to_tenth = -(-limit // 10) - held
    return max(0, limit - total, min(to_tenth, ceiling(limit) - total))


def is_large(*, limit: int, held: int) -> bool:
    """Whether a namespace holds a tenth of a limit or more."""
    return 10 * held >= limit


def ceiling(limit: int) -> int:
    """125 % of a limit: the total at which every namespace is refused."""
    return limit + limit // 4


def largest(held: Mapping[str, int]) -> str:
    """The namespace that holds the most, the first by name among equals; "" if there is none.

    This reads every namespace. To evict repeatedly, use `store.ranking.Ranking`.
    """
    most = max(held.values(), default=0)
    return min([name for name, amount in held.items() if amount == most], default="")


def is_full(resource: Resource, *, limit: int, total: int) -> bool:
    """Whether usage has reached a limit.

    A limit in bytes counts as reached from 98 %, because large writes fail before 100 %.
    """
    return 0 < (limit - limit // 50 if resource.in_bytes else limit) <= total


def full_alarm(resource: Resource, held: Mapping[str, int]) -> str:
    """The alarm text for a resource that is full and rejects additions.

    The text omits the current usage, so that it does not keep changing.
    """
    setting = f" (limits.{resource.setting})" if resource.setting else ""
    how = "at least 98 % used" if resource.in_bytes else "reached"
    return f"the limit on {resource.label}{setting} is {how}; {named(largest(held))} holds the most"


class Holdings(dict[str, int]):
    """The usage of one resource by namespace, and its total. Change it only with `add`."""

    __slots__ = ("total",)

    def __init__(self) -> None:
        self.total = 0

    def __missing__(self, namespace: str) -> int:
        return 0

    def add(self, namespace: str, amount: int) -> None:
        """Adds to a namespace's usage, or subtracts a negative amount."""
        self.total += amount
        if held := self.get(namespace, 0) + amount:
            self[namespace] = held
        else:
            self.pop(namespace, None)


class LocalLimit:
    """A shared limit that one process enforces.

    Usage is counted per "holder", which is a namespace or `@principal`.
    """

    def __init__(self, resource: Resource, limit: int) -> None:
        self.resource = resource
        self.limit = limit
        self.held = Holdings()

    @property
    def is_full(self) -> bool:
        return self.held.total >= self.limit

    def refusal(self, holder: str, amount: int, quota: int) -> str:
        """Why a holder may not add an amount; empty if it may. A quota of 0 means none."""
        held = self.held[holder]
        if quota and held + amount > quota:
            most = self.resource.amount(quota)
            return f"{named(holder)} has reached its limit of {most} on this node"
        if amount > room(limit=self.limit, total=self.held.total, held=held):
            return f"{self._at_limit()}, and {named(holder)} holds {held} of them"
        return ""

    def alarm(self) -> str:
        return f"{self._at_limit()}; {named(largest(self.held))} holds the most"

    def _at_limit(self) -> str:
        return f"this node is at its limit of {self.resource.amount(self.limit)}"


def named(holder: str) -> str:
    """Returns the words for a user of a shared limit in a message, such as `namespace billing`.

    `holder` is a namespace, `@principal`, or a ready phrase such as `queue web`.
    """
    if holder == "@":
        return "the group of callers that name no namespace"
    if holder.startswith("@"):
        return f"principal {holder[1:]}"
    return holder if " " in holder else f"namespace {holder}"
