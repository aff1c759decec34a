"""What a web process serves, and which cluster it calls."""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tocsin._transport.oidc import App
from tocsin_node.config import Config
from tocsin_node.raft.errors import WrongDataDir
from tocsin_node.security.reloading import NodeCertificates
from tocsin_node.shards.process import folders


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of one web process.

    Attributes:
        endpoints: API address by node id.
        shards: the same for each shard other than home, as far as is known without asking home.
        ca: returns the cluster's current CA bundle; None if the cluster has no `auth:`.
        server_name: the TLS name for the credential files that users download, if not the default.
        hosts: names accepted in the Host header, in addition to loopback.
        browser_certificate: the certificate and key files that browsers are served.
        issuers: by name, the providers through which people sign in, each with its CA file.
        config, node_id, certificates: of the node that started this process, if one did.
    """

    endpoints: Mapping[str, str]
    listen: str
    shards: Mapping[int, Mapping[str, str]] = field(default_factory=dict)
    cluster_id: str | None = None
    ca: Callable[[], bytes] | None = None
    server_name: str = ""
    hosts: frozenset[str] = frozenset()
    tls: bool = False
    browser_certificate: tuple[Path, Path] | None = None
    issuers: Mapping[str, tuple[App, str | None]] = field(default_factory=dict)
    config: Config | None = None
    node_id: str = ""
    certificates: NodeCertificates | None = None

    @property
    def secured(self) -> bool:
        return self.ca is not None

    @classmethod
    def of_node(cls, config: Config, node_id: str) -> Settings:
        """Raises CertificateError if the node's certificates cannot be loaded."""
        node, web, folder = config.node(node_id), config.web, config.path.parent
        certificates = NodeCertificates(config, node_id) if config.auth else None
        return cls(
            endpoints=config.api_addresses(),
            listen=node.listen_address("web"),
            shards=_shards_on_disk(config, node_id),
            cluster_id=config.cluster_id,
            ca=(lambda: certificates.current.pem.ca) if certificates else None,
            hosts=frozenset(config.hosts()[node_id]),
            tls=node.web_url.startswith("https:"),
            browser_certificate=(
                (folder / web.cert, folder / (web.key or web.cert)) if web.cert else None
            ),
            issuers={
                each.name: (each.app, str(folder / each.ca) if each.ca else None)
                for each in config.issuers
                if not each.workload
            },
            config=config,
            node_id=node_id,
            certificates=certificates,
        )


def _shards_on_disk(config: Config, node_id: str) -> dict[int, Mapping[str, str]]:
    found: dict[int, Mapping[str, str]] = {}
    for shard in folders.shard_folders(config.data_dir, node_id):
        with contextlib.suppress(WrongDataDir):  # the shard's own process reports it
            offset = folders.read_plan(config, node_id, shard).port_offset
            found[shard] = config.for_shard(shard, offset).api_addresses()
    return found
