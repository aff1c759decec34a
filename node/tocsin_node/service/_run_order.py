"""A sorted index of runs, for a shard that has received a namespace from another shard.

A shard normally stores its runs in time order. The runs of a namespace that moved in break that
order, so lists need this index instead.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from typing import Any, Generic, TypeVar

from tocsin_node.core.model import Run
from tocsin_node.core.movement import ArrivalStep
from tocsin_node.core.store.state import State
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice

KEYS_AT_ONCE = 1_000

_Key = TypeVar("_Key", bound=tuple[Any, ...])


class RunOrder(Generic[_Key]):
    """Keeps runs sorted by a key.

    A request calls `update` before it reads. That adds the new runs, or rebuilds the whole index if
    a namespace has moved in since the last call.

    Args:
        key: returns a run's sort key, which starts with a cluster time and ends with the run's
            name. It returns None to leave the run out.
        index: returns the log index at which a run got its key.
        since: yields the names of at least those runs that got their key after a given log index.
            The state may change between items.
    """

    def __init__(
        self,
        replica: Replica,
        key: Callable[[Run], _Key | None],
        index: Callable[[Run], int],
        since: Callable[[State, int], Iterable[str]],
    ) -> None:
        self._replica = replica
        self._key, self._index, self._since = key, index, since
        self._keys: list[_Key] = []  # sorted; may include keys of runs that no longer exist
        self._basis: object = None
        self._until = 0
        self._one_update = asyncio.Lock()

    async def update(self, pace: TimeSlice) -> int:
        """Adds new runs to the order; returns the log index up to which it is complete."""
        async with self._one_update:
            state = self._replica.state
            arrival, until = state.moves.arrival, state.index
            is_installing = arrival is not None and arrival.step is ArrivalStep.INSTALLING
            has_arrived = arrival is not None and arrival.step is ArrivalStep.ACTIVE
            basis = id(state), arrival and arrival.epoch, has_arrived, is_installing and until
            if basis == self._basis and len(self._keys) < 2 * len(state.runs) + KEYS_AT_ONCE:
                names = self._since(state, self._until)
                new = await self._sorted(state, names, range(self._until + 1, until + 1), pace)
                at = bisect_left(self._keys, new[0]) if new else len(self._keys)
                self._keys[at:] = sorted(self._keys[at:] + new) if at < len(self._keys) else new
            else:
                self._keys = await self._sorted(state, list(state.runs), range(until + 1), pace)
            self._basis, self._until = basis, until
            return until

    def after(self, key: _Key) -> Iterator[tuple[_Key, Run | None]]:
        """Yields the keys after `key` in order, each with its run.

        The run is None if it no longer exists or its key has changed.
        """
        while keys := self._keys[(at := bisect_right(self._keys, key)) : at + KEYS_AT_ONCE]:
            yield from map(self._with_run, keys)
            key = keys[-1]

    def before(self, key: _Key) -> Iterator[tuple[_Key, Run | None]]:
        """Like `after`, but yields the keys before `key`, in descending order."""
        while keys := self._keys[max(0, (at := bisect_left(self._keys, key)) - KEYS_AT_ONCE) : at]:
            yield from map(self._with_run, reversed(keys))
            key = keys[0]

    def _with_run(self, key: _Key) -> tuple[_Key, Run | None]:
        run = self._replica.state.runs.get(key[-1])
        return key, run if run is not None and self._key(run) == key else None

    async def _sorted(
        self, state: State, names: Iterable[str], indexes: range, pace: TimeSlice
    ) -> list[_Key]:
        parts: list[list[_Key]] = []
        async for part in pace.parts(names, KEYS_AT_ONCE):
            runs = (run for run in map(state.runs.get, part) if run and self._index(run) in indexes)
            parts.append(sorted(filter(None, map(self._key, runs))))
        return [key async for part in pace.parts(merge(*parts), KEYS_AT_ONCE) for key in part]
