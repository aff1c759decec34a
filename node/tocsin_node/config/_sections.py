"""The sections of cluster.yaml, with every default and limit."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    model_validator,
)

from tocsin._input.tree import Tree
from tocsin._transport.addresses import is_loopback, join_address, shift_port, split_address
from tocsin._transport.credentials import parse_hash
from tocsin_node.config._values import (
    DAY_MS,
    DIGITS,
    DURATION_UNITS_MS,
    LISTENERS,
    SIZE_UNITS_BYTES,
    Bounded,
    duration_ms,
    read_address,
    read_boolean,
    read_duration_pair,
    read_factor,
    read_folder,
    read_hashes,
    read_host_names,
    read_instant,
    read_job_labels,
    read_listen,
    read_log_index,
    read_name,
    series_label,
    size_bytes,
    whole_number,
)
from tocsin_node.runtime.listening import ALL_INTERFACES

# A profile is a pair of timings that fit each other; either value may still be given by itself.
PROFILES: Mapping[str, Mapping[str, Tree]] = {
    "lan": {"election_timeout": ["500ms", "1s"], "heartbeat_interval": "100ms"},
    "wan": {"election_timeout": ["2s", "4s"], "heartbeat_interval": "400ms"},
}


class Section(BaseModel):
    """Unknown keys are faults, and nothing changes after reading."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    def as_file(self) -> dict[str, Any]:
        """The keys and values of this section as they are written in a cluster file."""
        return {
            field.alias or name: _written(name, getattr(self, name))
            for name, field in type(self).model_fields.items()
            if getattr(self, name) is not None
        }


def _written(name: str, value: Any) -> Any:
    """Formats a duration or size in the largest unit that is exact; the file allows one unit."""
    if isinstance(value, tuple):
        return [_written(name, item) for item in value]
    for suffix, units in (("_ms", DURATION_UNITS_MS), ("_bytes", SIZE_UNITS_BYTES)):
        if name.endswith(suffix):
            unit = next(unit for unit in reversed(units) if value % units[unit] == 0)
            return f"{value // units[unit]}{unit}"
    return value


Name = Annotated[str, BeforeValidator(read_name)]
Address = Annotated[str, BeforeValidator(read_address)]
Total = Annotated[int | None, BeforeValidator(Bounded(size_bytes, "1MiB", "1024GiB"))]
DiskSize = Annotated[int, BeforeValidator(Bounded(size_bytes, "1MiB", "16384GiB"))]
Count = Annotated[int, BeforeValidator(Bounded(whole_number, "1", "1000000000"))]


class NodeConfig(Section):
    """One entry for each node. Addresses are `host:port`, with IPv6 hosts in brackets."""

    id: Name = Field(description="Unique name of the node, in the same format as `cluster_id`.")
    raft_address: Address = Field(
        alias="raft", description="Address at which the other nodes reach this one."
    )
    api_address: Address = Field(
        alias="api", description="Address at which clients, workers and nodes reach the gRPC API."
    )
    http_address: Address | None = Field(
        default=None,
        alias="http",
        description="Address of `/metrics` and the health probes. Without it, nothing is measured.",
    )
    web_address: Address | None = Field(
        default=None,
        alias="web",
        description="Address of the dashboard and the HTTP API. It uses TLS beyond loopback.",
    )
    listen: Annotated[str | dict[str, str], BeforeValidator(read_listen)] | None = Field(
        default=None,
        description="Local IP address to listen on, or `host:port` for each listener, such as "
        '`{api: "10.0.0.1:9000"}`. By default the node listens on all interfaces, except that a '
        "loopback address is used as it is.",
    )
    added: Annotated[bool, BeforeValidator(read_boolean)] | None = Field(
        default=None,
        description="`true` for a node that joined a running cluster. The other entries are the "
        "founders, which stay listed even after they are removed.",
    )

    @property
    def advertised(self) -> dict[str, str]:
        """The address of each configured listener, as others dial it."""
        addresses = {key: getattr(self, f"{key}_address") for key in LISTENERS}
        return {key: address for key, address in addresses.items() if address is not None}

    @property
    def web_url(self) -> str:
        """Empty without a web address."""
        if self.web_address is None:
            return ""
        is_local = is_loopback(self.web_address) and is_loopback(self.listen_address("web"))
        return f"{'http' if is_local else 'https'}://{self.web_address}"

    def shifted(self, port_offset: int) -> NodeConfig:
        """The same node in a shard. All shards share its web address."""
        keys = [key for key in self.advertised if key != "web"]
        changes: dict[str, object] = {
            f"{key}_address": shift_port(self.advertised[key], port_offset) for key in keys
        }
        if isinstance(self.listen, dict):
            changes["listen"] = {
                key: shift_port(address, port_offset) if key in keys else address
                for key, address in self.listen.items()
            }
        return self.model_copy(update=changes)

    def listen_address(self, listener: str) -> str:
        """The local address of a configured listener.

        The advertised name is not resolved for this: on its own host it may be unknown, belong to
        a NAT gateway, or map to 127.0.1.1.
        """
        advertised = self.advertised[listener]
        _, port = split_address(advertised)
        if isinstance(self.listen, str):
            return join_address(self.listen, port)
        default = advertised if is_loopback(advertised) else join_address(ALL_INTERFACES, port)
        return (self.listen or {}).get(listener, default)


class AuthConfig(Section):
    """Enables TLS and tokens on the API. Required for any address that is not loopback."""

    admins: Annotated[tuple[str, ...], BeforeValidator(read_hashes)] = Field(
        description="Hashes of the root admin tokens, each `sha256:` and 64 hex digits. A running "
        "node reloads this list."
    )

    @property
    def hashes(self) -> frozenset[bytes]:
        return frozenset(map(parse_hash, self.admins))


class RaftConfig(Section):
    """Elections, peer certificates and log storage."""

    profile: Literal["lan", "wan"] = Field(
        default="lan",
        description="Defaults for the two timings below. Use `wan` for nodes in different regions.",
    )
    election_timeout_ms: Annotated[tuple[int, int], BeforeValidator(read_duration_pair)] = Field(
        alias="election_timeout",
        description="Minimum and maximum wait for a silent leader before an election, each 50ms "
        "to 60s.",
    )
    heartbeat_interval_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "10ms", "30s"))] = (
        Field(
            alias="heartbeat_interval",
            description="Time between leader heartbeats. Must be below a third of the minimum "
            "election timeout.",
        )
    )
    max_clock_skew_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "50ms", "60s"))] = Field(
        default=1_000,
        alias="max_clock_skew",
        description="Largest difference at which wall clocks agree. A majority that agrees "
        "corrects cluster time.",
    )
    certs: Annotated[str, BeforeValidator(read_folder)] | None = Field(
        default=None,
        description="Directory with `ca.crt` and the node's `<id>.crt` and `<id>.key`, "
        "relative to this file. If unset, certificates are created in "
        "`data_dir/certs` on first start. Required with `auth.admins`.",
    )
    segment_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "4MiB", "1GiB"))] = Field(
        default=16 * 1024**2,
        alias="segment",
        description="Size of a log file. Old files are deleted once two snapshots cover them.",
    )
    snapshot_every_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1MiB", "16GiB"))] = (
        Field(
            default=64 * 1024**2,
            alias="snapshot_every",
            description="Amount of log that starts a snapshot, as do 100,000 entries and the end"
            " of a burst.",
        )
    )
    disk_reserve_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1MiB", "16GiB"))] = (
        Field(
            default=32 * 1024**2,
            alias="disk_reserve",
            description="Size of a preallocated file that is deleted when free space falls below"
            " `disk_min_free`, so that existing runs can finish.",
        )
    )
    disk_min_free_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1MiB", "1024GiB"))] = (
        Field(
            default=256 * 1024**2,
            alias="disk_min_free",
            description="Below this much free space on the data disk, user writes stop and waiting"
            " runs do not start. Both resume at this plus twice `disk_reserve`.",
        )
    )
    batch_operations: Annotated[int, BeforeValidator(Bounded(whole_number, "1", "65536"))] = Field(
        default=4096,
        description="Maximum operations in one log entry. A bulk request can count as one.",
    )
    batch_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "4KiB", "1MiB"))] = Field(
        default=96 * 1024,
        alias="batch",
        description="Operations share a log entry up to this size. A larger one gets its own.",
    )
    first_index: Annotated[int, BeforeValidator(read_log_index)] = Field(
        default=1,
        description="First log index, up to 2^60. Fencing tokens are log indexes, so set this "
        "above the tokens of any earlier cluster that used the same targets. Read "
        "only when a data directory is created.",
    )
    found_before: Annotated[str, BeforeValidator(read_instant)] | None = Field(
        default=None,
        description="Makes founding a one-time event. Nodes on empty data directories create the "
        "cluster only before this time, only once, and only when all of them are connected, "
        "unless they are started with `--new-cluster`. `tocsin cluster init` sets it 7 days ahead.",
    )

    @model_validator(mode="before")
    @classmethod
    def _fill_from_profile(cls, raw: Any) -> Any:
        if not isinstance(raw, dict):
            return raw
        # Fall back to lan, so that an unknown profile is not also reported as two missing timings.
        return {**PROFILES.get(str(raw.get("profile")), PROFILES["lan"]), **raw}


class SchedulerConfig(Section):
    """Scheduling policies. A job can override each one but `host_absence`."""

    misfire_grace_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "365d"))] = Field(
        default=60_000,
        alias="misfire_grace",
        description="How late an occurrence can be before it is a misfire.",
    )
    misfire: Literal["latest", "all", "skip"] = Field(
        default="latest",
        description="Policy for misfires: one run covers them all, each one fires subject to "
        "`overlap`, or none runs. A job that needs every time defaults to `all`.",
    )
    overlap: Literal["queue_one", "queue_all", "skip", "allow", "cancel_running"] = Field(
        default="queue_one",
        description="Policy for an occurrence that comes due while a run of the job is active.",
    )
    attempt_timeout_ms: Annotated[
        int | None, BeforeValidator(Bounded(duration_ms, "1s", "31d"))
    ] = Field(
        default=None,
        alias="attempt_timeout",
        description="Time limit for one attempt of a job that sets none, instead of 24 hours. "
        "It never lowers the timeout of an existing job.",
    )
    host_absence_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "365d"))] = Field(
        default=7 * 86_400_000,
        alias="host_absence",
        description="How long a host may be absent before it leaves the roster of `each_host`.",
    )


class LeasesConfig(Section):
    """Worker leases."""

    default_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "24h"))] = Field(
        default=30_000,
        alias="default",
        description="How long a worker keeps a run without a heartbeat. A job can override it.",
    )
    heartbeats_per_lease: Annotated[int, BeforeValidator(Bounded(whole_number, "2", "10"))] = Field(
        default=3,
        description="Minimum heartbeats per default lease. The interval is capped at one second, "
        "unless the leader paces the worker.",
    )


class WorkersConfig(Section):
    """The connections of workers. The leader's values apply."""

    proxy_standbys: Annotated[bool, BeforeValidator(read_boolean)] = Field(
        default=False,
        description="In a large fleet, a worker behind a load balancer keeps a connection to every "
        "voter, so that it fails over as fast as a direct one. Otherwise it keeps two, or one for "
        "each shard. New cluster files set it.",
    )


class RetryConfig(Section):
    """Default retry policy. A job can override each value."""

    max_attempts: Annotated[int, BeforeValidator(Bounded(whole_number, "1", "1000"))] = Field(
        default=3, description="Attempts per run, including the first."
    )
    initial_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1ms", "365d"))] = Field(
        default=10_000,
        alias="initial",
        description="Delay before the first retry. At most `retry.max`.",
    )
    factor: Annotated[float, BeforeValidator(read_factor)] = Field(
        default=2.0, description="Multiplier applied to the delay after each retry, from 1 to 100."
    )
    max_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1ms", "365d"))] = Field(
        default=3_600_000, alias="max", description="Maximum delay between attempts."
    )


class LimitsConfig(Section):
    """Size limits. History limits evict the oldest finished runs; the others reject requests.

    payload and result stay well below the largest operation that the log takes (1 MiB).
    """

    payload_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1B", "512KiB"))] = Field(
        default=256 * 1024, alias="payload", description="Maximum size of a job's payload."
    )
    result_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1B", "64KiB"))] = Field(
        default=16 * 1024,
        alias="result",
        description="Maximum size of a run's result. Python handlers can return at most 16 KiB.",
    )
    jobs: Count = Field(default=1_000_000, description="Maximum jobs in the cluster.")
    jobs_per_namespace: Count = Field(
        default=1_000_000,
        description="Maximum jobs in one namespace. Defaults to `limits.jobs` and cannot "
        "exceed it.",
    )
    pending_runs: Count = Field(
        default=1_000_000, description="Maximum pending runs in the cluster."
    )
    runs_per_job: Count = Field(
        default=20,
        description="History: finished runs kept per job, besides failed triggered runs.",
    )
    run_retention_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "3650d"))] = Field(
        default=30 * DAY_MS,
        alias="run_retention",
        description="History: how long finished runs stay in memory. A job's newest, and those "
        "within its `keep_runs`, then lose only their input and output. Undone work stays whole.",
    )
    finished_runs: Count = Field(
        default=1_000_000, description="History: finished runs kept in the cluster."
    )
    total_outputs_bytes: Total = Field(
        default=None,
        alias="total_outputs",
        description="History: total size of run outputs; the largest namespace loses its oldest. "
        "New clusters start with 128MiB, upgraded ones with no limit.",
    )
    total_payloads_bytes: Total = Field(
        default=None,
        alias="total_payloads",
        description="Maximum total size of stored payloads. "
        "New clusters start with 1GiB, upgraded ones with no limit.",
    )
    total_checkpoints_bytes: Total = Field(
        default=None,
        alias="total_checkpoints",
        description="Maximum total size of stored checkpoints. "
        "New clusters start with 128MiB, upgraded ones with no limit.",
    )
    fences: Count = Field(
        default=100_000, description="Maximum resources whose highest fencing token is stored."
    )
    throttle_connections: Annotated[bool, BeforeValidator(read_boolean)] = Field(
        default=True,
        description="Ignore new TLS connections that this node is too busy to serve. "
        "Set `false` behind a proxy that limits their rate.",
    )

    @model_validator(mode="before")
    @classmethod
    def _namespace_within_cluster(cls, raw: Any) -> Any:
        # limits.jobs_per_namespace defaults to limits.jobs.
        jobs = raw.get("jobs") if isinstance(raw, dict) else None
        if isinstance(jobs, str) and DIGITS.fullmatch(jobs):
            return {"jobs_per_namespace": jobs, **raw}
        return raw


class ArchiveConfig(Section):
    """Each node's archive of ended runs and job definitions, in `data_dir/<id>.archive`."""

    enabled: Annotated[bool, BeforeValidator(read_boolean)] = Field(
        default=False,
        description="Keep runs, with their input and output, beyond the history limits, including "
        "`limits.run_retention`. New cluster files set it.",
    )
    retention_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "3650d"))] = Field(
        default=90 * DAY_MS,
        alias="retention",
        description="How long a run is kept after its end, and a definition after its replacement.",
    )
    size_bytes: DiskSize = Field(
        default=20 * 1024**3,
        alias="size",
        description="Maximum size on each node; less on a low disk. The largest namespace loses "
        "its oldest runs.",
    )


class RunLogsConfig(Section):
    """The run logs that each node with a `web` address stores."""

    retention_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "3650d"))] = Field(
        default=30 * DAY_MS, alias="retention", description="How long a log is kept."
    )
    size_bytes: DiskSize = Field(
        default=10 * 1024**3,
        alias="size",
        description="Maximum size on each node; less on a low disk.",
    )
    count: Count = Field(
        default=250_000, description="Maximum logs on each node. Their index is kept in memory."
    )


class LogConfig(Section):
    """Node logging."""

    level: Literal["debug", "info", "warning", "error"] = Field(
        default="info", description="Lowest severity that is logged."
    )
    format: Literal["text", "json"] = Field(default="text", description="Format of log lines.")


class MetricsConfig(Section):
    """The Prometheus metrics of the nodes that have an `http` address."""

    namespaces: Annotated[bool, BeforeValidator(read_boolean)] = Field(
        default=False,
        description="Export the usage, quotas and lateness of each namespace. This adds about ten "
        "series per namespace, for at most 10,000 namespaces.",
    )
    jobs: Annotated[bool, BeforeValidator(read_boolean)] = Field(
        default=False,
        description="Export a series for each job that needs attention, for central paging. This "
        "shows the names of those jobs to the `monitor` role. New cluster files set it.",
    )
    job_labels: Annotated[tuple[str, ...], BeforeValidator(read_job_labels)] | None = Field(
        default=None,
        description="The keys of up to 10 job labels that those series carry, as `label_KEY`.",
    )

    def label_names(self) -> dict[str, str]:
        """The name in Prometheus of each selected job label, by its key."""
        return {key: series_label(key) for key in self.job_labels or ()}


class WebConfig(Section):
    """The dashboard and HTTP API of the nodes that have a `web` address."""

    hosts: Annotated[tuple[str, ...], BeforeValidator(read_host_names)] | None = Field(
        default=None,
        description="Additional host names that browsers use, such as a load balancer's. "
        "Requires `auth`. New node certificates include them.",
    )
    cert: str | None = Field(
        default=None,
        description="PEM certificate chain for browsers, relative to this file. By default they "
        "get the node's certificate.",
    )
    key: str | None = Field(
        default=None, description="Private key for `web.cert`, if it is not in that file."
    )


SECTIONS: Mapping[str, type[Section]] = {
    "raft": RaftConfig,
    "scheduler": SchedulerConfig,
    "leases": LeasesConfig,
    "workers": WorkersConfig,
    "retry": RetryConfig,
    "limits": LimitsConfig,
    "archive": ArchiveConfig,
    "run_logs": RunLogsConfig,
    "log": LogConfig,
    "metrics": MetricsConfig,
    "web": WebConfig,
}
