"""With `hold_key`, a failed `in_order` run holds its key until it is retried or dismissed.

Such a "holder" keeps its place in the key's line, so later runs wait for it. It is never evicted,
and counts toward the limits on pending runs and payloads instead.
"""

from collections.abc import Iterator, Sequence

from tocsin_node.core.command import DismissFailures, DismissRuns
from tocsin_node.core.model import Overlap, Run, RunState, changed, namespace_of
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.runs import put_quietly, retire_run
from tocsin_node.core.store.state import State


def run_ended(state: State, name: str) -> None:
    """Follows an unsuccessful run's entry on the list of undone work.

    Cancelling a run gives it up, but cancelling its manual retry only stops that retry.
    """
    run = state.runs[name]
    job = state.job(run.job)
    if job is None or not job.template.hold_key or run.template.overlap is not Overlap.IN_ORDER:
        return
    if (run.state is RunState.FAILED or run.hand_retry_count) and _is_listed(state, run):
        _put(state, changed(run, holds_key=True))


def release(state: State, commands: Sequence[object]) -> None:
    """Frees the keys whose holders these commands of a log entry have taken off the list."""
    for name in sorted(set(_candidates(state, commands))):
        run = state.runs.get(name)
        if run is None or not run.stage.holds_key or _is_listed(state, run):
            continue
        if state.transfers.is_installing and not state.sharding.owns(namespace_of(name)):
            continue  # A move installs a run before the records that list it.
        if run.stage.extra:
            retire_run(state, name)  # Only its hold had kept it from being evicted.
        else:
            _put(state, changed(run, holds_key=False))


def _candidates(state: State, commands: Sequence[object]) -> Iterator[str]:
    yield from state.changed_runs
    yield from state.altered
    for command in commands:
        if isinstance(command, DismissFailures):
            # Very many holders can stay listed, so this passes over them in one step.
            if holders := state.lines.holders.get(command.name):
                yield from holders.difference(failed_runs.names(state, command.name))
        elif isinstance(command, DismissRuns):
            yield from command.runs


def _is_listed(state: State, run: Run) -> bool:
    if failed_runs.has(state, run.job, run.name):
        return True
    return undone.entry_of_run(state, run.job, run.name) is not None


def _put(state: State, run: Run) -> None:
    put_quietly(state, run)
    state.lines.put(run)
