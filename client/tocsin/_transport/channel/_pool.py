"""Nodes, the leader hint, reconnecting and deadlines.

The pool opens one channel per node on first use, and remembers the leader. `_retry` decides which
calls are retried. Channels belong to one event loop of one process, so another loop gets new ones.
So does a child that was forked before the first call. In a child forked later gRPC would hang, so
its calls raise an error.

The leader's address may be unreachable from here, for example behind a load balancer. A hint is
therefore followed only once its channel is connected. Until then the node that gave the hint
forwards calls and relays streams.

On a sharded cluster, the pool with the configured endpoints passes a call for one namespace to a
pool for the owning shard. That pool uses the shard's own ports while they can be reached, and
otherwise the configured endpoints.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import random
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar, cast

import grpc
from google.rpc import status_pb2

from tocsin._transport import call_queue, discovery, partial
from tocsin._transport import retry as _retry
from tocsin._transport.channel._endpoints import Nodes
from tocsin._transport.channel._grpc import (
    Stubs,
    open_channel,
)
from tocsin._transport.channel._status import refuse_too_large, with_details, with_error_details
from tocsin._transport.channel._stream import SessionStream, TriggerStream
from tocsin._transport.directory import (
    OWNER,
    PINNED,
    SHARD,
    SHARD_AWARE,
    Directory,
    depends_on_port,
    namespace_of,
)
from tocsin._transport.forks import Forks
from tocsin._transport.link import Link, Superseded
from tocsin._transport.retry import Again, Failure, Retry
from tocsin._transport.search import (
    LEADER_ADDRESS,
    LEADER_ID,
    TERM,
    Metadata,
    find_successor,
    headers,
)
from tocsin.errors import ApiError
from tocsin.v1 import (
    cluster_pb2,
    shard_pb2,
)

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

log = logging.getLogger("tocsin")


DOWNLOAD_SILENCE_MAX = 600.0  # seconds; a node writes all of a backup before it sends any
STREAM_SILENCE_MAX = 12.0  # seconds; a watch sends something at least every 5
WATCH_HEARTBEAT = 2.0  # seconds between the messages of an idle watch
HINT_CONNECT_WITHIN = 0.25  # seconds to wait for a connection to a newly named leader
LOOKUP_HEAD_START = 0.2  # seconds for a shard to answer a lookup before the next is asked too
LOOKUP_WITHIN = 2.0  # seconds

OPENINGS_MAX = 16
SENT_MAX = 10_000  # request IDs whose first send time is remembered
_REQUEST_TIME = "tocsin-request-time"
_CLUSTER_ID = "tocsin-cluster-id"

_CODES = {code.value[0]: code.name for code in grpc.StatusCode}

_Req = TypeVar("_Req")
_Resp = TypeVar("_Resp")


class _Rerouted(Exception):
    """The next try of a call belongs in another pool."""


class Pool:
    """The channels to the nodes of one cluster, with retries and failover.

    Args:
        nodes: API address by node id.
        uniform: the source of jitter, with the signature of `random.uniform`.
        dial: opens a channel to an address. None uses the network.
        queued: whether to bound the calls in flight. False for a caller that does so itself.
    """

    calls_owners = True  # if False, nodes forward calls to the shards that own their namespaces

    def __init__(
        self,
        nodes: Mapping[str, str],
        *,
        uniform: Callable[[float, float], float] = random.uniform,
        dial: Callable[[str], grpc.aio.Channel] | None = None,
        queued: bool = True,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        self._wall_ms = wall_ms
        self.nodes = dict(nodes)
        self._queued = queued
        self._openings = asyncio.Semaphore(OPENINGS_MAX)
        self._queue: call_queue.CallQueue | None = None
        self._cluster_id = nodes.cluster_id if isinstance(nodes, Nodes) else None
        self.credentials = nodes.credentials if isinstance(nodes, Nodes) else None
        self._in_use = self.credentials.current() if self.credentials else None
        self._uses_file_endpoints = self._in_use is not None and self._in_use.endpoints == nodes
        self.leader: str | None = None
        self.logs_leader = True  # whether leader changes are logged at INFO
        self._logged_leader: str | None = None
        self._uniform = uniform
        self._dial_address = dial
        # First send time by request ID, in UTC ms. OrderedDict evicts its oldest faster than dict.
        self._sent: OrderedDict[str, int] = OrderedDict()
        self._turn = int(uniform(0, len(self.nodes) - 1e-9))
        self._owner: tuple[int, asyncio.AbstractEventLoop] | None = None
        self._links: dict[str, Link] = {}
        self._retired: list[Link] = []  # replaced, and closed once their calls have ended
        self._informant: str | None = None  # the node that named the leader
        self._hint_time = 0.0
        self._learned: set[str] = set()  # nodes known only from hints
        self._silent: set[str] = set()
        self._removed: set[str] = set()  # former members, which are tried last
        self._discovery: discovery.Discovery | None = None
        self._port_shard: int | None = None  # of the endpoint that answered last, if sharded
        self._detour: int | None = None  # the shard that answered a lookup before the endpoints did
        self._directory = Directory()
        self._shard_pools: dict[tuple[int, bool], Pool] = {}  # by shard, and whether it pins
        # Set in a pool for one shard.
        self._root: Pool | None = None
        self._shard: int | None = None
        self._pins = False
        self._members: Mapping[str, str] | None = None  # as last taken from the directory
        shards = self._in_use.shards if self._in_use and self._uses_file_endpoints else {}
        self._is_seeded = bool(shards)
        if shards:
            self._port_shard = 0
            self._directory.addresses = {shard: dict(each) for shard, each in shards.items()}

    @property
    def is_sharded(self) -> bool:
        """Whether a response or the credential file has shown that the cluster has shards."""
        return (self._root or self)._port_shard is not None

    def known_shards(self) -> Mapping[int, Mapping[str, str]]:
        """API addresses by shard and member, from the last lookup or the credential file."""
        return (self._root or self)._directory.addresses

    def for_shard(self, shard: int) -> Pool:
        """The pool whose calls and streams are pinned to a shard. It closes with this one."""
        return (self._root or self)._shard_pool(shard, pins=True)

    def for_request(self, request: Any) -> Pool:
        """The pool that is best placed to send a request, as far as is known."""
        root = self._root or self
        if self._pins:
            return root.for_shard(cast("int", self._shard))
        if (shard := PINNED.get()) is not None:
            return root.for_shard(shard)
        if root._port_shard is None:
            return root
        shard = root._directory.owner(namespace_of(request))
        if shard is None and root.calls_owners and not depends_on_port(request):
            shard = root._detour
        return root if shard is None else root._shard_pool(shard, pins=False)

    async def locate(self, request: Any, within: float) -> Pool:
        """As `for_request`, after looking up a namespace that is used for the first time."""
        if self._port_shard is not None and self.calls_owners and PINNED.get() is None:
            if self._detour is not None:  # to notice when the endpoints answer again
                self._directory.refresh(self.directory)
            namespace = namespace_of(request)
            is_untried = self._is_seeded and not self._links  # the endpoints may all be down
            if (namespace or is_untried) and not self._directory.knows(namespace):
                await self._directory.learn(self.directory, namespace, min(within / 4, 1.0))
        return self.for_request(request)

    async def directory(self, namespaces: Sequence[str] = ()) -> shard_pb2.GetDirectoryResponse:
        """Asks for the shards and some owners. Any shard may answer, so home is not needed."""
        root = self._root or self
        request = shard_pb2.GetDirectoryRequest(namespaces=namespaces)
        others = [shard for shard in root._directory.addresses if shard != root._port_shard]

        async def ask(
            shard: int | None, delay: float
        ) -> tuple[int | None, shard_pb2.GetDirectoryResponse]:
            await asyncio.sleep(delay)
            pool = root if shard is None else root.for_shard(shard)
            return shard, await pool._call(
                lambda s: s.shards.GetDirectory, request, within=LOOKUP_WITHIN, lookup=True
            )

        tasks = [
            asyncio.create_task(ask(shard, number * LOOKUP_HEAD_START))
            for number, shard in enumerate([None, *others[:2]])
        ]
        try:
            for answer in asyncio.as_completed(tasks):
                with contextlib.suppress(ApiError):
                    root._detour, found = await answer
                    break
            else:
                _, found = tasks[0].result()  # raises its error
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        root._directory.update(found)
        for pool in root._shard_pools.values():
            pool._follow_directory()
        return found

    async def call(
        self,
        method: Callable[[Stubs], UnaryUnaryMultiCallable[_Req, _Resp]],
        request: _Req,
        *,
        within: float,
        node: str | None = None,
        since: float | None = None,
        failed: Failure | None = None,
    ) -> _Resp:
        """Makes one call, with retries, until it is answered or `within` seconds pass.

        That time includes waiting behind this pool's other calls, unless a node is named.

        Args:
            request: sent unchanged on each try, so a write keeps its request ID.
            node: ask this node only; the first failure is then raised.
            since: the `time.monotonic` value from which `within` counts. None means now.
            failed: the failure of a first try that the caller made, such as on a stream.

        Raises:
            ApiError: the subclass for the node's reason; NoLeader, Unavailable,
                DeadlineExceeded or OutcomeUnknown when time is up.
        """
        refuse_too_large(request)
        since = time.monotonic() if since is None else since
        pool = self
        if node is None and failed is None:
            pool = await self.locate(request, within)
        elif node is None or PINNED.get() is not None:
            pool = self.for_request(request)
        if node is not None and pool is not self:
            node = await pool._way_to(node)
        retry = Retry(self._uniform)
        while True:
            try:
                return await pool._call(
                    method,
                    request,
                    within=within,
                    node=node,
                    since=since,
                    failed=failed,
                    retry=retry,
                )
            except _Rerouted:
                pool, failed = self.for_request(request), None

    async def _call(
        self,
        method: Callable[[Stubs], UnaryUnaryMultiCallable[_Req, _Resp]],
        request: _Req,
        *,
        within: float,
        node: str | None = None,
        since: float | None = None,
        failed: Failure | None = None,
        retry: Retry | None = None,
        lookup: bool = False,
    ) -> _Resp:
        """As `call`, in this pool. A `lookup` neither waits behind other calls nor is rerouted."""
        deadline = (time.monotonic() if since is None else since) + within
        self._check_owner()
        queue = self._queue if node is None and not lookup else None
        entered: float | None = None
        retry = retry or Retry(self._uniform)
        avoid: str | None = None
        try:
            while True:
                if failed is None:
                    if queue is not None and entered is None:
                        if not await queue.enter(deadline, within):
                            break
                        entered = time.monotonic()
                    target = node or await self.choose(avoid, within=deadline - time.monotonic())
                    left = deadline - time.monotonic()
                    result = await self._try(method, request, target, left, pinned=node is not None)
                else:
                    result, failed = failed, None
                again = retry.next(result) if isinstance(result, Failure) and not node else None
                if self._pins and isinstance(result, Failure) and result.reason == "WRONG_SHARD":
                    again = None
                if queue is not None:
                    queue.failure = retry.failures[-1] if again else None
                if not isinstance(result, Failure):
                    if queue is not None and entered is not None and not retry.failures:
                        queue.note_success(_method_name(request), time.monotonic() - entered)
                    return result
                if again is None:
                    error = self._final(result, request, node, min(within, _retry.TRY_TIMEOUT))
                    error.may_have_taken_effect = _retry.may_have_taken_effect(
                        retry.failures, _request_id(request)
                    )
                    raise error
                if time.monotonic() + again.pause >= deadline:
                    break
                avoid = self.take_hint(result, again)
                if not lookup:
                    self._doubt(request)
                await asyncio.sleep(again.pause)
                if not lookup and self.for_request(request) is not self:
                    raise _Rerouted
        finally:
            if queue is not None and entered is not None:
                queue.leave()
        what = _method_name(request)
        if queue is not None and not retry.failures:
            raise queue.expired(what, within)
        raise _retry.out_of_time(
            retry.failures, what=what, timeout=within, request_id=_request_id(request)
        )

    async def stream(
        self,
        method: Callable[[Stubs], UnaryStreamMultiCallable[_Req, _Resp]],
        request: Callable[[], _Req],
        *,
        within: float,
    ) -> AsyncIterator[_Resp]:
        """Reads a server stream, and reopens it with `request()` whenever it breaks.

        The first message must arrive within `within` seconds. After that, retries never stop.

        Raises:
            ApiError: a non-retryable error, or a timeout before the first message.
        """
        deadline = time.monotonic() + within
        started = False
        retry = Retry(self._uniform)
        avoid: str | None = None
        pool = await self.locate(request(), within) if self.is_sharded else self
        while True:
            asked = request()
            pool = pool.for_request(asked)
            target = await pool.choose(avoid)
            first_within = (
                STREAM_SILENCE_MAX
                if started
                else max(0.05, min(_retry.TRY_TIMEOUT, deadline - time.monotonic()))
            )
            link = pool._link(target)
            call = method(link.stubs)(asked, metadata=pool._call_metadata())
            link.calls += 1
            expected_in = 0.0
            try:
                while True:
                    # Not wait_for: on Python 3.11 it loses a cancellation that comes with a result.
                    async with asyncio.timeout(first_within), link.waiting(expected_in):
                        message = await call.read()
                    if message is grpc.aio.EOF:
                        failure = pool._failure(target, "UNAVAILABLE", "the node ended the stream")
                        break
                    if not started or retry.failures:
                        pool._learn_from(link, await call.initial_metadata())
                    started, first_within = True, STREAM_SILENCE_MAX
                    expected_in = WATCH_HEARTBEAT
                    retry.succeeded()
                    yield cast("_Resp", message)
            except grpc.aio.AioRpcError as error:
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    raise asyncio.CancelledError from error  # the read was cancelled, not broken
                failure = pool._decode(target, error)
            except TimeoutError:
                failure = pool._failure(target, "DEADLINE_EXCEEDED", "the node stopped responding")
            except Superseded:
                failure = pool._superseded(target)
            finally:
                link.calls -= 1
                call.cancel()
            again = retry.next(failure)
            if again is None:
                raise failure.error(None)
            if not started and time.monotonic() + again.pause >= deadline:
                what = _method_name(request())
                raise _retry.out_of_time(retry.failures, what=what, timeout=within, request_id=None)
            avoid = pool.take_hint(failure, again)
            pool._doubt(asked)
            await asyncio.sleep(again.pause)

    def openings(self) -> asyncio.Semaphore:
        """A semaphore to hold while opening a stream, which may be retried for a long time."""
        self._check_owner()
        return self._openings

    async def download(
        self,
        method: Callable[[Stubs], UnaryStreamMultiCallable[_Req, _Resp]],
        request: _Req,
        *,
        node: str,
    ) -> AsyncIterator[_Resp]:
        """Reads a stream from one node to its end. A broken download is not resumed.

        Raises:
            ApiError: the node rejected the call, ended it early or stopped responding.
        """
        pool = self if PINNED.get() is None else self.for_request(request)
        node = node if pool is self else await pool._way_to(node)
        link = pool._link(node)
        call = method(link.stubs)(request, metadata=pool._call_metadata())
        link.calls += 1
        failure: Failure | None = None
        try:
            while True:
                async with asyncio.timeout(DOWNLOAD_SILENCE_MAX):
                    message = await call.read()
                if message is grpc.aio.EOF:
                    return
                yield cast("_Resp", message)
        except grpc.aio.AioRpcError as error:
            failure = pool._decode(node, error)
        except TimeoutError:
            failure = pool._failure(node, "DEADLINE_EXCEEDED", "the node stopped responding")
        finally:
            link.calls -= 1
            call.cancel()
        raise self._final(failure, request, node, DOWNLOAD_SILENCE_MAX)

    def session(self, node: str) -> SessionStream:
        """Opens a worker session with one node; nothing is sent before the first frame."""
        return SessionStream(self, node, lambda stubs: stubs.workers.Session)

    def triggers(self, node: str) -> TriggerStream:
        """Opens a stream of triggers to one node."""
        return TriggerStream(self, node, lambda stubs: stubs.jobs.StreamTriggers)

    async def choose(self, avoid: str | None = None, *, within: float = math.inf) -> str:
        """As `pick`, but a newly named leader first gets a moment to connect.

        Args:
            within: seconds that the caller has left; at most half are spent waiting.
        """
        self._check_owner()
        if self._root is not None and not self._members and self.is_sharded:
            self._root._directory.refresh(self.directory)
        while unused := next((link for link in self._retired if not link.calls), None):
            self._retired.remove(unused)
            await unused.stubs.channel.close()
        patience = self._hint_time + HINT_CONNECT_WITHIN - time.monotonic()
        if self.leader is not None and patience > 0:
            link = self._link(self.leader)
            link.calls += 1
            try:
                await link.connect(min(patience, within / 2))
            finally:
                link.calls -= 1
        return self.pick(avoid)

    def pick(self, avoid: str | None = None) -> str:
        """The node to ask next: the leader if connected, else who named it, else each in turn."""
        if self.leader is not None and self.leader != avoid:
            if self.leader == self._informant or self.reaches_leader():
                return self.leader
            if self._informant is not None:
                return self._informant
        self._silent = {name for name in self._silent if not self._link(name).is_connected()}
        usable = [
            name
            for name in self.nodes
            if name not in self._learned or self._link(name).is_connected()
        ]
        names = [name for name in usable if name not in self._silent | self._removed] or usable
        if self._members:  # a shard's own ports, rather than those that forward to them
            names = [name for name in names if name in self._members] or names
        for _ in names:
            self._turn = (self._turn + 1) % len(names)
            if names[self._turn] != avoid:
                break
        return names[self._turn]

    def reaches_leader(self) -> bool:
        """Whether the channel to the presumed leader is connected; starts connecting if not."""
        return self.leader is not None and self._link(self.leader).is_connected()

    def learn(self, leader_id: str, address: str = "", informant: str | None = None) -> str | None:
        """Records the leader that a node reported. Returns its key in `nodes`, or None if unknown.

        A leader that is not among the endpoints is added, so that a client that knows only one node
        can follow it. If nodes are keyed by address, the leader is matched by its address.
        """
        if not leader_id:
            return None
        known = leader_id
        if leader_id not in self.nodes:
            if not address:
                return None
            by_address = {value: key for key, value in self.nodes.items()}
            known = by_address.get(address, leader_id)
            if known not in self.nodes:
                self.nodes[known] = address
                self._learned.add(known)
        self._informant = informant or known
        if known != self.leader:
            self._hint_time = time.monotonic()
            if known != self._logged_leader:
                level = logging.INFO if self.logs_leader else logging.DEBUG
                log.log(level, "leader is %s at %s", known, self.nodes[known])
            self.leader = self._logged_leader = known
        return known

    def forget(self, node: str) -> None:
        """Stops treating this node as the leader, or as the route to it."""
        if self.leader == node:
            self.leader = None
        if self._informant == node:
            self._informant = None

    async def close(self) -> None:
        """Closes the channels that belong to the running loop; the pool may be used again."""
        await self._directory.close()
        for pool in list(self._shard_pools.values()):
            await pool.close()
        links = [*self._links.values(), *self._retired]
        self._links, self._retired = {}, []
        if self._owner == (os.getpid(), asyncio.get_running_loop()):
            lookups, self._discovery = self._discovery, None
            if lookups is not None:
                await lookups.close()
            for link in links:
                await link.stubs.channel.close()

    def _shard_pool(self, shard: int, *, pins: bool) -> Pool:
        if not pins and shard == self._port_shard:
            return self
        pool = self._shard_pools.get((shard, pins))
        if pool is None:
            nodes = Nodes({}, cluster_id=self._cluster_id, credentials=self.credentials)
            pool = self._shard_pools[shard, pins] = Pool(
                nodes,
                uniform=self._uniform,
                dial=self._dial_address,
                queued=self._queued,
                wall_ms=self._wall_ms,
            )
            pool._root, pool._shard, pool._pins = self, shard, pins
            pool._sent, pool._uses_file_endpoints, pool.logs_leader = self._sent, False, False
            pool._follow_directory()
        return pool

    def _follow_directory(self) -> None:
        """Updates a shard's pool with its addresses and the configured endpoints."""
        root, shard = cast("Pool", self._root), cast("int", self._shard)
        for name, address in root.nodes.items():
            self.nodes[address] = address
            if name in root._learned:
                self._learned.add(address)
        members = root._directory.addresses.get(shard)
        if members and members != self._members:
            self._members = members
            self.nodes.update(members)
            self._learned.update(members)
            if self.leader is None:  # a guess, so that `choose` waits for a direct connection
                self.learn(*next(iter(members.items())))
                self._informant = None

    async def _way_to(self, node: str) -> str:
        """In a shard's pool: a member's process of the shard, or else its configured endpoint."""
        root = cast("Pool", self._root)
        if node in self.nodes:
            await self._link(node).connect(HINT_CONNECT_WITHIN)
            if node not in root.nodes or self._link(node).is_connected():
                return node
        address = self.nodes[root.nodes[node]] = root.nodes[node]
        return address

    def _doubt(self, request: Any) -> None:
        """After a failure, checks whether the namespace has another owner by now."""
        root = self._root or self
        if root._port_shard is not None and root.calls_owners:
            root._directory.refresh(root.directory, namespace_of(request))

    def _learn_shards(self, found: Mapping[str, str], request: Any = None) -> None:
        """Learns about shards from the metadata of a response."""
        root = self._root or self
        if not found.get(SHARD, "").isdecimal():
            return
        if self is root or root._port_shard is None:
            root._port_shard = int(found[SHARD])
        if not root.calls_owners:
            return
        shard = int(found[SHARD])
        if request is not None and found.get(OWNER, "").isdecimal():
            shard = int(found[OWNER])
            if namespace := namespace_of(request):
                root._directory.note_owner(namespace, shard)
        if shard not in root._directory.addresses:
            root._directory.refresh(root.directory)

    def _check_owner(self) -> None:
        owner = (os.getpid(), asyncio.get_running_loop())
        if self._owner != owner:
            if self._dial_address is None:
                Forks.check()  # before dropping old channels, which would hang after a fork
            self._owner, self._links, self._retired = owner, {}, []
            self._queue = call_queue.CallQueue() if self._queued else None
            self._openings = asyncio.Semaphore(OPENINGS_MAX)
            self._discovery = None

    async def _discover(self) -> None:
        """Learns the members from a connected node. Configured addresses are kept."""
        if self._owner != (os.getpid(), asyncio.get_running_loop()):
            return
        link = self._link(self.pick())
        if not link.is_connected():
            link = next((each for each in self._links.values() if each.is_connected()), link)
        link.calls += 1
        try:
            found = await link.stubs.cluster.ListEndpoints(
                cluster_pb2.ListEndpointsRequest(),
                timeout=discovery.TIMEOUT,
                metadata=self._metadata(),
            )
        except (grpc.aio.AioRpcError, grpc.aio.UsageError):
            self.forget(link.node)
            return
        finally:
            link.calls -= 1
        self._removed = set(found.removed_ids)
        if not found.membership_index:
            return
        for name, address in found.api_addresses.items():
            if name in self._learned or not (name in self.nodes or address in self.nodes):
                self.nodes[name] = address
                self._learned.add(name)

    def _link(self, node: str) -> Link:
        self._check_owner()
        self._refresh_credentials()
        link = self._links.get(node)
        if link is None or link.address != self.nodes[node]:
            self._retire(node)
            self._links[node] = link = self._new_link(node)
        return link

    def _new_link(self, node: str) -> Link:
        # Only a secured cluster changes its members.
        has_token = self._in_use is not None and self._in_use.token
        if self._discovery is None and has_token and self._dial_address is None:
            self._discovery = discovery.Discovery(self._discover)
        address = self.nodes[node]
        on_silence = self._fail_over if self._dial_address is None else None
        return Link(node, address, Stubs(self._open(address)), on_silence)

    def _retire(self, node: str) -> None:
        if node in self._links:
            self._retired.append(self._links.pop(node))

    async def _fail_over(self, silent: Link) -> None:
        """Moves the calls of a silent link once another node names a leader of a later term."""
        endpoints = [name for name in self.nodes if name != silent.node]
        configured = [name for name in self.nodes if name not in self._learned]
        if len(configured) == 1:
            # It may be a load balancer, which can send one new connection to the silent node.
            endpoints += configured * (2 - endpoints.count(configured[0]))
        leader_id, address, informant = await find_successor(
            silent, endpoints, self._new_link, self._metadata()
        )
        self._silent.add(silent.node)
        self._retire(silent.node)
        self._retire(informant.node)
        self._links[informant.node] = informant
        self.forget(silent.node)
        self.learn(leader_id, address, informant.node)
        silent.abandon()

    def _open(self, address: str) -> grpc.aio.Channel:
        if self._dial_address is not None:
            return self._dial_address(address)
        if self._in_use is None:
            return open_channel(address)
        return open_channel(address, self._in_use.ca.encode(), self._in_use.server_name)

    def _refresh_credentials(self) -> None:
        """Applies changes to the credential file. Open streams keep their channels."""
        if self.credentials is None or self._in_use is None:
            return
        previous, self._in_use = self._in_use, self.credentials.current()
        if self._in_use is previous:
            return
        if (self._in_use.ca, self._in_use.server_name) != (previous.ca, previous.server_name):
            for node in list(self._links):
                self._retire(node)
        if self._uses_file_endpoints:
            self.nodes.update(self._in_use.endpoints)
            self._learned.difference_update(self._in_use.endpoints)

    async def _try(
        self,
        method: Callable[[Stubs], UnaryUnaryMultiCallable[_Req, _Resp]],
        request: _Req,
        node: str,
        within: float,
        *,
        pinned: bool,
    ) -> _Resp | Failure:
        link = self._link(node)
        watched = link.is_watched and not pinned
        if not watched:
            within = min(within, _retry.TRY_TIMEOUT)
        link.calls += 1
        try:
            call = method(link.stubs)(
                request,
                timeout=max(within, 0.001),
                metadata=(*self._call_metadata(), *self._first_sent(request), *partial.metadata()),
            )
            async with link.waiting(limited=True) if watched else contextlib.nullcontext():
                response = await call
            link.succeeded()
            sources = await call.initial_metadata(), await call.trailing_metadata()
            self._learn_from(link, *sources, request=request)
            partial.note(sources[1])
        except grpc.aio.AioRpcError as error:
            return self._decode(node, error)
        except Superseded:
            return self._superseded(node)
        except TimeoutError:
            return self._failure(node, "DEADLINE_EXCEEDED", "the node stopped responding")
        finally:
            link.calls -= 1
        return response

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        """The token, and the cluster id, so that a node of another cluster refuses the call."""
        cluster: Metadata = () if self._cluster_id is None else ((_CLUSTER_ID, self._cluster_id),)
        if self._shard is not None:
            cluster += ((SHARD, str(self._shard)),)
        if self._in_use is None or not self._in_use.token:
            return cluster
        return (*cluster, ("authorization", f"Bearer {self._in_use.token}"))

    def _call_metadata(self) -> Metadata:
        """For a user's call. Unless it is pinned, any node may pass it on to another shard."""
        metadata = self._metadata()
        if self._pins or not self.is_sharded:
            return metadata
        return (*(each for each in metadata if each[0] != SHARD), (SHARD_AWARE, "1"))

    def _first_sent(self, request: object) -> tuple[tuple[str, str], ...]:
        """The header with a write's first send time, which keeps late retries from applying twice.

        The cluster forgets request IDs after a day, and uses this time to reject older retries. The
        times are kept only in this process, for the last `SENT_MAX` writes.
        """
        request_id = _request_id(request)
        if request_id is None:
            return ()
        self.begins(request_id)
        return ((_REQUEST_TIME, str(self._sent[request_id])),)

    def begins(self, request_id: str) -> bool:
        """Records the first send time of a write. Returns False if it was sent before."""
        if request_id in self._sent:
            return False
        self._sent[request_id] = self._wall_ms()
        if len(self._sent) > SENT_MAX:
            self._sent.popitem(last=False)
        return True

    def take_hint(self, failure: Failure, again: Again) -> str | None:
        """Applies a failure's leader hint, and returns the node to avoid on the next try."""
        if not again.elsewhere:
            return None
        self.forget(failure.node)
        if self._discovery is not None:
            self._discovery.hurry()
        link = self._links.get(failure.node)
        if link is not None and link.failed(timed_out=failure.code == "DEADLINE_EXCEEDED"):
            self._retire(failure.node)
        if failure.reason == "NO_LEADER":
            self.leader = None
        elif failure.reason == "NOT_LEADER":
            leader_id = failure.metadata.get("leader_id", "")
            if leader_id != failure.node:
                self.learn(leader_id, failure.metadata.get("leader_address", ""), failure.node)
        return failure.node

    def _learn_from(self, link: Link, *sources: Any, request: Any = None) -> None:
        for found in map(headers, sources):
            if SHARD in found:
                self._learn_shards(found, request)
            if self._shard is not None and found.get(SHARD, "0") != str(self._shard):
                continue  # the leader and term are those of another shard
            if leader_id := found.get(LEADER_ID):
                if found.get(TERM, "").isdecimal():
                    link.term = int(found[TERM])
                self.learn(leader_id, found.get(LEADER_ADDRESS, ""), link.node)
                return

    def _superseded(self, node: str) -> Failure:
        message = "the node stopped responding, and another node leads"
        return replace(self._failure(node, "DEADLINE_EXCEEDED", message), superseded=True)

    def _decode(self, node: str, error: grpc.aio.AioRpcError) -> Failure:
        self._learn_shards(headers(error.trailing_metadata()))
        failure = self._failure(node, error.code().name, error.details() or "")
        return with_error_details(failure, error)

    def refused(self, node: str, status: status_pb2.Status) -> Failure:
        """Converts the error status of one item in a batch to a failure."""
        return with_details(self._failure(node, _CODES[status.code], status.message), status)

    def _failure(self, node: str, code: str, message: str) -> Failure:
        return Failure(node=node, address=self.nodes[node], code=code, message=message)

    def _final(
        self, failure: Failure, request: object, node: str | None, within: float
    ) -> ApiError:
        """The exception for a failure that is not retried. Names an unreachable `node`."""
        if failure.reason or node is None:
            return failure.error(_request_id(request))
        waited = within if failure.code == "DEADLINE_EXCEEDED" else None
        return _retry.out_of_time(
            [failure], what=_method_name(request), timeout=waited, request_id=None
        )


def _method_name(request: object) -> str:
    return type(request).__name__.removesuffix("Request")


def _request_id(request: object) -> str | None:
    return getattr(request, "request_id", None) or None
