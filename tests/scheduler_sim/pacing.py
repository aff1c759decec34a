"""Lets a few workers be paced as a large fleet is."""

import contextlib
from unittest import mock

from tocsin._transport.channel import StandbyStream
from tocsin.v1 import worker_pb2
from tocsin.worker._link._session import Session
from tocsin_node.leader.dispatch import crowd, due_times, paces, standbys, window


def without_standbys():
    """Workers then return only in their turns, as those of 0.6.0 do."""

    def hello(session, real=Session._hello):
        frame = real(session)
        frame.reads_standbys = False
        return frame

    return mock.patch.object(Session, "_hello", hello)


def without_parking(is_unparked=lambda link: True):
    """Workers then call `Standby` on these connections, and answer their calls on new streams.

    The Python worker always calls `Park`, but the protocol offers both.
    """

    async def park(stream, request, on_response, real=StandbyStream._park):
        if not is_unparked(stream._link):
            await real(stream, request, on_response)
            return
        call = stream._link.stubs.workers.Standby(request, metadata=stream._metadata)
        try:
            while isinstance(frame := await call.read(), worker_pb2.StandbyResponse):
                on_response(frame)
        finally:
            call.cancel()

    return mock.patch.object(StandbyStream, "_park", park)


def paced(*, interval_s, return_s):
    """Paces every session. Each worker that ranks as high as another adds these times to its."""
    return mock.patch.multiple(
        paces,
        UNPACED_MAX=0,
        HEARTBEATS_PER_S=1 / interval_s,
        RETURNS_AT_ONCE=1,
        RETURNS_PER_S=1 / return_s,
    )


@contextlib.contextmanager
def crowded(teams):
    """Lets so many teams make a crowd, whose times are announced and whose turns are limited."""
    with (
        mock.patch.multiple(crowd, OFFERS_PER_PASS=teams, DENSE_TURNS_MAX=3 * teams),
        mock.patch.multiple(window, SIZE_MIN=2 * teams),
        mock.patch.multiple(standbys, CALLS_TOGETHER=teams),
        # A dozen workers are spread as widely as a thousand usually are.
        mock.patch.multiple(due_times, CROWD_MIN=teams, HEARTBEATS_PER_S=4, CREDITS_PER_S=12),
    ):
        yield


@contextlib.contextmanager
def never_crowded():
    """Turns off the windows, the announcements, and a new leader's calls before a due time."""
    with (
        mock.patch.object(window, "SIZE_MIN", 10**6),
        mock.patch.object(crowd, "DENSE_TURNS_MAX", 10**6),
        mock.patch.object(due_times, "AHEAD_MS", -(10**12)),
    ):
        yield
