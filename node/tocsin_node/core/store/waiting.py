"""The runs that wait: PENDING, or in RETRY_WAIT until they are tried again.

Owns what is known of them by name. A run of a herd is only counted here, since its herd says all
that is asked of it, and a table of as many names costs each run two look-ups that wait for memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping

from tocsin_node.core.model import Run
from tocsin_node.core.store.book import Book
from tocsin_node.core.store.herd import Herds
from tocsin_node.core.store.large_dict import keep_hashes


class Waiting(Collection[str]):
    """Names of the runs that wait, each once.

    Args:
        runs, herds: those of the state.
    """

    __slots__ = ("_alike_count", "_herds", "_runs", "books")

    def __init__(self, runs: Mapping[str, Run], herds: Herds) -> None:
        self._runs, self._herds = runs, herds
        self.books: dict[str, Book] = keep_hashes({})  # that of its job, by run that has no herd
        self._alike_count = 0  # of herds

    def __len__(self) -> int:
        return len(self.books) + self._alike_count

    def __contains__(self, name: object) -> bool:
        run = self._runs.get(name)  # type: ignore[call-overload]  # anything may be asked for
        return run is not None and _waits(run)

    def __iter__(self) -> Iterator[str]:
        """Looks at each run: of very many, `names` is faster."""
        return filter(self.__contains__, self.names())

    def names(self) -> list[str]:
        """All of them, each once; some runs that were granted or have ended may be among them."""
        return [*self._herds.names(), *self.books]

    def enter_alike(self, count: int) -> None:
        """Runs of herds have been made."""
        self._alike_count += count

    def leave_alike(self, count: int) -> None:
        """Runs of herds are held now, or there is more to say of them."""
        self._alike_count -= count

    def leave(self, names: Collection[str]) -> None:
        """Runs that have no herd are held now."""
        deque(map(self.books.pop, names), maxlen=0)


def _waits(run: Run) -> bool:
    return run.stage.lease is None and run.stage.end_time_ms is None
