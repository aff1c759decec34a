"""Keeps listed work beyond `run_retention`, and erases it once it has left the list.

A repair needs the input of a listed run, and the part names in an entry. Age decides nothing about
owed work, so both stay. Operators also rely on the age limit to delete data, so both must go when
the work is no longer listed.

Work leaves the list in many ways, and one dismissal can cover any number of runs. The leader
therefore searches for such work (leader/erasures.py), and `erase_unlisted` checks what it names.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import EraseUnlisted
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.runs import has_row, retire_run
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry


def is_spared(state: State, run: Run) -> bool:
    """Whether a finished run stays whatever its age. The work of an earlier team does not."""
    if state.schema < schemas.RETAINS_LISTED_WORK or not has_row(state, run):
        return False
    return (run.end_time_ms or 0) > offboarding.handover_ms(state, namespace_of(run.job))


def unlisted_entries(state: State, job: str) -> Iterator[Entry]:
    """Yields a job's entries that have part names or a key, but no row on the list."""
    stored = undone.all_entries(state, job)
    listed = undone.entries(state, job) if state.job(job) is not None else ()
    if len(listed) == len(stored):
        return
    shown = set(listed)
    yield from (each for each in stored if (each.parts or each.key) and each not in shown)


def erase_unlisted(state: State, command: EraseUnlisted) -> Result:
    for name in command.runs:
        run = state.runs.get(name)
        if run is None or run.job != command.name:
            continue
        if run.stage.outlives_retention and not is_spared(state, run):
            retire_run(state, name)
    _erase_names(state, command.name)
    return Applied()


def _erase_names(state: State, job: str) -> None:
    oldest_ms = state.time_ms - state.limits.run_retention_ms
    expired = {entry for entry in unlisted_entries(state, job) if entry.time_ms < oldest_ms}
    if not expired:
        return
    erased = (
        replace(entry, parts="", key="") if entry in expired else entry
        for entry in undone.all_entries(state, job)
    )
    state.undone[job] = replace(state.undone[job], entries=tuple(erased))
