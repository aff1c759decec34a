"""Remembers accepted requests, so that a repeated request is applied only once.

Each request counts against an "owner", which is its `RequestKey.scope`: a namespace or
`@principal`, up to any slash. Without authentication there are no scopes, and the owner is the
namespace of the job or run that the request changed, or "" if there is none.

An owner's "floor" is the time of its newest forgotten request. A request that was sent at or before
that time cannot be recognized as a repeat.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterator
from itertools import islice

from tocsin_node.core import schemas
from tocsin_node.core.command import RequestKey
from tocsin_node.core.model import Limits, Request
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.ranking import Holder, Ranking
from tocsin_node.core.store.shelves import front_size

# One log entry may forget this many requests, plus one for each request that it adds.
REQUESTS_DROPPED_MAX = 1_000
# The most entries in `Requests.floors`. Beyond that, the entry that was raised longest ago is
# merged into `Requests.floor_ms`, which applies to all requests.
FLOORS_MAX = 20_000

_UNSCOPED = "*"  # the key in `Requests.floors` for the highest floor of all ids without a scope


class _Owner(Holder):
    __slots__ = ("ids",)

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.ids: deque[str] = deque()  # oldest first

    @property
    def held(self) -> int:
        return len(self.ids)


class Requests(dict[str, Request]):
    """Accepted requests by id, oldest first. Add new ones only with `remember` or `load`."""

    __slots__ = ("_drops_left", "_front", "_on_names", "floor_ms", "floors", "owners")

    def __init__(self, on_names: Callable[[Collection[str]], None]) -> None:
        keep_hashes(self)
        self.floor_ms = 0  # requests accepted up to this time may be forgotten, whoever owns them
        # By owner (a namespace or `@principal`), the time of its newest request that was forgotten
        # to make room. The most recently raised entry is last.
        self.floors: OrderedDict[str, int] = OrderedDict()
        self.owners: Ranking[_Owner] = Ranking()
        self._drops_left = 0
        # A cache of the oldest ids, because finding the first key of a large dict is slow; see
        # `front_size`.
        self._front: OrderedDict[str, None] = OrderedDict()
        self._on_names = on_names

    def id_of(self, key: RequestKey) -> str:
        """A request's stored id: `scope/id`, or just the id if accepted without a scope."""
        if not key.scope:
            return key.id
        unscoped = self.get(key.id)
        if unscoped is not None and unscoped.digest == key.digest:
            return key.id
        return f"{key.scope}/{key.id}"

    def find(self, key: RequestKey) -> Request | None:
        return self.get(self.id_of(key))

    def floor_of(self, key: RequestKey, subject: str | None) -> int:
        """Returns a time such that, if this request was accepted after it, it is still stored.

        Args:
            subject: any name in the namespace of the job or run that the request changes. It is ""
                if the request has no namespace, and None if the namespace is unknown.
        """
        floors = self.floors
        if not floors:
            return self.floor_ms
        if key.scope or subject is None:
            owner = key.scope.partition("/")[0]
            return max(self.floor_ms, floors.get(owner, 0), floors.get(_UNSCOPED, 0))
        return max(self.floor_ms, floors.get(_prefix(subject), 0))

    def begin_entry(self) -> None:
        self._drops_left = REQUESTS_DROPPED_MAX

    def remember(self, request_id: str, request: Request, limits: Limits, schema: int) -> None:
        """Stores an accepted request, and forgets some old ones that exceed the limits."""
        self._add(request_id, request)
        self._drops_left += 1
        oldest_ms = request.time_ms - limits.request_retention_ms
        while self and self._drops_left > 0:
            first, too_many = self._oldest(), len(self) > limits.request_ids
            if self[first].time_ms < oldest_ms or (too_many and schema < schemas.FAIR_EVICTION):
                self.floor_ms = max(self.floor_ms, self._drop(first))
            elif too_many:
                self._evict(self.owners.largest())
            else:
                break

    def load(self, ids: list[str], requests: Iterator[Request]) -> None:
        """Appends requests from a snapshot, without dropping any."""
        for request_id, request in zip(ids, requests, strict=True):
            self._add(request_id, request)

    def remove(self, name: str, ids: list[str]) -> None:
        """Removes requests of the owner `name`, without recording in `floors` that they are gone.

        `ids` must be in order, oldest first.
        """
        owner, kept = self.owners[name], []
        for request_id in ids:
            while (oldest := owner.ids.popleft()) != request_id:
                kept.append(oldest)
            del self[request_id]
            self._front.pop(request_id, None)
        owner.ids.extendleft(reversed(kept))
        if not owner.ids:
            self.owners.remove(name)

    def raise_floor(self, name: str, time_ms: int) -> None:
        self.floors[name] = max(self.floors.pop(name, 0), time_ms)

    def _add(self, request_id: str, request: Request) -> None:
        self[request_id] = request
        name = _prefix(request_id) or _prefix(request.subject)
        owner = self.owners.get(name)
        if owner is None:
            owner = self.owners[name] = _Owner(name)
            self._on_names(owner.ids)
        owner.ids.append(request_id)
        if len(owner.ids) > owner.rank:
            self.owners.grew(owner)

    def _oldest(self) -> str:
        if not self._front:
            self._front = OrderedDict.fromkeys(islice(self, front_size(len(self))))
        return next(iter(self._front))

    def _evict(self, owner: _Owner) -> None:
        request_id = owner.ids[0]
        time_ms = self._drop(request_id)
        for name in (owner.name,) if _prefix(request_id) else (owner.name, _UNSCOPED):
            self.raise_floor(name, time_ms)
        while len(self.floors) > FLOORS_MAX:
            self.floor_ms = max(self.floor_ms, self.floors.popitem(last=False)[1])

    def _drop(self, request_id: str) -> int:
        """Forgets a request, which must be its owner's oldest, and returns when it was accepted."""
        request = self.pop(request_id)
        self._front.pop(request_id, None)
        owner = self.owners[_prefix(request_id) or _prefix(request.subject)]
        owner.ids.popleft()
        if not owner.ids:
            self.owners.remove(owner.name)
        self._drops_left -= 1
        return request.time_ms


def _prefix(name: str) -> str:
    """The part before the first slash, or "" if there is no slash."""
    prefix, slash, _ = name.partition("/")
    return prefix if slash else ""
