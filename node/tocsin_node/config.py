"""cluster.yaml and the environment, read once into one frozen Config; every default and limit.

The same file serves every node and every client; which node a process is, its flags say. Reading
is strict: text never turns into a number by itself, every duration and size carries its unit,
unknown and repeated keys are refused, and all faults are reported at once, each with its path, what
was found and what was expected. Nothing here opens a port, makes a folder, or resolves a name.

    raft.election_timeout   500ms 1.5s 2m 1h 30d     becomes whole milliseconds, names end in _ms
    limits.payload          100B 16KiB 1MiB 1GiB     becomes bytes, names end in _bytes

data_dir and every setting in a section can be overridden by an environment variable that spells
its path in capitals, with two underscores where the path has a dot: TOCSIN_RAFT__PROFILE=wan,
TOCSIN_DATA_DIR=/var/lib/tocsin, TOCSIN_RAFT__ELECTION_TIMEOUT='[1s, 2s]'. Who the cluster is
(cluster_id, nodes, auth) cannot: clients read it from the same file and would see another cluster.
"""

from __future__ import annotations

import difflib
import functools
import ipaddress
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)

from tocsin._input import durations
from tocsin._input.documents import read, with_lines
from tocsin._input.files import FileError, read_text
from tocsin._input.tree import Fault, Tree, join, shown
from tocsin._transport.addresses import is_loopback, join_address, split_address
from tocsin._transport.credentials import format_hash, parse_hash
from tocsin_node.listening import ALL_INTERFACES

SCHEMA_VERSION = "1"
NODE_COUNTS = (1, 3, 5, 7)
ENVIRONMENT_PREFIX = "TOCSIN_"

DAY_MS = 24 * 60 * 60 * 1000
FIRST_INDEX_MAX = 2**60
LOOPBACK = (
    "a loopback address (127.0.0.0/8, ::1 or localhost) unless auth is enabled; "
    "see tocsin cluster init"
)
LISTENERS = ("raft", "api", "http", "web")

# A profile is a pair of timings that fit each other; either value may still be given by itself.
PROFILES: Mapping[str, Mapping[str, Tree]] = {
    "lan": {"election_timeout": ["500ms", "1s"], "heartbeat_interval": "100ms"},
    "wan": {"election_timeout": ["2s", "4s"], "heartbeat_interval": "400ms"},
}


class ConfigError(Exception):
    """A configuration that no node may start with.

    Attributes:
        source: the file.
        faults: everything that is wrong, in the order of the file's sections.
    """

    def __init__(self, source: str, faults: list[Fault]) -> None:
        self.source = source
        self.faults = faults
        super().__init__(source, faults)

    def __str__(self) -> str:
        if len(self.faults) == 1:
            return f"{self.source}: {self.faults[0]}"
        lines = [f"{self.source}: {len(self.faults)} errors", *map(str, self.faults)]
        return "\n  ".join(lines)


class UnknownNode(Exception):
    """A node id that the file does not list."""

    def __init__(self, source: str, node_id: str, known: tuple[str, ...]) -> None:
        self.node_id = node_id
        self.known = known
        super().__init__(
            f"{source} has no node {node_id!r}; it lists {', '.join(known)}: pass one of them, "
            "or add the node to the file on every machine"
        )


# ---- units


def duration_ms(value: object) -> int:
    """Reads a duration with its unit ("1.5s") as whole milliseconds, at least 1."""
    milliseconds = durations.milliseconds(value)
    if milliseconds is None or not str(value).isascii():
        raise ValueError(_expected(value, "a duration with a unit such as 500ms, 30s, 5m, 1h, 7d"))
    if milliseconds != int(milliseconds) or milliseconds < 1:
        raise ValueError(_expected(value, "a whole number of milliseconds, at least 1ms"))
    return int(milliseconds)


def size_bytes(value: object) -> int:
    """Reads a size with its unit ("256KiB") as bytes, at least 1."""
    found = _SIZE.fullmatch(value) if isinstance(value, str) else None
    if found is None or int(found[1]) < 1:
        raise ValueError(_expected(value, "a size with a unit such as 512B, 256KiB, 1MiB"))
    return int(found[1]) * _SIZE_UNITS_BYTES[found[2]]


def whole_number(value: object) -> int:
    """Reads digits and nothing else."""
    if not isinstance(value, str) or not _DIGITS.fullmatch(value):
        raise ValueError(_expected(value, "a whole number in plain digits"))
    return int(value)


_DURATION_UNITS_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": DAY_MS}
_SIZE = re.compile(r"([0-9]{1,12})(B|KiB|MiB|GiB)")
_SIZE_UNITS_BYTES = {"B": 1, "KiB": 1024, "MiB": 1024**2, "GiB": 1024**3}
_DIGITS = re.compile(r"[0-9]{1,15}")
_INDEX = re.compile(r"[0-9]{1,19}")
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_FACTOR = re.compile(r"[0-9]{1,3}(?:\.[0-9]{1,3})?")
_HOST_NAME = re.compile(r"(?=.{1,253}$)(?:(?!-)[A-Za-z0-9_-]{1,63}(?<!-)(?:\.|$))+")


def _expected(value: object, expected: str) -> str:
    return f"got {shown(value)}, expected {expected}"


@dataclass(frozen=True)
class Bounded:
    """A reader that checks inclusive bounds, both written as in the file."""

    reader: Callable[[object], int]
    least: str
    most: str

    def __call__(self, value: object) -> int:
        number = self.reader(value)
        if not self.reader(self.least) <= number <= self.reader(self.most):
            raise ValueError(_expected(value, f"{self.least} to {self.most}"))
        return number


def _name(value: object) -> str:
    if not isinstance(value, str) or not _NAME.fullmatch(value):
        raise ValueError(
            _expected(value, "1 to 63 of a-z 0-9 . _ -, beginning with a letter or digit")
        )
    return value


def _log_index(value: object) -> int:
    text = value if isinstance(value, str) else ""
    if not _INDEX.fullmatch(text) or not 1 <= int(text) <= FIRST_INDEX_MAX:
        raise ValueError(_expected(value, f"a log index from 1 to {FIRST_INDEX_MAX}"))
    return int(text)


def _factor(value: object) -> float:
    if not isinstance(value, str) or not _FACTOR.fullmatch(value) or not 1 <= float(value) <= 100:
        raise ValueError(_expected(value, "a number from 1 to 100"))
    return float(value)


def _duration_pair(value: object) -> tuple[int, int]:
    if not isinstance(value, list) or len(value) != 2:
        raise ValueError(_expected(value, "two durations such as [500ms, 1s]"))
    least, most = (Bounded(duration_ms, "50ms", "60s")(item) for item in value)
    if least >= most:
        raise ValueError(_expected(value, "the first duration below the second"))
    return least, most


def _folder(value: object) -> str:
    if not isinstance(value, str) or not value or "\0" in value or value.startswith("~"):
        raise ValueError(_expected(value, "a folder, absolute or relative to this file, without ~"))
    return value


def _address(value: object) -> str:
    """Reads "host:port" into its one spelling; names are lower case, IPv6 is in brackets."""
    text = value if isinstance(value, str) else ""
    host, _, port = text.rpartition(":")
    if not _DIGITS.fullmatch(port) or not 1 <= int(port) <= 65535 or not host:
        raise ValueError(_expected(value, "host:port with a port from 1 to 65535"))
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(_expected(value, "an IPv6 address in brackets such as [::1]:7101"))
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        if not _HOST_NAME.fullmatch(host) or host.replace(".", "").isdigit():
            raise ValueError(
                _expected(value, "a host name or an IP address before the port")
            ) from None
        return join_address(host.lower(), int(port))
    if getattr(ip, "scope_id", None):
        raise ValueError(_expected(value, "an IPv6 address without a zone"))
    return join_address(str(ip), int(port))


def _listen(value: object) -> str | dict[str, str]:
    if isinstance(value, dict) and set(value) <= set(LISTENERS):
        return {key: _address(address) for key, address in value.items()}
    try:
        return str(ipaddress.ip_address(value if isinstance(value, str) else ""))
    except ValueError:
        expected = f"an IP address, or host:port for any of {', '.join(LISTENERS)}"
        raise ValueError(_expected(value, expected)) from None


def _host_names(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(
        isinstance(name, str) and _HOST_NAME.fullmatch(name) for name in value
    ):
        raise ValueError(_expected(value, "a list of host names without a scheme or port"))
    return tuple(name.lower() for name in value)


def _hashes(value: object) -> tuple[str, ...]:
    # The value is never quoted: it may be a token that was pasted in place of its hash.
    if not isinstance(value, list):
        raise ValueError("expected a list of token hashes")
    return tuple(format_hash(parse_hash(item)) for item in value)


# ---- sections, each as it stands in the file


class _Section(BaseModel):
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
    for suffix, units in (("_ms", _DURATION_UNITS_MS), ("_bytes", _SIZE_UNITS_BYTES)):
        if name.endswith(suffix):
            unit = next(unit for unit in reversed(units) if value % units[unit] == 0)
            return f"{value // units[unit]}{unit}"
    return value


def _boolean(value: object) -> bool:
    if str(value).lower() not in ("true", "false"):
        raise ValueError(_expected(value, "true or false"))
    return str(value).lower() == "true"


Name = Annotated[str, BeforeValidator(_name)]
Address = Annotated[str, BeforeValidator(_address)]
Total = Annotated[int | None, BeforeValidator(Bounded(size_bytes, "1MiB", "1024GiB"))]
Count = Annotated[int, BeforeValidator(Bounded(whole_number, "1", "1000000000"))]


class NodeConfig(_Section):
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
    listen: Annotated[str | dict[str, str], BeforeValidator(_listen)] | None = Field(
        default=None,
        description="Local IP address to listen on, or `host:port` for each listener, such as "
        '`{api: "10.0.0.1:9000"}`. By default the node listens on all interfaces, except that a '
        "loopback address is used as it is.",
    )
    added: Annotated[bool, BeforeValidator(_boolean)] | None = Field(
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


class AuthConfig(_Section):
    """Enables TLS and tokens on the API. Required for any address that is not loopback."""

    admins: Annotated[tuple[str, ...], BeforeValidator(_hashes)] = Field(
        description="Hashes of the root admin tokens, each `sha256:` and 64 hex digits. A running "
        "node reloads this list."
    )

    @property
    def hashes(self) -> frozenset[bytes]:
        return frozenset(map(parse_hash, self.admins))


class RaftConfig(_Section):
    """Elections, peer certificates and log storage."""

    profile: Literal["lan", "wan"] = Field(
        default="lan",
        description="Defaults for the two timings below. Use `wan` for nodes in different regions.",
    )
    election_timeout_ms: Annotated[tuple[int, int], BeforeValidator(_duration_pair)] = Field(
        alias="election_timeout",
        description="Minimum and maximum time without a leader before an election, each 50ms "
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
    certs: Annotated[str, BeforeValidator(_folder)] | None = Field(
        default=None,
        description="Directory with `ca.crt` and the node's `<id>.crt` and `<id>.key`, "
        "relative to this file. If unset, certificates are created in "
        "`data_dir/certs` on first start. Required with `auth`.",
    )
    segment_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "4MiB", "1GiB"))] = Field(
        default=16 * 1024**2,
        alias="segment",
        description="Size of a log file. Old files are deleted once a snapshot covers them.",
    )
    snapshot_every_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1MiB", "16GiB"))] = (
        Field(
            default=64 * 1024**2,
            alias="snapshot_every",
            description="Amount of log between snapshots.",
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
            description="User writes stop when the data disk has less free space than this. They"
            " resume at this plus twice `disk_reserve`.",
        )
    )
    batch_operations: Annotated[int, BeforeValidator(Bounded(whole_number, "1", "65536"))] = Field(
        default=4096, description="Maximum operations in one log entry."
    )
    batch_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "4KiB", "1MiB"))] = Field(
        default=96 * 1024,
        alias="batch",
        description="Maximum size of the operations batched into one log entry.",
    )
    first_index: Annotated[int, BeforeValidator(_log_index)] = Field(
        default=1,
        description="First log index, up to 2^60. Fencing tokens are log indexes, so set this "
        "above the tokens of any earlier cluster that used the same targets. Read "
        "only when a data directory is created.",
    )

    @model_validator(mode="before")
    @classmethod
    def _fill_from_profile(cls, raw: Any) -> Any:
        if not isinstance(raw, dict):
            return raw
        # An unknown profile is its own fault; it should not bring two missing timings with it.
        return {**PROFILES.get(str(raw.get("profile")), PROFILES["lan"]), **raw}


class SchedulerConfig(_Section):
    """Default scheduling policies. A job can override each one."""

    misfire_grace_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "365d"))] = Field(
        default=60_000,
        alias="misfire_grace",
        description="How late an occurrence can be before it is a misfire.",
    )
    misfire: Literal["latest", "all", "skip"] = Field(
        default="latest",
        description="Policy for misfires: one run covers them all, each one fires subject to "
        "`overlap`, or none runs.",
    )
    overlap: Literal["queue_one", "queue_all", "skip", "allow", "cancel_running"] = Field(
        default="queue_one",
        description="Policy for an occurrence that comes due while a run of the job is active.",
    )


class LeasesConfig(_Section):
    """Worker leases."""

    default_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "24h"))] = Field(
        default=30_000,
        alias="default",
        description="How long a worker keeps a run without a heartbeat. A job can override it.",
    )
    heartbeats_per_lease: Annotated[int, BeforeValidator(Bounded(whole_number, "2", "10"))] = Field(
        default=3, description="Heartbeats that a worker sends per lease duration."
    )


class RetryConfig(_Section):
    """Default retry policy. A job can override each value."""

    max_attempts: Annotated[int, BeforeValidator(Bounded(whole_number, "1", "1000"))] = Field(
        default=3, description="Attempts per run, including the first."
    )
    initial_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1ms", "365d"))] = Field(
        default=10_000,
        alias="initial",
        description="Delay before the first retry. At most `retry.max`.",
    )
    factor: Annotated[float, BeforeValidator(_factor)] = Field(
        default=2.0, description="Multiplier applied to the delay after each retry, from 1 to 100."
    )
    max_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1ms", "365d"))] = Field(
        default=3_600_000, alias="max", description="Maximum delay between attempts."
    )


class LimitsConfig(_Section):
    """Size limits. History limits evict the oldest finished runs; the others reject requests.

    payload and result stay well below the largest operation that the log takes (1 MiB).
    """

    payload_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1B", "512KiB"))] = Field(
        default=256 * 1024, alias="payload", description="Maximum size of a job's payload."
    )
    result_bytes: Annotated[int, BeforeValidator(Bounded(size_bytes, "1B", "64KiB"))] = Field(
        default=16 * 1024, alias="result", description="Maximum size of a run's result."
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
    runs_per_job: Count = Field(default=20, description="History: finished runs kept per job.")
    run_retention_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1s", "3650d"))] = Field(
        default=30 * DAY_MS,
        alias="run_retention",
        description="History: how long finished runs are kept.",
    )
    finished_runs: Count = Field(
        default=1_000_000, description="History: finished runs kept in the cluster."
    )
    total_outputs_bytes: Total = Field(
        default=None,
        alias="total_outputs",
        description="History: total size of run outputs; the oldest are dropped first. "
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

    @model_validator(mode="before")
    @classmethod
    def _namespace_within_cluster(cls, raw: Any) -> Any:
        # A single limit on jobs is meant for the cluster and so for each namespace too.
        jobs = raw.get("jobs") if isinstance(raw, dict) else None
        if isinstance(jobs, str) and _DIGITS.fullmatch(jobs):
            return {"jobs_per_namespace": jobs, **raw}
        return raw


class LogConfig(_Section):
    """Node logging."""

    level: Literal["debug", "info", "warning", "error"] = Field(
        default="info", description="Lowest severity that is logged."
    )
    format: Literal["text", "json"] = Field(default="text", description="Format of log lines.")


class WebConfig(_Section):
    """The dashboard and HTTP API of the nodes that have a `web` address."""

    hosts: Annotated[tuple[str, ...], BeforeValidator(_host_names)] | None = Field(
        default=None,
        description="Additional host names that browsers use, such as a load balancer's. "
        "Requires `auth`.",
    )
    cert: str | None = Field(
        default=None,
        description="PEM certificate chain for browsers, relative to this file. By default they "
        "get the node's certificate.",
    )
    key: str | None = Field(
        default=None, description="Private key for `web.cert`, if it is not in that file."
    )


# ---- the whole


@dataclass(frozen=True, slots=True)
class Config:
    """One cluster.yaml, checked; see the sections for units.

    Attributes:
        path: the file it was read from, absolute.
        data_dir: absolute; each node keeps its own below, see node_data_dir.
    """

    path: Path
    cluster_id: str
    nodes: tuple[NodeConfig, ...]
    data_dir: Path
    raft: RaftConfig
    scheduler: SchedulerConfig
    leases: LeasesConfig
    retry: RetryConfig
    limits: LimitsConfig
    log: LogConfig
    auth: AuthConfig | None = None
    web: WebConfig = WebConfig()  # noqa: RUF009 - immutable

    @property
    def node_ids(self) -> tuple[str, ...]:
        return tuple(node.id for node in self.nodes)

    @property
    def founder_ids(self) -> tuple[str, ...]:
        """The initial members. The current ones are in the Raft log."""
        return tuple(node.id for node in self.nodes if not node.added)

    def advertised(self) -> dict[str, dict[str, str]]:
        """Addresses by node id and listener."""
        return {node.id: node.advertised for node in self.nodes}

    def node(self, node_id: str) -> NodeConfig:
        """The node of that id.

        Raises:
            UnknownNode: the file does not list it; names those it lists.
        """
        for node in self.nodes:
            if node.id == node_id:
                return node
        raise UnknownNode(str(self.path), node_id, self.node_ids)

    @property
    def certs_dir(self) -> Path:
        """The folder of the nodes' certificates: raft.certs, else data_dir/certs."""
        if self.raft.certs is None:
            return self.data_dir / "certs"
        return self.path.parent / self.raft.certs

    def node_data_dir(self, node_id: str) -> Path:
        """The folder that belongs to one node alone: data_dir/<node id>."""
        return self.data_dir / self.node(node_id).id

    def as_file(self) -> dict[str, Any]:
        """The effective configuration as it is written in a cluster file."""
        return {
            "version": int(SCHEMA_VERSION),
            "cluster_id": self.cluster_id,
            "nodes": [node.as_file() for node in self.nodes],
            "data_dir": str(self.data_dir),
            **{name: getattr(self, name).as_file() for name in SECTIONS},
            **({"auth": self.auth.as_file()} if self.auth else {}),
        }

    def hosts(self) -> dict[str, list[str]]:
        """The advertised host names and IP addresses by node id."""
        return {
            node.id: sorted({split_address(address)[0] for address in node.advertised.values()})
            for node in self.nodes
        }

    def raft_addresses(self) -> dict[str, str]:
        """Raft addresses by node id, this node among them."""
        return {node.id: node.raft_address for node in self.nodes}

    def web_urls(self) -> dict[str, str]:
        """Web URLs by node id, for the nodes that have one."""
        return {node.id: node.web_url for node in self.nodes if node.web_address}

    def api_addresses(self) -> dict[str, str]:
        """API addresses by node id."""
        return {node.id: node.api_address for node in self.nodes}


def load(path: str | os.PathLike[str], env: Mapping[str, str] = os.environ) -> Config:
    """Reads a cluster.yaml and the overrides in the environment.

    Raises:
        ConfigError: with every fault of the file and of the overrides.
    """
    file = Path(os.path.abspath(path))
    return parse(_read_file(file), path=file, env=env)


def load_auth(path: Path) -> AuthConfig:
    """Reads only `auth:`, so that a wrong value elsewhere does not delay a revocation.

    Raises:
        ConfigError: the section is missing or invalid.
    """
    return _parse_auth(_read_file(path), path)


@functools.lru_cache(maxsize=1)  # The file is polled and rarely changes.
def _parse_auth(text: str, path: Path) -> AuthConfig:
    tree, faults = read(text)
    auth = None if faults else _auth(tree.get("auth") if isinstance(tree, dict) else None, faults)
    if auth is None:
        raise ConfigError(str(path), with_lines(text, faults))
    return auth


def _read_file(file: Path) -> str:
    try:
        return read_text(file, "a cluster file")
    except FileError as error:
        fault = Fault("", f"cannot be read ({error.reason}), expected a cluster.yaml: pass -c FILE")
        raise ConfigError(str(file), [fault]) from error


def parse(text: str, *, path: Path, env: Mapping[str, str]) -> Config:
    """Reads the text of a cluster.yaml; a relative data_dir is relative to the folder of path.

    Raises:
        ConfigError: with every fault of the text and of the overrides.
    """
    tree, faults = read(text)
    if not isinstance(tree, dict):
        if not faults:
            faults.append(Fault("", f"got {shown(tree)}, expected the keys {', '.join(_TOP_KEYS)}"))
        raise ConfigError(str(path), with_lines(text, faults))
    _override(tree, env, faults)
    _check_keys(tree, faults)
    if tree.get("version") != SCHEMA_VERSION:
        faults.append(Fault("version", _expected(tree.get("version"), SCHEMA_VERSION)))
    cluster_id = _text(tree, "cluster_id", _name, faults)
    nodes = _nodes(tree.get("nodes"), faults, secured="auth" in tree)
    data_dir = _text(tree, "data_dir", _folder, faults)
    raft = _section(tree, "raft", RaftConfig, faults)
    scheduler = _section(tree, "scheduler", SchedulerConfig, faults)
    leases = _section(tree, "leases", LeasesConfig, faults)
    retry = _section(tree, "retry", RetryConfig, faults)
    limits = _section(tree, "limits", LimitsConfig, faults)
    log = _section(tree, "log", LogConfig, faults)
    auth = _auth(tree["auth"], faults) if "auth" in tree else None
    if auth is not None and raft.certs is None and not faults:
        # Otherwise each host would create its own CA, and no two nodes would trust each other.
        expected = "the certificate folder, which auth requires; see tocsin cluster init"
        faults.append(Fault("raft.certs", _expected(None, expected)))
    web = _section(tree, "web", WebConfig, faults)
    if web.hosts and "auth" not in tree:
        faults.append(Fault("web.hosts", "requires auth; see tocsin cluster init"))
    if web.key and not web.cert:
        faults.append(Fault("web.key", "requires web.cert"))
    _check_raft(raft, faults)
    if retry.initial_ms > retry.max_ms:
        faults.append(
            Fault("retry.initial", f"got {retry.initial_ms}ms, expected at most retry.max")
        )
    if limits.jobs_per_namespace > limits.jobs:
        found = f"got {limits.jobs_per_namespace}, expected at most limits.jobs ({limits.jobs})"
        faults.append(Fault("limits.jobs_per_namespace", found))
    if faults:
        raise ConfigError(str(path), with_lines(text, faults))
    return Config(
        path=path,
        cluster_id=cluster_id,
        nodes=tuple(nodes),
        data_dir=Path(os.path.abspath(path.parent / data_dir)),
        raft=raft,
        scheduler=scheduler,
        leases=leases,
        retry=retry,
        limits=limits,
        log=log,
        auth=auth,
        web=web,
    )


SECTIONS: Mapping[str, type[_Section]] = {
    "raft": RaftConfig,
    "scheduler": SchedulerConfig,
    "leases": LeasesConfig,
    "retry": RetryConfig,
    "limits": LimitsConfig,
    "log": LogConfig,
    "web": WebConfig,
}
REQUIRED_KEYS = {
    "version": f"Version of the file format. Must be {SCHEMA_VERSION}.",
    "cluster_id": "Name of the cluster: 1 to 63 of `a-z 0-9 . _ -`, starting with a letter or "
    "digit. Nodes reject peers and data directories that have a different one.",
    "nodes": "List of 1, 3, 5 or 7 nodes. Three tolerate one failure, five tolerate two.",
    "data_dir": "Directory for the log and snapshots, absolute or relative to this file. "
    "Each node uses `data_dir/<id>`.",
}
_TOP_KEYS = (*REQUIRED_KEYS, *SECTIONS, "auth")

_SectionT = TypeVar("_SectionT", bound=_Section)


def _override(tree: dict[str, Tree], env: Mapping[str, str], faults: list[Fault]) -> None:
    """Puts what the environment says in place of what the file says.

    Only names that can be meant for this file are taken: TOCSIN_DATA_DIR, and those with a double
    underscore. Other TOCSIN_ names belong to the client and to running jobs.
    """
    for variable in sorted(env):
        keys = variable.removeprefix(ENVIRONMENT_PREFIX).lower().split("__")
        if not variable.startswith(ENVIRONMENT_PREFIX):
            continue
        if len(keys) == 1 and keys[0] != "data_dir":
            continue
        if len(keys) > 2 or (len(keys) == 2 and keys[0] not in SECTIONS):
            expected = ", ".join(f"{ENVIRONMENT_PREFIX}{key.upper()}__..." for key in SECTIONS)
            faults.append(Fault(variable, f"got an unknown setting, expected {expected}"))
            continue
        value, value_faults = read(env[variable])
        faults.extend(Fault(variable, fault.message) for fault in value_faults)
        section = tree
        if len(keys) == 2:
            inner = tree.get(keys[0])
            if inner is None:
                inner = tree[keys[0]] = {}
            if not isinstance(inner, dict):
                continue  # reported as a fault of the section itself
            section = inner
        section[keys[-1]] = value


def _check_keys(tree: dict[str, Tree], faults: list[Fault]) -> None:
    for key in tree:
        if key not in _TOP_KEYS:
            faults.append(Fault(key, _unknown_key(key, _TOP_KEYS)))


def _unknown_key(key: str, known: tuple[str, ...]) -> str:
    close = difflib.get_close_matches(key, known, n=1)
    hint = f"; did you mean {close[0]}?" if close else ""
    return f"got an unknown key, expected one of {', '.join(known)}{hint}"


def _text(
    tree: dict[str, Tree], key: str, reader: Callable[[object], str], faults: list[Fault]
) -> str:
    """The text of a key; beside a fault, which ends the reading, any text will do."""
    try:
        return reader(tree.get(key))
    except ValueError as error:
        faults.append(Fault(key, str(error)))
        return ""


def _section(
    tree: dict[str, Tree], key: str, model: type[_SectionT], faults: list[Fault]
) -> _SectionT:
    """The section of a key; beside a fault, which ends the reading, its defaults stand in."""
    # A section whose every line is commented out reads as nothing, and means its defaults.
    raw = tree.get(key)
    found = _validated(model, {} if raw is None else raw, key, faults)
    return model.model_validate({}) if found is None else found


def _auth(raw: Tree, faults: list[Fault]) -> AuthConfig | None:
    return _validated(AuthConfig, raw if isinstance(raw, dict) else {}, "auth", faults)


def parse_node(node_id: str, addresses: Mapping[str, str]) -> NodeConfig:
    """Validates a new member's id and its addresses by listener. Raises ConfigError."""
    faults: list[Fault] = []
    if not set(addresses) <= set(LISTENERS):
        faults.append(Fault("addresses", f"expected only the keys {', '.join(LISTENERS)}"))
    known: dict[str, Tree] = {key: addresses[key] for key in LISTENERS if key in addresses}
    nodes = _nodes([{"id": node_id, **known}], faults, secured=True)
    if faults:
        raise ConfigError("invalid member", faults)
    return nodes[0]


def _is_added(node: Tree) -> bool:
    return isinstance(node, dict) and str(node.get("added")).lower() == "true"


def _nodes(raw: Tree, faults: list[Fault], *, secured: bool) -> list[NodeConfig]:
    if not isinstance(raw, list) or not raw:
        faults.append(
            Fault("nodes", _expected(raw, "a list of {id: n1, raft: host:port, api: host:port}"))
        )
        return []
    founders = len(raw) - sum(map(_is_added, raw))
    if founders < len(raw) and not secured:
        faults.append(Fault("nodes", "a node with `added` needs an auth: section"))
    if founders not in NODE_COUNTS:
        faults.append(
            Fault(
                "nodes",
                f"got {founders} nodes, expected 1, 3, 5 or 7: an even number tolerates no more "
                "failures than the odd number below it",
            )
        )
    nodes = []
    for index, item in enumerate(raw):
        path = join("nodes", index)
        node = _validated(NodeConfig, item, path, faults)
        if isinstance(item, dict):
            _check_advertised(item, path, faults, secured=secured)
        if node is None:
            continue
        nodes.append(node)
        local = map(node.listen_address, node.advertised)
        if node.listen and not secured and not all(map(is_loopback, local)):
            faults.append(Fault(f"{path}.listen", _expected(node.listen, LOOPBACK)))
    _check_distinct(raw, faults)
    return nodes


def _check_advertised(
    node: dict[str, Tree], path: str, faults: list[Fault], *, secured: bool
) -> None:
    for key in LISTENERS:
        address = _readable(node.get(key), _address)
        if address is None or is_loopback(address):
            continue
        if not secured:
            faults.append(Fault(f"{path}.{key}", _expected(node[key], LOOPBACK)))
        elif split_address(address)[0] in ("0.0.0.0", ALL_INTERFACES):  # noqa: S104 - refused
            expected = "an address that other hosts can dial; a wildcard belongs under listen"
            faults.append(Fault(f"{path}.{key}", _expected(node[key], expected)))


def _check_distinct(raw: list[Tree], faults: list[Fault]) -> None:
    """Compares ids and addresses, also those of nodes in which something else is wrong."""
    ids: dict[str, str] = {}
    bound: dict[str, str] = {}
    for index, item in enumerate(raw):
        node = item if isinstance(item, dict) else {}
        path = join("nodes", index)
        node_id = _readable(node.get("id"), _name)
        if node_id is not None and ids.setdefault(node_id, f"{path}.id") != f"{path}.id":
            found = f"got {node_id!r}, already used by {ids[node_id]}; expected a unique id"
            faults.append(Fault(f"{path}.id", found))
        if _is_added(node):
            continue  # It may have the address of a founder that was removed.
        for key in LISTENERS:
            address = _readable(node.get(key), _address)
            sockets = _sockets(address) if address is not None else []
            taken = next((bound[socket] for socket in sockets if socket in bound), None)
            if taken is not None:
                found = f"got {address!r}, already used by {taken}; expected a unique address"
                faults.append(Fault(f"{path}.{key}", found))
            for socket in sockets:
                bound.setdefault(socket, f"{path}.{key}")


def _readable(value: Tree, reader: Callable[[object], str]) -> str | None:
    try:
        return reader(value)
    except ValueError:
        return None  # already reported where the node was read


def _sockets(address: str) -> list[str]:
    """The sockets that an address can mean: localhost may be either loopback address."""
    host, _, port = address.rpartition(":")
    return [f"127.0.0.1:{port}", f"[::1]:{port}"] if host == "localhost" else [address]


def _check_raft(raft: RaftConfig, faults: list[Fault]) -> None:
    # Three heartbeats must fit in the shortest election timeout, so that one lost frame, or a slow
    # loop pass, does not depose a healthy leader.
    if raft.heartbeat_interval_ms * 3 >= raft.election_timeout_ms[0]:
        faults.append(
            Fault(
                "raft.heartbeat_interval",
                f"got {raft.heartbeat_interval_ms}ms, expected less than a third of the shortest "
                f"election timeout ({raft.election_timeout_ms[0]}ms)",
            )
        )


def _validated(
    model: type[_SectionT], raw: Tree, path: str, faults: list[Fault]
) -> _SectionT | None:
    try:
        return model.model_validate(raw)
    except ValidationError as error:
        known = tuple(field.alias or name for name, field in model.model_fields.items())
        for detail in error.errors(include_url=False):
            where = path
            for key in detail["loc"]:
                where = join(where, key)
            faults.append(Fault(where, _message(detail, known)))
        return None


def _message(detail: Any, known: tuple[str, ...]) -> str:
    """One pydantic error in our words."""
    match detail["type"]:
        case "value_error":
            return str(detail["ctx"]["error"])
        case "missing":
            return "got nothing, expected a value"
        case "extra_forbidden":
            return _unknown_key(str(detail["loc"][-1]), known)
        case "literal_error":
            return _expected(detail["input"], detail["ctx"]["expected"].replace("'", ""))
        case "model_type":
            return _expected(detail["input"], f"the keys {', '.join(known)}")
        case _:
            return _expected(detail["input"], str(detail["msg"]))
