"""Indexes the "extra" runs: finished runs that are stored beyond the limits on history.

An undone run is a triggered run whose work can be retried, and for which its job's history has no
room. It is in `RunIndex.runs`, but not in `RunIndex.failed`, in `RunIndex.done` or on a shelf. An
aged run has outlived `run_retention`, has lost its data, and stays in all those indexes. A listed
run becomes an undone run at that age instead, and stays whole (rules/resources/erasure.py).

Extra runs must not cause a write to be refused. Their inputs, checkpoints and past job versions
are therefore taken out of `Usage`, and counted here against a limit of their own. A run that holds
its key is the exception: nothing evicts it, so it stays in `Usage` and is not counted here.
"""

from collections import Counter, OrderedDict
from collections.abc import Collection, Iterator
from itertools import chain, takewhile

from tocsin_node.core.model import Cause, Disposal, Extra, Job, Run, RunState, namespace_of
from tocsin_node.core.store.tally import Tally
from tocsin_node.core.store.usage import Usage
from tocsin_node.core.store.versions import PastVersions


def is_undone(run: Run) -> bool:
    """Whether a run is the only record of unsuccessful work that can be retried."""
    stage = run.stage
    if stage.extra is Extra.AGED_INPUT:
        return False
    is_failed_trigger = stage.state is RunState.FAILED and run.origin.cause is Cause.TRIGGER
    return is_failed_trigger or stage.disposal is Disposal.KEEP


class Extras:
    """The extra runs. It is derived from the runs.

    Attributes:
        aged: by job, how many aged runs it has. They are the first of its finished runs.
        undone: by job, its failed undone runs in order of their end, each with its end index.
        cancelled: likewise, its cancelled undone runs.
        outlived: by job, its undone runs that have `outlives_retention`, in no defined order.
        counts: the number of undone runs.
        bytes: the size of what extra runs keep in memory, without their outputs.
    """

    __slots__ = (
        "_holders",
        "_past",
        "_usage",
        "_uses",
        "_versions",
        "aged",
        "bytes",
        "cancelled",
        "counts",
        "outlived",
        "undone",
    )

    def __init__(self, usage: Usage, versions: PastVersions) -> None:
        self.aged = Counter[str]()
        self.undone: dict[str, OrderedDict[str, int]] = {}
        self.cancelled: dict[str, OrderedDict[str, int]] = {}
        self.outlived: dict[str, set[str]] = {}
        self.counts, self.bytes = Tally(), Tally()
        self._usage, self._versions = usage, versions
        self._holders: dict[str, set[str]] = {}  # by job, its undone runs that hold their keys
        self._uses = Counter[tuple[str, int]]()  # extra runs by job and version
        self._past: dict[tuple[str, int], int] = {}  # the payload sizes of their past versions

    def undone_of(self, job: str) -> Collection[str]:
        """A job's failed undone runs."""
        return self.undone.get(job, ())

    def has_kept(self, job: str) -> bool:
        return job in self.undone or job in self.cancelled

    def kept_count(self, job: str) -> int:
        return len(self.undone.get(job, ())) + len(self.cancelled.get(job, ()))

    def kept(self, job: str) -> Iterator[str]:
        """All of a job's undone runs, in the order in which they are evicted."""
        return chain(self.cancelled.get(job, ()), self.undone.get(job, ()))

    def evictable(self, job: str) -> Iterator[str]:
        holders = self._holders.get(job, ())
        return (name for name in self.kept(job) if name not in holders)

    def evictable_count(self, job: str) -> int:
        return self.kept_count(job) - len(self._holders.get(job, ()))

    def _table_for(self, run: Run) -> dict[str, OrderedDict[str, int]]:
        return self.undone if run.stage.state is RunState.FAILED else self.cancelled

    def add_outlived(self, run: Run) -> None:
        self.outlived.setdefault(run.job, set()).add(run.name)

    def add(self, run: Run) -> None:
        if run.stage.outlives_retention:
            self.add_outlived(run)
        if run.stage.extra is Extra.UNDONE:
            ends = self._table_for(run).setdefault(run.job, OrderedDict())
            if run.stage.holds_key:
                self._add_holder(run, ends)
                return
            ends[run.name] = run.end_index
            self.counts.add(run.job, 1)
        else:
            self.aged[run.job] += 1
        self._take(run.job, run.origin.input_bytes, len(run.checkpoint))
        key = run.job, run.version
        self._uses[key] += 1
        if (past := self._versions.get(key)) is not None:
            self._take_version(key, len(past.spec.payload))

    def remove(self, run: Run) -> None:
        if run.stage.outlives_retention:
            self.outlived[run.job].remove(run.name)
            if not self.outlived[run.job]:
                del self.outlived[run.job]
        if run.stage.extra is Extra.UNDONE:
            table = self._table_for(run)
            del table[run.job][run.name]
            if not table[run.job]:
                del table[run.job]
            if run.stage.holds_key:
                self._remove_holder(run)
                return
            self.counts.add(run.job, -1)
        else:
            self.aged[run.job] -= 1
            if not self.aged[run.job]:
                del self.aged[run.job]
        self._take(run.job, -run.origin.input_bytes, -len(run.checkpoint))
        key = run.job, run.version
        self._uses[key] -= 1
        if not self._uses[key]:
            del self._uses[key]
            self._take(run.job, -self._past.pop(key, 0))

    def _add_holder(self, run: Run, ends: OrderedDict[str, int]) -> None:
        """Of the runs that one log entry ended, holders come first, as they do in a snapshot."""
        holders = self._holders.setdefault(run.job, set())

        def is_passed(name: str) -> bool:
            return ends[name] == run.end_index and name not in holders

        passed = list(takewhile(is_passed, reversed(ends)))
        holders.add(run.name)
        ends[run.name] = run.end_index
        for name in reversed(passed):
            ends.move_to_end(name)

    def _remove_holder(self, run: Run) -> None:
        self._holders[run.job].remove(run.name)
        if not self._holders[run.job]:
            del self._holders[run.job]

    def version_ended(self, job: Job) -> None:
        """Accounts for the definition that an edit has replaced."""
        if (key := (job.name, job.version)) in self._uses:
            self._take_version(key, len(job.payload))

    def _take_version(self, key: tuple[str, int], size: int) -> None:
        if size and key not in self._past:
            self._past[key] = size
            self._take(key[0], size)

    def _take(self, job: str, payload_bytes: int, checkpoint_bytes: int = 0) -> None:
        """Moves bytes from `Usage` to this index, or back if they are negative."""
        if payload_bytes or checkpoint_bytes:
            self._usage.payloads.add(namespace_of(job), -payload_bytes)
            self._usage.checkpoints.add(namespace_of(job), -checkpoint_bytes)
            self.bytes.add(job, payload_bytes + checkpoint_bytes)
