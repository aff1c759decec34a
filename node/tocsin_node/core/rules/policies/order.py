"""The overlap policy `in_order`: only the earliest unfinished run of a concurrency key may start.

The key's limit of one does the rest. It keeps a run that joins at the front, such as one that is
retried by hand, from starting during another's attempt.
"""

from __future__ import annotations

from collections.abc import Iterator

from tocsin_node.core.model import Overlap, Run
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.state import State


def line(state: State, key: str) -> Iterator[str]:
    """A key's runs in order, without those of an earlier team, which may never start."""
    names = state.lines.runs(key)
    if not state.access.offboarded:
        return names
    return (name for name in names if not offboarding.is_withheld(state, state.runs[name]))


def first(state: State, key: str) -> str | None:
    return next(line(state, key), None) if state.access.offboarded else state.lines.first(key)


def behind(state: State, run: Run) -> Iterator[str]:
    """The runs that wait for a run, if it is first in its line."""
    names = line(state, state.lines.key(run.name) or "")
    return names if next(names, None) == run.name else iter(())


def waits_for(state: State, run: Run) -> str | None:
    """The first run of the line that a run is in, unless that is the run itself."""
    if (key := state.lines.key(run.name)) is None:
        return None
    name = first(state, key)
    return None if name == run.name else name


def is_behind(state: State, run: Run) -> bool:
    return waits_for(state, run) is not None


def divides_line(state: State, old: Run, new: Run) -> bool:
    """Whether a change would move a run to another line while its old one has other runs.

    Two lines are not ordered, so the run could then overtake those runs, or they could overtake it.
    """
    if not old.template.overlap is new.template.overlap is Overlap.IN_ORDER:
        return False
    key = state.lines.key_of(old)
    return key != key_of(new) and any(name != old.name for name in line(state, key))


def reason(state: State, run: Run) -> str:
    return f"waits for run {waits_for(state, run)} to end; runs of one concurrency key go in order"
