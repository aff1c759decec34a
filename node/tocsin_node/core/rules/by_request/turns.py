"""`overlap: per_key`: the runs of one key take turns, and so do the runs without a key.

An active run with this policy is its key's only active run. After an edit, that also keeps it apart
from runs with `allow`. A key's runs need no queue, because a new one supersedes the others; see
`keyed.end_earlier`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from tocsin_node.core.model import Overlap, Run, RunState, changed
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

_PER_KEY = Overlap.PER_KEY  # reading a global is faster than reading an enum member


def waits_for(state: State, own: RunIndex, run: Run) -> str | None:
    """The active run whose turn it is, if that keeps a pending run from starting."""
    if run.template.overlap is not _PER_KEY and not own.outdated:
        return None
    for count, other in enumerate(_rivals(state, own, run)):
        is_set_aside = other.state is RunState.RETRY_WAIT and holds.is_held_back(state, other)
        if not is_set_aside or count >= holds.HELD_MAX:
            return other.name
    return None


def make_way(state: State, own: RunIndex, run: Run) -> None:
    """Like `holds.make_way`, for the held runs of the key of a run that is being granted."""
    if run.name not in own.active:
        for name in sorted(other.name for other in _rivals(state, own, run)):
            put_run(state, changed(state.runs[name], state=RunState.PENDING, revision=state.index))


def _rivals(state: State, own: RunIndex, run: Run) -> Iterator[Run]:
    """The active runs with a pending run's key, if it or they have `per_key`."""
    if key := run.origin.key:
        earlier = state.keyed.unfinished.get((run.job, key), ())
        names = chain(earlier, (state.keyed.newest(run.job, key),))
    else:
        names = chain(own.keyless)
    for name in names:
        if name in own.active:
            other = state.runs[name]
            if _PER_KEY not in (run.template.overlap, other.template.overlap):
                return  # If one had `per_key`, it would be the only one.
            yield other
