"""A scripted worker's standby on one node, and the session that a parked one carries."""

import asyncio
from collections.abc import Callable

from bench.fleet._link import Call, Link, counts
from tocsin.v1 import worker_pb2


class Standby:
    """A `Standby` stream. `on_call` receives the node's address and term."""

    def __init__(
        self,
        link: Link,
        request: worker_pb2.StandbyRequest,
        head: Callable[[str], bytes],
        on_call: Callable[[str, int], None],
    ) -> None:
        counts["streams"] += 1
        self.is_accepted = False
        self.answered = asyncio.Event()  # also set if the stream ends
        self._on_call = on_call
        self.call = self._open(link, request, head)
        self.call.ended.add_done_callback(self._end)

    def open_session(self, hello: bytes, on_message: Callable[[bytes], None]) -> Parked | None:
        """Returns None if the session needs a stream of its own."""
        return None

    def _open(
        self, link: Link, request: worker_pb2.StandbyRequest, head: Callable[[str], bytes]
    ) -> Call:
        return link.call(head("Standby"), request.SerializeToString(), self._receive, unary=True)

    def _receive(self, message: bytes) -> None:
        self._take(worker_pb2.StandbyResponse.FromString(message))

    def _take(self, response: worker_pb2.StandbyResponse) -> None:
        self.is_accepted = True
        self.answered.set()
        if response.call_term:
            self._on_call(self.call.link.address, response.call_term)

    def _end(self, ended: asyncio.Future[bytes]) -> None:
        self.answered.set()


class ParkedStandby(Standby):
    """A `Park` stream."""

    session: Parked | None = None  # the latest

    def open_session(self, hello: bytes, on_message: Callable[[bytes], None]) -> Parked | None:
        if self.session is not None and not self.session.is_over():
            return None
        self.session = Parked(self.call, on_message)
        self.session.send(hello)
        return self.session

    def _open(
        self, link: Link, request: worker_pb2.StandbyRequest, head: Callable[[str], bytes]
    ) -> Call:
        first = worker_pb2.ParkRequest(standby=request).SerializeToString()
        return link.call(head("Park"), first, self._receive, unary=False)

    def _receive(self, message: bytes) -> None:
        frame = worker_pb2.ParkResponse.FromString(message)
        if frame.HasField("standby"):
            self._take(frame.standby)
        else:
            self.session.take(frame)

    def _end(self, ended: asyncio.Future[bytes]) -> None:
        super()._end(ended)
        if self.session is not None:
            self.session.end(ended.result())


class Parked:
    """One session on a `Park` stream. It has the interface of a `Call`."""

    def __init__(self, call: Call, on_message: Callable[[bytes], None]) -> None:
        self.link = call.link
        self.ended: asyncio.Future[bytes] = call.link.loop.create_future()
        self._call = call
        self._on_message = on_message
        self._has_left = False
        self._has_node_left = False

    def is_over(self) -> bool:
        return self._has_left and self._has_node_left

    def send(self, message: bytes) -> None:
        if not self.ended.done():
            frame = worker_pb2.ParkRequest(session=worker_pb2.SessionRequest.FromString(message))
            self._call.send(frame.SerializeToString())

    def cancel(self) -> None:
        self.end()
        self._has_left = True
        self._call.send(worker_pb2.ParkRequest(leave=worker_pb2.Leave()).SerializeToString())

    def end(self, trailers: bytes = b"") -> None:
        if not self.ended.done():
            self.ended.set_result(trailers)

    def take(self, frame: worker_pb2.ParkResponse) -> None:
        if frame.HasField("leave"):
            self._has_node_left = True
            self.end()
        elif not self.ended.done():
            self._on_message(frame.session.SerializeToString())
