"""Lists: an order to walk in, pages cut by count and by bytes, slices that let the node breathe.

A page token says where the next page goes on, and for which list: presented with other parameters
it is refused. It holds no state of the server, so a page can be asked of any node. Everything that
walks a long list does so through `Slices`, since Raft and the API share one event loop.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain, islice, pairwise

import msgspec

from tocsin_node.admission import RequestError, Violation
from tocsin_node.clock import ClusterClock
from tocsin_node.runtime.slicing import TimeSlice

# A page ends before it outgrows this; well below the limit of a message, 4 MiB.
PAGE_BYTES_MAX = 3 * 1024 * 1024
TOKEN_CHARS_MAX = 2_048  # two ids of a worker, of 128 characters of 4 bytes each, fit

LOOK_EVERY = 64  # items between two looks at the clock
TURNS_BETWEEN = 10  # measured: one turn gives Raft too little, ten keep its commits at their pace

BUCKET_MAX = 2_000
SORTED_AT_ONCE = 10_000  # names, in some milliseconds


class Slices:
    """Lets others have their turn while long lists are walked, however many at once."""

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock
        self._one_pause = asyncio.Semaphore(1)

    def begin(self) -> Slice:
        return Slice(self._clock, self._one_pause)


class Slice(TimeSlice):
    """The time slice of a request, which pauses for longer than that of a leader loop."""

    def __init__(self, clock: ClusterClock, one_pause: asyncio.Semaphore) -> None:
        super().__init__(clock)
        self._one_pause = one_pause

    look = TimeSlice.pause_if_expired

    async def _yield(self) -> None:
        # One pause at a time: the slices of several walks would add up to a long gap for Raft.
        async with self._one_pause:
            for _ in range(TURNS_BETWEEN):
                await asyncio.sleep(0)


class Page:
    """Counts what one page holds."""

    def __init__(self, size: int) -> None:
        self._items_left = size
        self._bytes_left = PAGE_BYTES_MAX
        self._empty = True

    def takes(self, size_bytes: int) -> bool:
        """Whether an item still fits; the first one always does. Takes it if so."""
        if not self._empty and (self._items_left < 1 or size_bytes > self._bytes_left):
            return False
        self._empty = False
        self._items_left -= 1
        self._bytes_left -= size_bytes
        return True


class _Token(msgspec.Struct, array_like=True):
    list_digest: bytes
    time_ms: int
    name: str


Position = tuple[int, str]  # time (UTC milliseconds; 0 where names alone order) and name


def encode_token(position: Position, *parameters: str) -> str:
    """The token of the page after an item.

    Args:
        parameters: what else the list depends on: the method, the parent, the filter.
    """
    token = _Token(_digest(parameters), *position)
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(token)).decode().rstrip("=")


def decode_token(text: str, *parameters: str) -> Position | None:
    """Where a page goes on; None for the first page.

    Raises:
        RequestError: PAGE_TOKEN_INVALID, the token is not one of this list.
    """
    if not text:
        return None
    if len(text) > TOKEN_CHARS_MAX:
        raise not_a_token()
    try:
        data = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        token = msgspec.msgpack.decode(data, type=_Token)
    except (binascii.Error, ValueError, msgspec.MsgspecError):
        raise not_a_token() from None
    if token.list_digest != _digest(parameters):
        raise not_a_token()
    return token.time_ms, token.name


def _digest(parameters: tuple[str, ...]) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(parameters), digest_size=8).digest()


def not_a_token(message: str = "") -> RequestError:
    message = message or (
        "not a valid token for this list; use the original parameters, or list again without "
        "a token"
    )
    return RequestError(
        "PAGE_TOKEN_INVALID",
        f"page_token: {message}",
        (Violation("page_token", message, "PAGE_TOKEN_INVALID"),),
    )


class SortedNames:
    """Names in order, in buckets, so that adding one does not move a million.

    Made in any thread, and in short steps: sorting a million at once would keep all others waiting.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        parts = [sorted(part) for part in _parts(names, SORTED_AT_ONCE)]
        apart = all(one[-1] < other[0] for one, other in pairwise(parts))
        ordered = chain.from_iterable(parts) if apart else merge(*parts)
        # The first is there also when it is empty; each holds names from its bound to the next one.
        self._buckets = list(_parts(ordered, BUCKET_MAX // 2)) or [[]]
        self._bounds = ["", *(bucket[0] for bucket in self._buckets[1:])]

    def add(self, name: str) -> None:
        """Adds a name; one that is there already stays."""
        at = bisect_right(self._bounds, name) - 1
        bucket = self._buckets[at]
        place = bisect_left(bucket, name)
        if place < len(bucket) and bucket[place] == name:
            return
        bucket.insert(place, name)
        if len(bucket) > BUCKET_MAX:
            self._split(at)

    def add_all(self, names: Iterable[str]) -> None:
        """Adds names; quick where nothing lies between them, as in a batch of new jobs."""
        ordered = sorted(names)
        if not ordered:
            return
        first, last = ordered[0], ordered[-1]
        at = bisect_right(self._bounds, first) - 1
        bucket = self._buckets[at]
        place = bisect_left(bucket, first)
        next_ones = bucket[place : place + 1] or self._bounds[at + 1 : at + 2]
        if next_ones and next_ones[0] <= last:
            for name in ordered:
                self.add(name)
            return
        bucket[place:place] = ordered
        if len(bucket) > BUCKET_MAX:
            self._split(at)

    def _split(self, at: int) -> None:
        bucket, size = self._buckets[at], BUCKET_MAX // 2
        parts = [bucket[start : start + size] for start in range(0, len(bucket), size)]
        self._buckets[at : at + 1] = parts
        self._bounds[at + 1 : at + 1] = [part[0] for part in parts[1:]]

    def discard(self, name: str) -> None:
        at = bisect_right(self._bounds, name) - 1
        bucket = self._buckets[at]
        place = bisect_left(bucket, name)
        if place < len(bucket) and bucket[place] == name:
            del bucket[place]
            if not bucket and at:
                del self._buckets[at], self._bounds[at]

    def after(self, name: str, *, most: int) -> list[str]:
        """At most so many of the names greater than one, in order."""
        found: list[str] = []
        at = bisect_right(self._bounds, name) - 1
        for bucket in self._buckets[at:]:
            place = bisect_right(bucket, name)
            found += bucket[place : place + most - len(found)]
            if len(found) >= most:
                break
        return found

    def __iter__(self) -> Iterator[str]:
        for bucket in self._buckets:
            yield from bucket


def _parts(names: Iterable[str], size: int) -> Iterator[list[str]]:
    remaining = iter(names)
    while part := list(islice(remaining, size)):
        yield part
