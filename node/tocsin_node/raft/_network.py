"""Sets up a node's transport: checks its addresses and certificates, and builds its identity."""

import logging
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from tocsin_node.raft._poller import LoopPoller
from tocsin_node.raft.errors import TlsRefused
from tocsin_node.raft.members import Members
from tocsin_node.raft.options import RaftOptions
from tocsin_node.raft.storage.datadir import DataDir
from tocsin_node.raft.transport import Identity, Transport, TransportOptions, check_address
from tocsin_node.security import certs
from tocsin_node.security.certs import CertificateError, NodeName, TlsFiles
from tocsin_node.security.settling import read_settled

# A connection that receives nothing is closed after this long, or after four election timeouts if
# that is longer.
SILENCE_S = 4.0

logger = logging.getLogger("tocsin_node.raft.engine")


@dataclass
class Network:
    """The network settings of one engine. Most fields are the `Engine` arguments of that name."""

    name: NodeName
    members: Members
    options: RaftOptions
    tls: TlsFiles | None
    schema: int
    held_schema: int
    floor_schema: int
    shard_id: int
    new_links: Callable[..., Transport]
    _contexts: tuple[ssl.SSLContext, ssl.SSLContext] | None = None

    def prepare(self) -> None:
        """Checks the addresses and loads the certificates. Raises AddressRefused or TlsRefused."""
        files = self.tls
        for id_ in self.members:
            check_address(id_, self.members[id_].address, loopback_only=files is None)
        if files is None:
            return
        try:
            notice, self._contexts = read_settled(
                lambda: (certs.check_own(files, self.name), certs.contexts(files)),
                CertificateError,
            )
        except CertificateError as error:
            raise TlsRefused(str(error)) from error
        if notice is not None:
            logger.warning("%s: %s", self.name.node_id, notice)

    def transport(
        self,
        folder: DataDir,
        poller: LoopPoller,
        on_fatal: Callable[[Exception], None],
        listen: str | None,
    ) -> Transport:
        """Builds the transport, without starting it. Call `prepare` first."""
        return self.new_links(
            identity=self.identity(folder),
            schema=self.schema,
            held_schema=self.held_schema,
            floor_schema=self.floor_schema,
            members=self.members,
            memory=folder,
            poller=poller,
            on_fatal=on_fatal,
            options=TransportOptions(
                listen=listen,
                dials_all=lambda: self._dials_all(folder),
                connect_retry_s=self.options.connect_retry_ms / 1000,
                silence_s=max(SILENCE_S, 4 * self.options.election_timeout_ms[1] / 1000),
            ),
            tls=self._contexts,
        )

    def identity(self, folder: DataDir) -> Identity:
        return Identity(
            self.name,
            folder.incarnation,
            folder.cluster_incarnation,
            folder.rejoining,
            folder.first_index,
            tuple(sorted(self.members.founding.voters)),
            folder.backup,
            folder.is_new,
            self.shard_id,
        )

    def _dials_all(self, folder: DataDir) -> bool:
        is_voter = self.name.node_id in self.members.voters
        return self.options.can_grow and (folder.downgrade_forbidden or not is_voter)
