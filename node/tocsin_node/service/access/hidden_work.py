"""Which rows of undone work a caller may see, for counts, lists, repairs and dismissals alike.

A namespace that passes to another team loses its rows. If the same team gets it back, the rows are
still owed, but they are hidden like its earlier runs until an admin reinstates it.

A team cannot repair a hidden run, because the retry would give the run's parts and checkpoint to a
handler that the team chooses. It may read the result of every scheduled time, though. So its repair
of a period runs the times that never had a run, and refuses the others instead of omitting them.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from tocsin import _advice
from tocsin.diagnostics import Advice
from tocsin_node.core.model import Job, namespace_of
from tocsin_node.core.rules.undone_work.undone import precedes_offboarding
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Kind
from tocsin_node.planning import undone
from tocsin_node.planning.undone import Row
from tocsin_node.service.access.caller import Caller, Role

FIX = Advice(
    "ask an admin to repair or dismiss it, or to run", "tocsin access apply -f FILE --reinstate"
)
REFUSAL = f"it is from before its namespace lost its grant, so it is hidden; {FIX}"


def is_hidden(state: State, row: Row, caller: Caller) -> bool:
    if row.is_unlisted and not row.run:
        return False  # It has only the results of scheduled times, which every team may read.
    is_earlier = precedes_offboarding(state, row.job, row.run, row.time_ms)
    return is_earlier and not caller.has(Role.ADMIN)


def are_skipped_times(row: Row) -> bool:
    """Whether a row has only times of the job's own that never ran, which a team can backfill."""
    entry = row.entry
    return row.kind is Kind.SKIPPED and entry is not None and not (entry.run or entry.upstream)


def times_of(row: Row) -> Row:
    """What a team may know of a hidden row: the times that lack a success."""
    return Row(row.job, row.kind, row.time_ms, period=row.period, count=row.count)


@dataclass(slots=True)
class Hidden:
    """How much of a job's counts is hidden from a caller, once `count` is exhausted."""

    loud: int = 0
    quiet: int = 0

    def count(self, state: State, job: Job, caller: Caller) -> Iterator[None]:
        """Yields where the caller can pause. It reads the rows only after an offboarding."""
        if caller.has(Role.ADMIN) or not state.access.offboarded_ms(namespace_of(job.name)):
            return
        for row in undone.rows(state, job):
            if is_hidden(state, row, caller):
                self.loud += 0 if row.quiet else row.weight
                self.quiet += row.weight if row.quiet else 0
            yield


def message(job: str, hidden_count: int) -> str:
    items = _advice.counted(hidden_count, "hidden item")
    return f"job {job} has {items} of undone work, from before its namespace lost its grant"
