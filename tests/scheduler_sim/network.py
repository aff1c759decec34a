"""Calls between simulated processes, through the nodes' real interceptors and handlers.

As with gRPC, the frames of a stream arrive in order. They can be late, and all of them from some
frame on can be lost, in either direction alone. A stream never skips a frame.
"""

import asyncio
import functools
import math
from types import SimpleNamespace

import grpc

from tocsin._transport.channel import Nodes, Router
from tocsin._transport.credentials import Credentials
from tocsin_node.embedded import wire

LATENCY = 0.002


def _reset():
    return wire._error(grpc.StatusCode.UNAVAILABLE, "Connection reset by peer")


class Pipe:
    """One direction of a connection."""

    def __init__(self, sim, receiver):
        self.frames_left = math.inf  # further ones are lost
        self.delay = 0.0  # added to each frame
        self._sim = sim
        self._receiver = receiver
        self._clear_time = 0.0

    def hold(self, seconds):
        """What is sent in the next seconds arrives together at their end."""
        self._clear_time = max(self._clear_time, self._sim.world.now + seconds)

    def send(self, deliver, *args):
        self.frames_left -= 1
        if self.frames_left >= 0:
            world, latency = self._sim.world, self.delay + self._sim.rng.random() * LATENCY
            self._clear_time = max(self._clear_time, world.now + latency)
            world.at(self._clear_time, self._receiver.arrive, deliver, *args)


class Connection:
    """One call: `up` leads to the node and `down` back to the caller."""

    def __init__(self, endpoint, node):
        self.endpoint = endpoint
        self.node = node
        self.responses = asyncio.Queue()
        self.up = Pipe(endpoint.sim, node.loop)
        self.down = Pipe(endpoint.sim, endpoint.loop)
        self._served = None  # the node's task
        self._requests = None
        if endpoint.cut_off or (node.dead and node.silent):
            self.up.frames_left = 0
        elif node.dead:
            self.down.send(self.responses.put_nowait, wire._unreachable())
        endpoint.sim.connections[self] = None
        if endpoint.on_connect is not None:
            endpoint.on_connect(self)

    @property
    def is_broken(self):
        """Whether a ping would go unanswered."""
        is_lossy = min(self.up.frames_left, self.down.frames_left) < math.inf
        return is_lossy or self.node.dead or self.endpoint.loop.is_dead

    def reset(self):
        """Both ends learn that the connection broke."""
        self.up.frames_left = self.down.frames_left = 1
        self.up.send(self._hang_up)
        self.down.send(self.responses.put_nowait, _reset())
        self.endpoint.sim.connections.pop(self, None)

    def cancel(self):
        self.up.send(self._hang_up)
        self.endpoint.sim.connections.pop(self, None)

    async def read(self):
        response = await self.responses.get()
        if isinstance(response, grpc.aio.AioRpcError) or response is wire._EOF:
            self.responses.put_nowait(response)
            if response is not wire._EOF:
                raise response
        return response

    # On the node's loop

    def serve_unary(self, *call):
        async def serve():
            try:
                self._respond(await self.node.port.unary(*call))
            except grpc.aio.AioRpcError as error:
                self._respond(error)

        self._served = self.node.loop.spawn(serve())

    def serve_stream(self, *call):
        async def serve():
            stream = await self.node.port.open(*call)
            stream.requests, stream.responses = requests, SimpleNamespace(put_nowait=self._respond)
            await stream.call

        requests = self._requests = asyncio.Queue()
        self._served = self.node.loop.spawn(serve())

    def take(self, request):
        if self._requests is not None:
            self._requests.put_nowait(request)

    def _respond(self, response):
        self.down.send(self.responses.put_nowait, response)

    def _hang_up(self):
        if self._served is not None:
            self._served.cancel()


class Endpoint:
    """The network as one process sees it."""

    def __init__(self, sim, loop, token=""):
        self.sim = sim
        self.loop = loop
        self.token = token  # as in a credential file, which can be replaced
        self.cut_off = False  # new connections get no response
        self.on_connect = None  # a fault that strikes each new connection
        self.stalls = 0  # a channel works only until the next one

    def pool(self, token="", addresses=None):
        nodes = addresses or self.sim.cluster.addresses
        if not (token or self.token):
            return Router(nodes, dial=self.dial)
        cluster_id = self.sim.config.cluster_id
        read = functools.cache(lambda secret: Credentials(cluster_id, nodes, "", secret))
        file = SimpleNamespace(current=lambda: read(token or self.token))
        return Router(Nodes(nodes, credentials=file), dial=self.dial)

    def dial(self, address):
        return _Channel(self, address)

    def connections(self):
        return [each for each in self.sim.connections if each.endpoint is self]

    def stall(self):
        """The open channels pass no more data, even for new calls, but still look connected."""
        self.stalls += 1
        for connection in self.connections():
            connection.up.frames_left = connection.down.frames_left = 0


class _Channel(wire._Channel):
    def __init__(self, endpoint, address):
        self._endpoint = endpoint
        self._address = address
        self._stalls = endpoint.stalls

    def _connect(self):
        connection = Connection(self._endpoint, self._node())
        if self._stalls != self._endpoint.stalls:
            connection.up.frames_left = 0
        return connection

    def _node(self):
        return self._endpoint.sim.cluster.at(self._address)

    def get_state(self, try_to_connect=False):
        states = grpc.ChannelConnectivity
        return states.TRANSIENT_FAILURE if self._node().dead else states.READY

    async def channel_ready(self):
        if self._node().dead:
            await asyncio.get_running_loop().create_future()

    async def _unary(self, method, request, metadata, timeout):
        connection = self._connect()
        connection.up.send(connection.serve_unary, method, request, metadata, timeout)
        try:
            async with asyncio.timeout(timeout):
                return await connection.read()
        except TimeoutError:
            raise wire._error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
        finally:
            connection.cancel()

    def stream_stream(self, method, request_serializer=None, response_deserializer=None, **_):
        def call(request=None, *, metadata=()):
            connection = self._connect()
            self._endpoint.sim.opened_stream(connection)
            only = None if request is None else (request_serializer or bytes)(request)
            connection.up.send(connection.serve_stream, method, only, tuple(metadata))
            return _StreamCall(connection, request_serializer, response_deserializer)

        return call

    unary_stream = stream_stream


class _StreamCall:
    def __init__(self, connection, serialize, deserialize):
        self.cancel = connection.cancel
        self._connection = connection
        self._serialize = serialize or bytes
        self._deserialize = deserialize or bytes

    async def read(self):
        response = await self._connection.read()
        return grpc.aio.EOF if response is wire._EOF else self._deserialize(response)

    async def write(self, request):
        self._connection.up.send(self._connection.take, self._serialize(request))

    async def done_writing(self):
        self._connection.up.send(self._connection.take, wire._EOF)

    async def initial_metadata(self):
        return ()
