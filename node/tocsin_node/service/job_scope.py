"""Limits a scan to the caller's jobs, so that its cost does not grow with other teams' jobs."""

from bisect import bisect_left
from collections.abc import Collection, Iterator
from itertools import chain

from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.core.model import namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.service._pages import SortedNames
from tocsin_node.service.access.caller import Caller, Role

NAMES_PER_STEP = 200


class JobScope:
    """The jobs whose counts a caller may see, in one namespace or in all.

    The state may change during any iteration.

    Attributes:
        namespaces: sorted, or None for all.
        is_narrow: most jobs are outside the scope, so a scan should avoid the cluster's indexes.
    """

    def __init__(
        self, state: State, names: SortedNames, caller: Caller, namespace: str = ""
    ) -> None:
        self._state, self._names = state, names
        self.caller, self.namespace = caller, namespace
        self.namespaces: list[str] | None = None
        self.is_narrow = False
        self.job_count = len(state.jobs)
        if namespace or not caller.sees_totals:
            asked = [namespace] if namespace else caller.scopes[Role.VIEWER]
            self.namespaces = sorted(filter(caller.sees_counts, asked))
            self.job_count = sum(state.jobs_by_namespace[each] for each in self.namespaces)
            self.is_narrow = 2 * self.job_count < len(state.jobs)

    def covers(self, name: str) -> bool:
        """Whether a job or a namespace is in the scope."""
        return self.namespace in ("", namespace_of(name)) and self.caller.sees_counts(name)

    def batches(self, after: str = "") -> Iterator[list[str]]:
        """Yields the jobs' names in order and in short lists, starting after a name.

        All namespaces include one that is closed.
        """
        prefixes = [""] if self.namespaces is None else [f"{each}/" for each in self.namespaces]
        for prefix in sorted(prefixes):
            yield from batches(self._names, prefix, after)

    def among(self, *tables: Collection[str]) -> Iterator[str]:
        """Yields each of the jobs that are in a table once, and "" where the caller can pause."""
        if self.is_narrow:
            for batch in self.batches():
                yield from sorted({name for table in tables for name in batch if name in table})
                yield ""
            return
        seen = set[str]()
        for table in tables:
            for name in list(table):
                yield name if name not in seen and self.covers(name) else ""
                seen.add(name)

    def subscriptions(self) -> Iterator[str]:
        """Yields each subscription once, and "" where the caller can pause."""
        state = self._state
        if self.is_narrow:
            for batch in self.batches():
                jobs = filter(None, map(state.job, batch))
                yield from [job.name for job in jobs if job.template.notify]
                yield ""
            return
        for name in sorted(set(chain.from_iterable(state.subscriptions.values()))):
            yield name if self.covers(name) else ""

    def unfinished_runs(self) -> Iterator[str]:
        """Yields the jobs' unfinished runs and children, and "" where the caller can pause."""
        for job in self.among(self._state.run_indexes):
            if (own := self._state.run_indexes.get(job)) is not None:
                for index in filter(None, (own, own.children)):
                    yield from [*index.active, *index.pending]
            yield ""


def counted_namespace(parent: str, caller: Caller, faults: Violations) -> str:
    """The namespace of a request for counts; "" for all. It refuses a request with faults."""
    namespace = admission.parent(parent, "parent", faults, job_allowed=False).namespace
    faults.refuse_if_any()
    if namespace and not caller.sees_counts(namespace):
        caller.require(Role.VIEWER, namespace)
    return namespace


def batches(names: SortedNames, prefix: str = "", after: str = "") -> Iterator[list[str]]:
    """Yields the names that have a prefix and sort after `after`, in short lists."""
    last = max(prefix, after)
    while True:
        batch = names.after(last, most=NAMES_PER_STEP)
        del batch[bisect_left(batch, f"{prefix}~") :]  # "~" sorts after every character of a name.
        if not batch:
            return
        last = batch[-1]
        yield batch
