"""Keeps HTTP connections open for a moment, so that a burst of requests can share them."""

import socket
import threading
import time
from collections.abc import Hashable
from dataclasses import dataclass, field

import httpcore

# Shorter than the idle timeout of common servers, so that one rarely closes a connection in use.
IDLE_S = 1.0
AGE_MAX_S = 60.0  # after this, the host name is resolved again
IDLE_MAX = 256


@dataclass(eq=False)
class Connection:
    """A connection whose address has been checked.

    Attributes:
        handle: a duplicate of its socket, through which another thread can interrupt it.
    """

    http: httpcore.HTTPConnection
    handle: socket.socket | None = None
    opened: float = field(default_factory=time.monotonic)

    def is_reusable(self) -> bool:
        """Whether the last response ended cleanly, with no bytes after it.

        httpcore would read such bytes as the response to the next request. It has no public way
        to ask for them, so a version with other internals reuses no connection.
        """
        try:
            surplus, _ = self.http._connection._h11_state.trailing_data  # type: ignore[union-attr]
        except AttributeError:
            return False
        return not surplus and self.http.is_available()

    def close(self) -> None:
        self.http.close()
        if self.handle is not None:
            self.handle.close()


class IdleConnections:
    """The idle connections of one worker. Only a request with the same key can take one."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_key: dict[Hashable, list[Connection]] = {}
        self._idle: dict[Connection, tuple[Hashable, float]] = {}  # oldest first, with its expiry
        self._is_sweeping = False

    def take(self, key: Hashable) -> Connection | None:
        with self._lock:
            while key in self._by_key:
                found = self._by_key[key][-1]
                if self._remove(found) > time.monotonic() and not found.http.has_expired():
                    return found
                found.close()
        return None

    def put(self, key: Hashable, connection: Connection) -> None:
        """Keeps a connection if it can serve another request, and closes it otherwise."""
        now = time.monotonic()
        if not connection.is_reusable() or now - connection.opened > AGE_MAX_S:
            connection.close()
            return
        with self._lock:
            self._by_key.setdefault(key, []).append(connection)
            self._idle[connection] = key, now + IDLE_S
            self._close_old(now)
            if not self._is_sweeping:
                threading.Thread(target=self._sweep, name="tocsin-idle-http", daemon=True).start()
                self._is_sweeping = True

    def _remove(self, connection: Connection) -> float:
        """Returns its expiry."""
        key, expiry = self._idle.pop(connection)
        self._by_key[key].remove(connection)
        if not self._by_key[key]:
            del self._by_key[key]
        return expiry

    def _close_old(self, now: float) -> None:
        while self._idle:
            oldest, (_, expiry) = next(iter(self._idle.items()))
            if expiry > now and len(self._idle) <= IDLE_MAX:
                return
            self._remove(oldest)
            oldest.close()

    def _sweep(self) -> None:
        while True:
            time.sleep(IDLE_S)
            with self._lock:
                self._close_old(time.monotonic())
                if not self._idle:
                    self._is_sweeping = False
                    return
