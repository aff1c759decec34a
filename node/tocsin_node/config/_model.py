"""The validated configuration of a cluster."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tocsin._transport.addresses import split_address
from tocsin._transport.dev_folder import LOCAL_AUTH, local_credentials
from tocsin_node.config._errors import UnknownNode
from tocsin_node.config._issuers import IssuerConfig
from tocsin_node.config._sections import (
    SECTIONS,
    ArchiveConfig,
    AuthConfig,
    LeasesConfig,
    LimitsConfig,
    LogConfig,
    MetricsConfig,
    NodeConfig,
    RaftConfig,
    RetryConfig,
    RunLogsConfig,
    SchedulerConfig,
    WebConfig,
    WorkersConfig,
)

SCHEMA_VERSION = "1"


@dataclass(frozen=True, slots=True)
class Config:
    """One cluster.yaml, checked; see the sections for units.

    Attributes:
        path: the file it was read from, absolute.
        data_dir: an absolute path. Each node has a subfolder; see node_data_dir.
        has_local_auth: the file has `auth: local`. `auth` is then set, but lists no admins.
        shard_id, port_offset: set by `for_shard`; both are 0 for home.
        held_schema: the cluster passes this schema only when an operator finalizes; 0 for no hold.
        volume_bytes: the size of a volume whose file system does not enforce it; 0 if not given.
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
    has_local_auth: bool = False
    issuers: tuple[IssuerConfig, ...] = ()
    web: WebConfig = WebConfig()  # noqa: RUF009 - immutable
    metrics: MetricsConfig = MetricsConfig()  # noqa: RUF009 - immutable
    archive: ArchiveConfig = ArchiveConfig()  # noqa: RUF009 - immutable
    run_logs: RunLogsConfig = RunLogsConfig()  # noqa: RUF009 - immutable
    workers: WorkersConfig = WorkersConfig()  # noqa: RUF009 - immutable
    shard_id: int = 0
    port_offset: int = 0
    held_schema: int = 0
    volume_bytes: int = 0

    def for_shard(self, shard_id: int, port_offset: int) -> Config:
        """The configuration of a shard's processes: the same, with other ports and folders."""
        nodes = tuple(node.shifted(port_offset - self.port_offset) for node in self.nodes)
        return replace(self, nodes=nodes, shard_id=shard_id, port_offset=port_offset)

    @property
    def is_dev(self) -> bool:
        """Whether this is the file that `tocsin dev` writes."""
        return self.cluster_id == "dev" and self.path.parts[-2:] == (".tocsin", "cluster.yaml")

    @property
    def has_access_control(self) -> bool:
        """Whether the cluster enforces grants and can change members. `auth: local` does not."""
        return self.auth is not None and not self.has_local_auth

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
        if self.has_local_auth:
            return local_credentials(self.path, self.cluster_id).parent
        if self.raft.certs is None:
            return self.data_dir / "certs"
        return self.path.parent / self.raft.certs

    def node_data_dir(self, node_id: str) -> Path:
        """The folder that belongs to one node alone: data_dir/<node id>, or <node id>.shard-N."""
        suffix = f".shard-{self.shard_id}" if self.shard_id else ""
        return self.data_dir / f"{self.node(node_id).id}{suffix}"

    def archive_dir(self, node_id: str) -> Path:
        """The archive of all of a node's shards. It outlasts a rejoin or a restore."""
        return self.data_dir / f"{node_id}.archive"

    def as_file(self) -> dict[str, Any]:
        """The effective configuration as it is written in a cluster file."""
        return {
            "version": int(SCHEMA_VERSION),
            "cluster_id": self.cluster_id,
            "nodes": [node.as_file() for node in self.nodes],
            "data_dir": str(self.data_dir),
            **{name: getattr(self, name).as_file() for name in SECTIONS},
            **({"auth": self.auth.as_file()} if self.auth else {}),
            **({"auth": LOCAL_AUTH} if self.has_local_auth else {}),
            **({"issuers": [each.as_file() for each in self.issuers]} if self.issuers else {}),
        }

    def hosts(self) -> dict[str, list[str]]:
        """The host names and IP addresses by node id: its advertised ones, and `web.hosts`."""
        shared = set(self.web.hosts or ())
        return {
            node.id: sorted(shared | {split_address(each)[0] for each in node.advertised.values()})
            for node in self.nodes
        }

    def raft_addresses(self) -> dict[str, str]:
        """Raft addresses by node id, this node among them."""
        return {node.id: node.raft_address for node in self.nodes}

    def web_urls(self) -> dict[str, str]:
        """Web URLs by node id, for the nodes that have one."""
        return {node.id: node.web_url for node in self.nodes if node.web_address}

    def dashboard_url(self, node_id: str) -> str:
        """A dashboard's URL, or "" if there is none. It prefers a node that is known to be up."""
        urls = self.web_urls()
        return urls.get(node_id) or next(iter(urls.values()), "")

    def api_addresses(self) -> dict[str, str]:
        """API addresses by node id."""
        return {node.id: node.api_address for node in self.nodes}
