"""Keeps `Members` in step with the log's latest configuration (member list), committed or not."""

from collections.abc import Callable, Iterable

from tocsin_node.raft.configuration import MEMBERSHIP, Configuration
from tocsin_node.raft.members import Members
from tocsin_node.raft.storage.journal import Journal, LogEntry
from tocsin_node.raft.storage.snapshot import Snapshot


class ConfigurationLog:
    """Tracks the member list in the latest loaded snapshot, and those in later log entries.

    Args:
        forbid_downgrade: makes release 0.1.0 refuse the data folder. It is called before a
            membership entry reaches the disk, because release 0.1.0 would ignore the entry.
    """

    def __init__(
        self, members: Members, journal: Journal, forbid_downgrade: Callable[[], None]
    ) -> None:
        self._members = members
        self._journal = journal
        self._forbid_downgrade = forbid_downgrade
        self._base = members.founding
        self._base_index = 0
        # The configurations in the log after the snapshot, each with the term of its entry.
        self._later: list[tuple[Configuration, int]] = []

    def load(self, snapshot: Snapshot | None) -> None:
        """Rereads the member lists from the snapshot and log, at startup or on a new snapshot."""
        if snapshot is not None:
            self._base = snapshot.configuration or self._members.founding
            self._base_index = snapshot.at
        self._later.clear()
        start = 1 + max(0, self._base_index - self._journal.first_index)
        self.update(self._journal[position] for position in range(start, len(self._journal)))
        self._members.commit(self._base)

    def update(self, offered: Iterable[LogEntry]) -> None:
        """Updates the current member list after log entries were appended or replaced."""
        self._drop_truncated()
        for entry, index, term in offered:
            if entry[:1] != MEMBERSHIP or self._journal.term_at(index) != term:
                continue
            if index > max(self._base_index, self._latest().index):
                self._later.append((Configuration.from_entry(entry), term))
        latest = self._latest()
        if latest is not self._members.configuration:
            self._forbid_downgrade()
            self._members.use(latest)

    def at(self, index: int) -> Configuration | None:
        """Returns the member list as of an applied log index; None if it had never changed."""
        earlier = (found for found, _ in reversed(self._later) if found.index <= index)
        found = next(earlier, self._base)
        return found if found.index else None

    def _latest(self) -> Configuration:
        return self._later[-1][0] if self._later else self._base

    def _drop_truncated(self) -> None:
        while self._later:
            last, term = self._later[-1]
            if last.index <= self._journal.first_index or self._journal.term_at(last.index) == term:
                return
            self._later.pop()
