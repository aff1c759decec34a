"""Remembers accepted requests, so that a repeated request is applied only once."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator

from tocsin_node.core.command import RequestKey
from tocsin_node.core.model import Limits, Request
from tocsin_node.core.store.large_dict import keep_hashes

REQUESTS_DROPPED_MAX = 1_000  # per entry, beyond as many as the entry adds


class Requests(dict[str, Request]):
    """Accepted requests by id, oldest first. Add new ones only with `remember` or `load`."""

    __slots__ = ("_drops_left", "_ids", "floor_ms")

    def __init__(self, on_names: Callable[[Collection[str]], None]) -> None:
        keep_hashes(self)
        self.floor_ms = 0  # every request accepted after it is known
        self._drops_left = 0
        self._ids: deque[str] = deque()  # oldest first
        on_names(self._ids)

    def id_of(self, key: RequestKey) -> str:
        """The stored id of a request. One accepted before auth was enabled has no scope."""
        if not key.scope:
            return key.id
        unscoped = self.get(key.id)
        if unscoped is not None and unscoped.digest == key.digest:
            return key.id
        return f"{key.scope}/{key.id}"

    def find(self, key: RequestKey) -> Request | None:
        return self.get(self.id_of(key))

    def begin_entry(self) -> None:
        self._drops_left = REQUESTS_DROPPED_MAX

    def remember(self, request_id: str, request: Request, limits: Limits, now_ms: int) -> None:
        """Keeps a request's answer, and forgets those that are too old or too many.

        Of very many, some: the oldest go first, and the floor is at the last that has gone.
        """
        self[request_id] = request
        self._ids.append(request_id)
        self._drops_left += 1
        oldest_ms = now_ms - limits.request_retention_ms
        while self._ids and self._drops_left > 0:
            first = self[self._ids[0]]
            if len(self) <= limits.request_ids and first.time_ms >= oldest_ms:
                break
            del self[self._ids.popleft()]
            self._drops_left -= 1
            self.floor_ms = max(self.floor_ms, first.time_ms)

    def load(self, ids: list[str], requests: Iterator[Request]) -> None:
        """Appends requests from a snapshot, without dropping any."""
        self.update(zip(ids, requests, strict=True))
        self._ids.extend(ids)
