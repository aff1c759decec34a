"""Records which runs recent log entries changed, so that a watch can resume by revision."""

from bisect import bisect_right
from collections.abc import Collection

from tocsin_node.core.model import Run

RECENT_MAX = 100_000  # approximate number of changes that are kept


class ChangeFeed:
    """A bounded list of recent changes to runs. It is local to a node and not in snapshots."""

    __slots__ = ("_count", "_floor", "_recent", "_runs", "dropped_revision")

    def __init__(self, runs: dict[str, Run]) -> None:
        self._runs = runs
        # (log index, names of the runs that it changed), oldest first. Changes at or before the
        # index `_floor` are no longer known.
        self._recent: list[tuple[int, tuple[str, ...]]] = []
        self._count = 0
        self._floor = 0
        # The highest revision of any evicted run. A watch from before it may miss that run.
        self.dropped_revision = 0

    def start_after(self, index: int) -> None:
        """Starts the feed after a snapshot is loaded. Changes up to `index` are unknown."""
        self._floor = self.dropped_revision = index

    def forget(self, index: int) -> None:
        """Marks changes up to `index` as unknown, so that `changed_after` returns None for them.

        Unlike `start_after`, this does not mark any run as evicted, so a watch can still catch up
        by scanning the runs' revisions.
        """
        self._floor = index

    def append(self, index: int, changed: Collection[str]) -> None:
        """Records the runs that an entry changed, and drops the oldest records if needed."""
        self._recent.append((index, tuple(changed)))
        self._count += len(changed)
        if self._count > 2 * RECENT_MAX:
            gone = 0
            while self._count > RECENT_MAX:
                self._floor, names = self._recent[gone]
                self._count -= len(names)
                gone += 1
            del self._recent[:gone]

    def changed_after(self, revision: int, most: int) -> list[str] | None:
        """Returns the names of runs that last changed after `revision`, oldest change first.

        It stops at the end of the log entry in which it reaches `most` names. It returns None if
        the feed no longer goes back to `revision`.
        """
        if revision < self._floor:
            return None
        names: list[str] = []
        at = bisect_right(self._recent, revision, key=lambda entry: entry[0])
        while at < len(self._recent) and len(names) < most:
            index, changed = self._recent[at]
            for name in changed:
                run = self._runs.get(name)
                if run is not None and run.revision == index:
                    names.append(name)
            at += 1
        return names
