"""Members, status and backups of a cluster."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from tocsin.types._enums import (
    NodeRole,
)
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class Member:
    """A member of the cluster, as the responding node sees it.

    Attributes:
        id: The node ID.
        raft_address: The `host:port` for other nodes.
        api_address: The `host:port` for clients and workers.
        role: Its Raft role.
        reachable: The responding node is connected to it.
        match_index: The highest log index known to be stored on it. 0 unless the leader responded.
        clock_skew: Its wall clock minus cluster time. None if it was not measured.
        tzdata_version: Its time zone database release. Empty if unknown.
        unfit_reasons: The reasons that it reports for being unfit to lead.
        replication_fault: Why it is not storing the log. Empty if no fault is known.
        learner: It receives the log, but is not counted in the quorum.
        join_progress: What a learner or rejoining node is waiting for.
        web_url: Where it serves run logs. Empty if it stores none.
    """

    id: str
    raft_address: str
    api_address: str
    role: NodeRole
    reachable: bool
    match_index: int
    clock_skew: timedelta | None = None
    tzdata_version: str = ""
    unfit_reasons: Sequence[str] = ()
    replication_fault: str = ""
    learner: bool = False
    join_progress: str = ""
    web_url: str = ""


@dataclass(frozen=True, kw_only=True)
class Restored:
    """Details of a restore from a backup.

    Attributes:
        restore_time: The cluster time of the restore.
        index: The log index of the entry that ended every lease.
        in_flight_count: The number of leases that were live in the backup. Their runs may have
            continued after it was taken.
        in_flight_runs: The names of those runs, at most 1,000.
    """

    restore_time: datetime | None
    index: int
    in_flight_count: int
    in_flight_runs: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class Backup:
    """A backup file that `Client.backup` wrote.

    Attributes:
        path: The file.
        node_id: The node that it came from.
        index: The log index of the last entry in it.
        size_bytes: The size of the file.
        sha256: The SHA-256 of the file, in hexadecimal.
    """

    path: Path
    node_id: str
    index: int
    size_bytes: int
    sha256: str


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """The cluster as one node sees it.

    Attributes:
        cluster_id: The cluster ID in the cluster file.
        node_id: The responding node.
        leader_id: The leader. Empty if none is known.
        term: The node's current Raft term.
        commit_index: The highest log index that the node knows to be committed.
        applied_index: The highest log index that the node has applied.
        has_quorum: The node is connected to a majority, including itself.
        members: The members, sorted by ID.
        uptime: The time since the node started.
        cluster_time: The current cluster time on the node.
        job_count: The number of stored jobs.
        active_run_count: The number of unfinished runs.
        worker_count: The number of worker sessions. 0 unless the node is the leader.
        version: The node's Tocsin version.
        process_id: The node's operating system process ID.
        incarnation: An ID that changes when the cluster is restored or recreated.
        restored: Set if the cluster was restored from a backup.
        membership_index: The log index of the last membership change.
        rejoining: The node lost its data, and cannot vote until it has caught up.
        alert_count: The number of jobs that have an alert.
        dead_letter_count: The number of retained runs that ended as FAILED.
        clock_source: The source of cluster time: `continued`, `majority`, `trusted`,
            `unconfirmed` (the wall clocks have jumped) or `none`.
        trusted_node: The node whose wall clock is trusted, if any.
        tzdata_version: The time zone database release that the cluster uses.
        alarms: Conditions that need an operator.
        warnings: Advice that does not indicate degraded service.
        shard_count: 0 unless a shard was ever added. The counts and alarms cover all shards.
        standby_count: The standby streams that workers keep to the node. None if unknown.
        standby_coverage: That number as a share of the highest among the voters, from 0 to 1.
        awaits_standbys: The node has just started, and workers are still redialling it.
    """

    cluster_id: str
    node_id: str
    leader_id: str
    term: int
    commit_index: int
    applied_index: int
    has_quorum: bool
    members: Sequence[Member]
    uptime: timedelta
    cluster_time: datetime | None
    job_count: int
    active_run_count: int
    worker_count: int
    version: str
    process_id: int
    incarnation: str = ""
    restored: Restored | None = None
    membership_index: int = 0
    rejoining: bool = False
    alert_count: int = 0
    dead_letter_count: int = 0
    clock_source: str = ""
    trusted_node: str = ""
    tzdata_version: str = ""
    alarms: Sequence[str] = ()
    warnings: Sequence[str] = ()
    shard_count: int = 0
    standby_count: int | None = None
    standby_coverage: float | None = None
    awaits_standbys: bool = False


publish(__name__)
