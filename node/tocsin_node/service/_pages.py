"""Pagination for list calls: sorted names, page limits by count and bytes, and time slices.

A page token holds the position of the next page and a digest of the list's parameters, so it is
rejected for any other list. It refers to no server state, so any node can serve the next page. Raft
and the API share one event loop, so every long scan must pause regularly, using a time slice from
`Slices`.
"""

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

# Maximum size of a page, well below the message limit of 4 MiB.
PAGE_BYTES_MAX = 3 * 1024 * 1024
# The longest page token accepted. The token of a list of workers must fit: it holds a worker id and
# an instance id, each of up to 128 four-byte characters.
TOKEN_CHARS_MAX = 2_048

CHECK_EVERY = 64  # a scan checks whether it must pause after this many items
# A scan pauses for this many iterations of the event loop. Pausing for only one iteration slows
# Raft's commits down.
TURNS_BETWEEN = 10

BUCKET_MAX = 2_000
SORTED_AT_ONCE = 10_000  # most names sorted in one step, which takes a few milliseconds


class Slices:
    """Creates the time slices of list scans, and makes concurrent scans pause one at a time."""

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock
        self._one_pause = asyncio.Semaphore(1)

    def begin(self) -> Slice:
        return Slice(self._clock, self._one_pause)


class Slice(TimeSlice):
    """Limits how long a request computes before it pauses to let other tasks run.

    It pauses for longer than a plain `TimeSlice`, which the leader's background work uses.
    """

    def __init__(self, clock: ClusterClock, one_pause: asyncio.Semaphore) -> None:
        super().__init__(clock)
        self._one_pause = one_pause

    async def _yield(self) -> None:
        # Let only one scan at a time count down its pause. Otherwise several scans would resume in
        # the same iteration of the event loop, and together delay Raft for too long.
        async with self._one_pause:
            for _ in range(TURNS_BETWEEN):
                await asyncio.sleep(0)


class Page:
    """Tracks the room left on one page, in items and bytes."""

    def __init__(self, size: int) -> None:
        self._items_left = size
        self._bytes_left = PAGE_BYTES_MAX
        self._empty = True

    def takes(self, size_bytes: int) -> bool:
        """Counts an item and returns True if it fits. The first item always fits."""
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


Position = tuple[int, str]  # time (UTC milliseconds; 0 in lists sorted by name) and name


def encode_token(position: Position, *parameters: str) -> str:
    """Returns the token of the page that follows `position`.

    Args:
        parameters: identify the list: its method, parent and filter.
    """
    token = _Token(_digest(parameters), *position)
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(token)).decode().rstrip("=")


def decode_token(text: str, *parameters: str) -> Position | None:
    """Returns the position at which the previous page ended, or None if the token is empty.

    Raises:
        RequestError: PAGE_TOKEN_INVALID, if the token does not belong to this list.
    """
    if not text:
        return None
    if len(text) > TOKEN_CHARS_MAX:
        raise not_a_token()
    try:
        data = base64.b64decode(text, altchars=b"-_", padded=False, ignorechars=b"")
        token = msgspec.msgpack.decode(data, type=_Token)
    except binascii.Error, ValueError, msgspec.MsgspecError:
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
    """A sorted set of names, stored in buckets so that an insert moves few items.

    Any thread may build it. It sorts in chunks, because one large sort would hold the GIL.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        parts = [sorted(part) for part in _parts(names, SORTED_AT_ONCE)]
        apart = all(one[-1] < other[0] for one, other in pairwise(parts))
        ordered = chain.from_iterable(parts) if apart else merge(*parts)
        # Bucket i holds the names from `_bounds[i]` up to, but excluding, `_bounds[i + 1]`. Only
        # the first bucket may be empty.
        self._buckets = list(_parts(ordered, BUCKET_MAX // 2)) or [[]]
        self._bounds = ["", *(bucket[0] for bucket in self._buckets[1:])]

    def add(self, name: str) -> None:
        """Adds a name, unless it is present."""
        at = bisect_right(self._bounds, name) - 1
        bucket = self._buckets[at]
        place = bisect_left(bucket, name)
        if place < len(bucket) and bucket[place] == name:
            return
        bucket.insert(place, name)
        if len(bucket) > BUCKET_MAX:
            self._split(at)

    def add_all(self, names: Iterable[str]) -> None:
        """Adds names. This is fast if no existing name sorts between them, as with new jobs."""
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
        """Returns up to `most` names that sort after `name`, in order."""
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
