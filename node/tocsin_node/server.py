"""One node: builds its parts, starts them in order, and stops them in reverse.

Start order: time zones, API port check, Raft (folder, journal, port), API, leadership.
Stop order: handover, health and watches, leader loops, API (calls may finish), Raft, archive.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc

from tocsin._transport.addresses import is_loopback, split_address
from tocsin._transport.stubs import FIXED_WINDOW
from tocsin_node.api.forwarder import Forwarder
from tocsin_node.api.health import Health
from tocsin_node.api.interceptor import RoutingInterceptor
from tocsin_node.api.local_calls import LocalCalls
from tocsin_node.api.peers import GrpcPeers
from tocsin_node.api.registration import register_services
from tocsin_node.api.relay import Relay
from tocsin_node.clock import Clock, ClusterClock
from tocsin_node.config import Config
from tocsin_node.group import RaftGroup
from tocsin_node.monitoring import expiry
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.monitoring.metrics_http import Protection
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.errors import AddressInUse, AddressRefused, TlsRefused
from tocsin_node.replica import Replica
from tocsin_node.runtime import open_files
from tocsin_node.runtime.handshakes import Handshakes
from tocsin_node.runtime.listening import ALL_INTERFACES
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.runtime.threads import shorten_switch_interval
from tocsin_node.schedule import ZoneDatabase, use_packaged_zones
from tocsin_node.security.certs import CertificateError
from tocsin_node.security.reloading import NodeCertificates, Reloaded, RootAdmins
from tocsin_node.service.access.guard import Guard
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import MESSAGE_BYTES_MAX
from tocsin_node.service.routing import Router
from tocsin_node.service.services import Services, ShardSteps
from tocsin_node.shards.archives import Archives
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.procedures import Procedures
from tocsin_node.shards.routing.triggers import ShardedTriggers
from tocsin_node.shards.spanning.service import Spanning

STOP_GRACE_S = 2.0  # for calls in progress
UNREAD_CALLS_MAX = 20_000

SERVER_OPTIONS = (
    # A second node on the same port must fail, not share its connections.
    ("grpc.so_reuseport", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    # Clients ping every 10 s, also without calls; this key, not min_recv_ping_interval, allows it.
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    # A standby is silent, so only a ping shows that its worker's machine is gone.
    ("grpc.keepalive_time_ms", 150_000),
    # By default gRPC cancels calls at random once 1,000 are unread, whoever sent them. Let them
    # reach the call queue, which refuses only the largest users.
    ("grpc.server.max_pending_requests", UNREAD_CALLS_MAX),
    ("grpc.server.max_pending_requests_hard_limit", UNREAD_CALLS_MAX),
    *FIXED_WINDOW,
)


class Server:
    """One node of a cluster, in this process and on this event loop.

    Args:
        on_fatal: called once when the node must exit because of an exception in the state machine,
            a disk failure or a bug. Raft has stopped by then.
        clock: a host clock, or a complete `ClusterClock`; by default the machine's clock.
        rejoin: this node's folder was lost; it has no vote until it has caught up.
        make_engine: builds a replacement for the Raft engine, given the replica.
        dial: makes a channel to the API address of another node; default: over the network.
    """

    def __init__(
        self,
        config: Config,
        node_id: str,
        *,
        on_fatal: Callable[[BaseException], None],
        clock: Clock | ClusterClock | None = None,
        rejoin: bool = False,
        make_engine: Callable[[Replica], Engine] | None = None,
        dial: Callable[[str], grpc.aio.Channel] | None = None,
        zones: ZoneDatabase | None = None,
    ) -> None:
        self.node = config.node(node_id)
        self.config = config
        self.root_admins = RootAdmins(config, node_id)
        self.certificates: NodeCertificates | None = None  # loaded by `start`
        self._polling: list[asyncio.Task[None]] = []
        self.health = Health()
        self.group = group = RaftGroup(
            config,
            node_id,
            on_fatal=on_fatal,
            on_serving=self.health.set_leader,
            clock=clock,
            rejoin=rejoin,
            make_engine=make_engine,
            zones=zones,
        )
        group.engine.count_standbys = lambda: len(group.dispatcher.standbys)
        self.handshakes = Handshakes(node_id, group.replica.clock.elapsed_ms)
        self._forwarder = Forwarder(group.leadership, dial)
        procedures = Procedures()
        self._peers = GrpcPeers(group, self._forwarder, procedures)
        self.shards = ShardNode(group, self._peers, procedures)
        self.archives = Archives(group, self._peers, procedures)
        router = Router(
            group.leadership,
            group.engine.members.addresses("api"),
            self._forwarder.forward,
            cluster_id=config.cluster_id,
            schema=lambda: group.replica.state.schema,
            held=group.replica.hold_rejection,
            is_behind=lambda: group.engine.applied_index < group.engine.leader_commit_index,
        )
        admins = self.root_admins
        self.guard = Guard(
            group.replica, group.leadership, router, admins.hashes if config.auth else None
        )
        self.guard.source = self.shards.copies.receiver
        admins.listeners.append(lambda: self.guard.set_admins(admins.hashes))
        self.relay = Relay(
            group.replica, group.leadership, router, self._forwarder, self.shards.routing
        )
        self._queue = CallQueue(group.replica)
        self.interceptor = RoutingInterceptor(
            router, self.guard, self.relay, self._queue, self.shards.routing
        )
        self._router = router
        address = self.node.listen_address("http") if self.node.http_address else None
        self.metrics = Metrics(group.replica, address=address, load=group.load) if address else None
        self._services: Services | None = None
        self._api: grpc.aio.Server | None = None

    async def start(self) -> None:
        """Starts the node. Returns once it answers calls, even if no peer is connected.

        Raises:
            StartRefused: for example AddressInUse or DataDirInUse. Nothing is left running.
        """
        shorten_switch_interval()
        use_packaged_zones()
        # Check the port before touching any data, but bind it only once Raft is running.
        await _refuse_port_in_use(self.node.id, self.node.listen_address("api"))
        certificates = self.certificates = self._load_certificates()
        self._peers.certificates = certificates
        # Register the services first, so that their derived data is built while the state loads.
        most = ("grpc.max_allowed_incoming_connections", open_files.connections_max())
        api = grpc.aio.server(interceptors=[self.interceptor], options=(*SERVER_OPTIONS, most))
        self.register(api)
        self._peers.register(api)
        await self.group.engine.start(listen=self.node.listen_address("raft"))
        self.interceptor.on_call = self.group.engine.note_call
        try:
            if self.metrics is not None:
                self._start_metrics(self.metrics, certificates)
            self._bind(api, certificates)
            self._api = api
            await api.start()
        except BaseException:
            if self.metrics is not None:
                await self.metrics.stop()
            await self.group.engine.stop()
            raise
        self.group.leadership.start()
        self.guard.start()
        recording = partial(self.shards.activity.run, self.guard.take_used)
        self._polling.append(keep_running(recording, "recording the use of tokens"))
        self.archives.start()
        self._poll("certificate", certificates)
        if self.config.auth is not None:
            self._poll("root_admins", self.root_admins)

    async def stop(self) -> None:
        """Stops the node; calls under way get a moment to finish."""
        await self.group.engine.hand_over()
        for task in self._polling:
            task.cancel()
        self.guard.stop()
        await self.health.shut_down()
        self.relay.close()
        self.shards.routing.close()
        if self.metrics is not None:
            await self.metrics.stop()
        if self._services is not None:
            self._spanning.close()
            self.standbys.fit(-len(self.group.dispatcher.standbys))  # ends them all
            await self._services.close()
        await self.group.leadership.stop()
        if self._api is not None:
            await self._api.stop(STOP_GRACE_S)
        self._peers.links.close()
        await self._forwarder.close()
        await self.group.engine.stop(handover=True)  # if that failed, or it was elected since
        await self.archives.stop()

    def register(self, server: grpc.aio.Server) -> None:
        """Adds this node's services to a server that uses `interceptor`."""
        steps = ShardSteps(
            members=self.shards.lifecycle.members,
            around_backup=self.shards.backup.unsharded,
            sharing=self.shards.queues,
            claim_queues=self.shards.queues.claim,
            prepare_grant=self.shards.fences.prepare_grant,
            spread=self.shards.copies.spread,
        )
        self._services = Services(self.group, self._queue, steps)
        self._services.cluster.certificates = self.certificates
        if self.config.auth:  # Otherwise the web process has no certificate.
            self._services.logs.relay.certificates = self.certificates
        self._services.cluster.root_admins = self.root_admins
        self._services.cluster.archive = self.group.archive
        self.reminders = self._services.reminders
        self.admission = self._services.workers.admission
        self.standbys = self._services.workers.standbys
        if self.metrics is not None:
            self.metrics.export_while_leading(self.admission.metrics, every_s=1.0)
            self.metrics.archive_status = self.group.archive.status
            namespaces = self.config.metrics.namespaces
            self._services.usage_metrics.export(self.metrics, namespaces=namespaces)
            self._services.job_series.export(self.metrics)
            self.metrics.registry.register(self._services.warnings.central_paging)
            series = partial(expiry.series, self.group.replica)
            self.metrics.export_while_leading(series, every_s=expiry.EXPORT_S)
            self.metrics.export_while_leading(self._services.problems.series, every_s=60.0)
        by_name = register_services(self._services, self.shards.service, server)
        routing = self.shards.routing
        routing.local = LocalCalls(by_name, self._router, self.guard, self._queue, routing.checks)
        self._services.jobs.trigger_streams.router = ShardedTriggers(routing)
        self._spanning = Spanning(self.shards, self._services, self.guard, self._queue)
        self.health.register(server)

    def _load_certificates(self) -> NodeCertificates:
        try:
            certificates = NodeCertificates(self.config, self.node.id)
        except CertificateError as error:
            raise TlsRefused(str(error)) from error

        def use() -> None:
            if self.config.auth is not None:
                self._forwarder.trust(certificates.current.pem.ca)
            self.group.engine.use_tls(certificates.current.peers)
            if self.metrics is not None:
                for kind, lifetime in certificates.current.lifetimes.items():
                    self.metrics.certificate_expiry.labels(kind).set(lifetime.end.timestamp())

        use()
        certificates.listeners.append(use)
        return certificates

    def _start_metrics(self, metrics: Metrics, certificates: NodeCertificates) -> None:
        address = self.node.listen_address("http")
        protection = None
        if not (is_loopback(address) and is_loopback(self.node.advertised["http"])):
            protection = Protection(lambda: certificates.current.https, self.guard.metrics_status)
        try:
            metrics.start(protection)
        except OSError as error:
            kind = AddressInUse if error.errno == errno.EADDRINUSE else AddressRefused
            raise kind(
                f"metrics address {address} of node {self.node.id} cannot be used: {error.strerror}"
            ) from error

    def _poll(self, alarm_kind: str, files: Reloaded[Any]) -> None:
        self.group.replica.alarms.add(alarm_kind, files.alarms)
        self._polling.append(files.follow())

    def _bind(self, server: grpc.aio.Server, certificates: NodeCertificates) -> None:
        """Binds the API port. It answers calls only after the gRPC server starts."""
        address = self.node.listen_address("api")
        try:
            if self.config.auth is None:
                port = server.add_insecure_port(address)
            else:
                credentials = _server_credentials(certificates, self.handshakes.count)
                port = server.add_secure_port(address, credentials)
        except RuntimeError:
            port = 0  # older grpc releases return 0 instead of raising
        if not port:
            raise _address_in_use(self.node.id, address)


def _server_credentials(
    certificates: NodeCertificates, on_handshake: Callable[[], None]
) -> grpc.ServerCredentials:
    """TLS credentials that follow reloads. Established connections are not affected."""
    serving = certificates.current.pem

    def configuration() -> Any:
        return grpc.ssl_server_certificate_configuration([(serving.key, serving.cert)])

    def before_handshake() -> Any:
        nonlocal serving
        on_handshake()
        previous, serving = serving, certificates.current.pem
        return None if serving is previous else configuration()

    return grpc.dynamic_ssl_server_credentials(configuration(), before_handshake)


async def _refuse_port_in_use(node_id: str, address: str) -> None:
    """Checks every socket that the address resolves to, because gRPC succeeds if any one
    is free.
    """
    host, port = split_address(address)
    loop = asyncio.get_running_loop()
    try:
        found = await loop.getaddrinfo(
            None if host == ALL_INTERFACES else host,
            port,
            type=socket.SOCK_STREAM,
            flags=socket.AI_PASSIVE,
        )
    except OSError as error:
        raise AddressRefused(f"API address {address} of node {node_id}: {error}") from error
    for family, kind, protocol, _, target in found:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(target)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise _address_in_use(node_id, address) from error
            if len(found) == 1:  # with several, one may be unusable, as ::1 is without IPv6
                text = f"API address {address} of node {node_id} cannot be used: {error.strerror}"
                raise AddressRefused(text) from error


def _address_in_use(node_id: str, address: str) -> AddressInUse:
    return AddressInUse(
        f"API address {address} of node {node_id} is in use by another process; stop that process "
        "or change the node's api address in the cluster file"
    )
