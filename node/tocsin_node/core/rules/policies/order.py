"""The overlap policy `in_order`: only the earliest unfinished run of a concurrency key may start.

The key's limit of one does the rest. It keeps a run that joins at the front, such as one that is
retried by hand, from starting during another's attempt.
"""

from collections.abc import Iterator

from tocsin_node.core.command import SetAside
from tocsin_node.core.model import Overlap, Run, RunState, changed
from tocsin_node.core.result import Applied
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.runs import put_run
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


def holder(state: State, run: Run) -> Run | None:
    """The ended run that holds a waiting run's key, if any."""
    name = waits_for(state, run) if state.lines.holders else None
    return state.runs[name] if name and state.runs[name].stage.holds_key else None


def is_behind(state: State, run: Run) -> bool:
    return waits_for(state, run) is not None


def has_lost_its_turn(state: State, run: Run) -> bool:
    """Whether a retry that is ahead of a passed parent now waits for an earlier run of its key.

    That run may wait for the parent, whose children wait for this one until it is set aside.
    """
    if run.state is not RunState.RETRY_WAIT or not is_behind(state, run):
        return False
    active, started = state.run_indexes[run.job].active, state.families.started
    fewer, more = (started, active) if len(started) < len(active) else (active, started)
    return any(holds.is_passed(state.runs[name]) for name in fewer if name in more)


def set_aside(state: State, command: SetAside) -> Applied:
    """Like `holds.set_aside`, but also for a retry that has lost its turn."""
    run = state.runs.get(command.run)
    if run is None or not has_lost_its_turn(state, run):
        return holds.set_aside(state, command)
    put_run(state, changed(run, state=RunState.PENDING, revision=state.index))
    return Applied()


def divides_line(state: State, old: Run, new: Run) -> bool:
    """Whether a change would move a run to another line while its old one has other runs.

    Two lines are not ordered, so the run could then overtake those runs, or they could overtake it.
    """
    if not old.template.overlap is new.template.overlap is Overlap.IN_ORDER:
        return False
    key = state.lines.key_of(old)
    return key != key_of(new) and any(name != old.name for name in line(state, key))


def reason(state: State, run: Run) -> str:
    if (failed := holder(state, run)) is not None:
        return f"waits for run {failed.name}, which holds its key until it is repaired or dismissed"
    return f"waits for run {waits_for(state, run)} to end; runs of one concurrency key go in order"
