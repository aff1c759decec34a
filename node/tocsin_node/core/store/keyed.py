"""Indexes triggered runs by job and key. The index is derived from the runs."""

from tocsin_node.core.model import KeyState, Run
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.run_index import Names, added, without

_ByKey = dict[tuple[str, str], Names]  # run names by job and key


class KeyedRuns:
    """The stored runs that have a key. Most keys have one run, which takes one dict entry.

    Attributes:
        superseded: each key's runs other than its newest, in order of creation.
        unfinished: those of them that have not ended, in no defined order.
        cancelled: the newest runs of the keys that were cancelled, in no defined order.
    """

    __slots__ = ("_newest", "cancelled", "superseded", "unfinished")

    def __init__(self) -> None:
        self._newest: dict[str, dict[str, str]] = {}  # by job, then by key
        self.superseded: _ByKey = {}
        self.unfinished: _ByKey = {}
        self.cancelled: dict[str, None] = {}

    def newest(self, job: str, key: str) -> str:
        """The name of the run that was last created for a key; "" if it is not stored."""
        own = self._newest.get(job)
        return own.get(key, "") if own else ""

    def of_job(self, job: str) -> dict[str, str] | None:
        return self._newest.get(job)

    def names(self, job: str, key: str) -> list[str]:
        """All the stored runs of a key, oldest first."""
        return [*self.superseded.get((job, key), ()), *filter(None, [self.newest(job, key)])]

    def put(self, run: Run) -> None:
        """Indexes a keyed run that is new, has ended, or was retried, cancelled or superseded."""
        if run.origin.key_state is KeyState.CANCELLED:
            self.cancelled[run.name] = None
        if not run.origin.is_superseded:
            own = self._newest.get(run.job) or self._newest.setdefault(run.job, keep_hashes({}))
            own[run.origin.key] = run.name
            return
        self.cancelled.pop(run.name, None)
        _add(self.superseded, run)
        if run.stage.end_time_ms is None:
            _add(self.unfinished, run)
        else:
            _discard(self.unfinished, run)

    def remove(self, run: Run) -> None:
        if run.origin.is_superseded:
            _discard(self.superseded, run)
            _discard(self.unfinished, run)
            return
        self.cancelled.pop(run.name, None)
        own = self._newest[run.job]
        del own[run.origin.key]
        if not own:
            del self._newest[run.job]


def _add(table: _ByKey, run: Run) -> None:
    place = run.job, run.origin.key
    if run.name not in (names := table.get(place, ())):
        table[place] = added(names, run.name)


def _discard(table: _ByKey, run: Run) -> None:
    place = run.job, run.origin.key
    if names := without(table.pop(place, ()), run.name):
        table[place] = names
