"""`tocsin.shards` describes the shards of a cluster, and moves of namespaces between them."""

import contextlib
import enum
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime

# Collects the shards that calls leave out. None while results must be complete.
_missing: ContextVar[set[int] | None] = ContextVar("missing", default=None)


class ShardState(enum.StrEnum):
    """The stage of a shard's life.

    Attributes:
        UNSPECIFIED: A state that this client does not know.
        FOUNDING: Its processes are starting. It takes no namespaces yet.
        ACTIVE: It can own namespaces.
    """

    UNSPECIFIED = "UNSPECIFIED"
    FOUNDING = "FOUNDING"
    ACTIVE = "ACTIVE"


@dataclass(frozen=True, kw_only=True)
class Shard:
    """A Raft group with one process on each member.

    Attributes:
        id: 0 for the home shard. An ID is never reused.
        port_offset: Added to each member's raft, api and http port.
        state: Whether it can own namespaces yet.
        api_addresses: By member ID.
        raft_addresses: By member ID.
        http_addresses: By member ID, for the members that have one.
        error: Why the shard did not answer. If set, the following attributes are empty.
        leader_id: The member that leads it.
        namespace_count: The namespaces that it owns.
        job_count: The jobs in those namespaces.
        active_run_count: Its runs that have not ended.
        cpu_load: The share of one core that its leader has used recently.
        unreachable_ids: The members that its leader cannot reach.
    """

    id: int
    port_offset: int
    state: ShardState
    api_addresses: Mapping[str, str]
    raft_addresses: Mapping[str, str]
    http_addresses: Mapping[str, str]
    error: str
    leader_id: str
    namespace_count: int
    job_count: int
    active_run_count: int
    cpu_load: float
    unreachable_ids: tuple[str, ...]


class MoveState(enum.StrEnum):
    """How far a move has come.

    Attributes:
        UNSPECIFIED: A state that this client does not know.
        PLANNED: It has not been started.
        RUNNING: It has started and not ended.
        DONE: The target owns the namespaces.
        ABORTED: It was aborted or has failed. The source still owns the namespaces.
    """

    UNSPECIFIED = "UNSPECIFIED"
    PLANNED = "PLANNED"
    RUNNING = "RUNNING"
    DONE = "DONE"
    ABORTED = "ABORTED"


@dataclass(frozen=True, kw_only=True)
class Move:
    """A move of namespaces from one shard to another.

    Attributes:
        id: Rises with each move. 0 if it is only planned, or if there was nothing to move.
        namespaces: Including those that are tied to the requested ones.
        source: The shard that owned them.
        target: The shard that receives them.
        state: How far it has come.
        detail: What a running move is doing or waiting for, or why it was aborted.
        ties: For each namespace that was not requested, what ties it to the others.
        job_count: The jobs in the namespaces.
        start_time: When it started.
        end_time: When it ended.
    """

    id: int
    namespaces: tuple[str, ...]
    source: int
    target: int
    state: MoveState
    detail: str
    ties: Mapping[str, str]
    job_count: int
    start_time: datetime | None
    end_time: datetime | None


@contextlib.contextmanager
def allow_partial() -> Iterator[set[int]]:
    """Lets the lists and summaries that are read in the block leave out unavailable shards.

    Without it, such a call fails and names the shard. Writes, audits, exports, watches and the
    access log in its default order always need every shard.

    Returns:
        The IDs of the shards that were left out. The set fills as calls are made.

    Example:
        >>> from tocsin.shards import allow_partial
        >>> with allow_partial() as missing:
        ...     names = [job.name for job in client.list_jobs()]
        >>> names, missing
        (['default/report'], set())
    """
    missing: set[int] = set()
    previous = _missing.set(missing)
    try:
        yield missing
    finally:
        _missing.reset(previous)
