"""Registers Raft sockets with the node's asyncio loop. It owns no sockets and never blocks."""

import asyncio
import select
from collections.abc import Callable

# The bits of a socket event mask, with the values that PySyncObj uses.
READ = 1
WRITE = 2

Callback = Callable[[int, int], None]


class _Subscription:
    __slots__ = ("callback", "fd", "mask")

    def __init__(self, fd: int, callback: Callback) -> None:
        self.fd = fd
        self.callback = callback
        self.mask = 0


class LoopPoller:
    """Implements PySyncObj's Poller interface with the event loop's add_reader and add_writer.

    Socket errors need no event bit: the loop reports a broken socket as readable and writable, and
    the connection then finds the error. An exception out of a callback goes to `on_error`, because
    asyncio would only log it and carry on with a half-processed message.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_error: Callable[[Exception], None]
    ) -> None:
        self._loop = loop
        self._on_error = on_error
        self._subscriptions: dict[int, _Subscription] = {}

    def subscribe(self, descr: int, callback: Callback, eventMask: int) -> None:  # noqa: N803
        old = self._subscriptions.get(descr)
        if old is not None and old.callback == callback:
            subscription = old
        else:
            # The descriptor's number may have belonged to a socket that is now closed, so drop the
            # old callbacks first.
            self.unsubscribe(descr)
            subscription = self._subscriptions[descr] = _Subscription(descr, callback)
        added = eventMask & ~subscription.mask
        removed = subscription.mask & ~eventMask
        if added & READ:
            self._loop.add_reader(descr, self._ready, subscription, READ)
        if added & WRITE:
            self._loop.add_writer(descr, self._ready, subscription, WRITE)
        if removed & READ:
            self._loop.remove_reader(descr)
        if removed & WRITE:
            self._loop.remove_writer(descr)
        subscription.mask = eventMask & (READ | WRITE)

    def unsubscribe(self, descr: int) -> None:
        subscription = self._subscriptions.pop(descr, None)
        if subscription is None:
            return
        for bit, remove in ((READ, self._loop.remove_reader), (WRITE, self._loop.remove_writer)):
            if subscription.mask & bit:
                try:
                    remove(descr)
                except OSError:
                    # The socket was closed first, and the selector has already dropped it.
                    continue

    def poll(self, timeout: float) -> None:
        """Does nothing, because the asyncio loop waits for the sockets and runs the callbacks."""

    def read_now(self) -> None:
        """Reads every readable socket now, without yielding to the event loop.

        After an event loop stall, the leader's heartbeats are waiting in the sockets. They must be
        processed before the election deadline is checked.
        """
        poll = select.poll()
        for subscription in self._subscriptions.values():
            if subscription.mask & READ:
                poll.register(subscription.fd, select.POLLIN)
        for fd, _ in poll.poll(0):
            waiting = self._subscriptions.get(fd)
            if waiting is not None:
                self._ready(waiting, READ)

    def call(self, callback: Callable[..., None], *args: object) -> None:
        """Runs a callback, such as a timer's, and passes any exception to `on_error`."""
        try:
            callback(*args)
        except Exception as error:
            self._on_error(error)

    def close(self) -> None:
        for fd in list(self._subscriptions):
            self.unsubscribe(fd)

    def _ready(self, subscription: _Subscription, event: int) -> None:
        # A callback queued before its socket closed must not run for a reused descriptor.
        if self._subscriptions.get(subscription.fd) is not subscription:
            return
        self.call(subscription.callback, subscription.fd, event)
