"""Lets a handler's process read its upstream run through the worker's connection.

A page of parts has a mebibyte, and sending it blocks until the child reads it. It therefore travels
on a socket of its own, where a frozen child cannot delay a request to stop.
"""

import concurrent.futures
import contextlib
import socket
import threading
from collections.abc import Iterator
lazy from multiprocessing.connection import Connection

from tocsin.context import Control
from tocsin.errors import LeaseLost
from tocsin.v1 import run_pb2


@contextlib.contextmanager
def served(control: Control) -> Iterator[int]:
    """Answers reads in the worker until the block ends. Yields the child's file descriptor."""
    ours, theirs = socket.socketpair()
    ours.setblocking(True)
    theirs.setblocking(True)
    pipe = Connection(ours.detach())
    threading.Thread(target=_serve, args=(pipe, control), daemon=True).start()
    with theirs:
        try:
            yield theirs.fileno()
        finally:
            theirs.shutdown(socket.SHUT_RDWR)  # Processes that the child forked may have it open.


def _serve(pipe: Connection, control: Control) -> None:
    with pipe, contextlib.suppress(EOFError, OSError):
        while True:
            request = run_pb2.GetUpstreamRequest.FromString(pipe.recv_bytes())
            pipe.send(_answer(control, request))


def _answer(control: Control, request: run_pb2.GetUpstreamRequest) -> bytes | BaseException:
    try:
        return control.upstream_reader()(request).result().SerializeToString()
    except concurrent.futures.CancelledError:
        return LeaseLost("the session has ended")
    except (Exception, LeaseLost) as error:
        return error


class Reader:
    """The child's end. One thread sends the requests, so that each gets its own answer."""

    def __init__(self, descriptor: int) -> None:
        self._pipe = Connection(descriptor)
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "tocsin-upstream")

    def __call__(
        self, request: run_pb2.GetUpstreamRequest
    ) -> concurrent.futures.Future[run_pb2.GetUpstreamResponse]:
        return self._thread.submit(self._read, request)

    def _read(self, request: run_pb2.GetUpstreamRequest) -> run_pb2.GetUpstreamResponse:
        self._pipe.send_bytes(request.SerializeToString())
        answer = self._pipe.recv()
        if isinstance(answer, BaseException):
            raise answer
        return run_pb2.GetUpstreamResponse.FromString(answer)
