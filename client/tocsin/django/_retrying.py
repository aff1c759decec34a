"""Retries the rows that this process could not send, so that they need not wait for the relay.

The thread exists only while there are such rows. It gives up after five minutes, because a longer
outage makes the relay overdue, which then starts as soon as the cluster is back. Whatever the
thread forgets is still in the table, so it may always stop.
"""

import atexit
import contextvars
import logging
import os
import threading
import time
from collections.abc import Sequence

from django import db

from tocsin.django import _store, _tickets
from tocsin.outbox import Place

log = logging.getLogger("tocsin")

GIVE_UP_S = 300.0  # counted from the newest row
PAUSE_S = 1.0  # after a pass that has sent nothing
REFUSED_PAUSE_S = 10.0  # between two sends of a refused row
EXIT_S = 3.0  # how long an exiting process waits for rows that were not refused
ROWS_MAX = 100_000  # More are left to the relay.

type _Group = tuple[str, str]  # A database, and a namespace, whose shard can be down alone.


class _Retrier:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._added: dict[_Group, list[Place]] = {}  # not yet taken by the thread
        self._taken: dict[_Group, list[Place]] = {}  # changed only by the thread
        self._is_running = False
        self._is_exiting = False
        self._give_up_time = 0.0

    def add(self, group: _Group, places: Sequence[Place]) -> None:
        with self._changed:
            room = ROWS_MAX - sum(map(len, (*self._added.values(), *self._taken.values())))
            if room <= 0 or self._is_exiting:
                return
            self._added.setdefault(group, []).extend(places[:room])
            self._give_up_time = time.monotonic() + GIVE_UP_S
            self._changed.notify_all()
            if not self._is_running:
                # An empty context keeps the caller's connections and trace out of the thread.
                threading.Thread(
                    target=self._run,
                    name="tocsin-outbox",
                    daemon=True,
                    context=contextvars.Context(),
                ).start()
                self._is_running = True

    def finish(self) -> None:
        """Lets a short program send its rows before it exits."""
        with self._changed:
            self._changed.wait_for(self._has_only_refused_rows, EXIT_S)
            self._is_exiting = True

    def _has_only_refused_rows(self) -> bool:
        groups = *self._added.values(), *self._taken.values()
        return all(place.is_refused for places in groups for place in places)

    def _run(self) -> None:
        retry_time = time.monotonic() + REFUSED_PAUSE_S
        while self._take():
            retries_refused = time.monotonic() >= retry_time
            if retries_refused:
                retry_time = time.monotonic() + REFUSED_PAUSE_S
            try:
                counts = [self._send(group, retries_refused) for group in list(self._taken)]
            finally:
                db.connections.close_all()
            with self._changed:
                if self._taken and not any(counts) and not self._added:
                    self._changed.wait(PAUSE_S)

    def _take(self) -> bool:
        """Takes over the added rows. Returns False if the thread must end."""
        with self._changed:
            for group, places in self._added.items():
                self._taken[group] = sorted(
                    [*self._taken.get(group, ()), *places], key=lambda each: each.id
                )
            self._added.clear()
            if self._is_exiting or time.monotonic() >= self._give_up_time:
                self._taken.clear()
            self._is_running = bool(self._taken)
            self._changed.notify_all()
            return self._is_running

    def _send(self, group: _Group, retries_refused: bool) -> int:
        """Returns how many rows were accepted."""
        alias, _ = group
        accepted_count, left = 0, self._taken[group]
        try:
            _store.use_autocommit(alias)
            done = _tickets.sender(alias).flush(left, retries_refused=retries_refused)
            accepted_count, left = done.accepted_count, done.left
        except db.OperationalError as error:  # The database may be back in a moment.
            log.warning("%s cannot be used: %s", _store.Store(alias), error)
        except Exception:
            left = []
            if not self._is_exiting:  # An exit closes the client.
                log.exception("rows of the outbox are left to the relay")
        with self._changed:
            if left:
                self._taken[group] = left
            else:
                del self._taken[group]
        return accepted_count


_retrier = _Retrier()


def add(alias: str, namespace: str, places: Sequence[Place]) -> None:
    """Has these committed rows sent in the background."""
    _retrier.add((alias, namespace), places)


@atexit.register  # It runs before the client closes, whose module was imported earlier.
def _finish() -> None:
    _retrier.finish()


def _start_afresh() -> None:
    """A forked child has neither its parent's thread nor its rows."""
    global _retrier  # noqa: PLW0603
    _retrier = _Retrier()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_start_afresh)
