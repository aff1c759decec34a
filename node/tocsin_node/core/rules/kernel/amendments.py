"""Adds details to an attempt that has already succeeded, such as an error that came afterwards.

The run's state stays, so nothing is repeated, and no event is raised.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import Complete
from tocsin_node.core.model import AttemptOutcome, Run, changed
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

DETAILS_BYTES_MAX = 64 * 1024  # of one attempt, with its amendments


def amend(state: State, command: Complete) -> None:
    """Appends the report's details, which a reader merges. A repeat changes nothing."""
    run = state.runs.get(command.run)
    if state.schema < schemas.AMENDED_SUCCESSES or run is None or not _takes_output(state, run):
        return
    *earlier, last = run.attempts
    if last.token != command.token or last.outcome is not AttemptOutcome.SUCCEEDED:
        return
    details = last.details + command.details
    if command.details not in last.details and len(details) <= DETAILS_BYTES_MAX:
        attempts = (*earlier, replace(last, details=details))
        put_run(state, changed(run, attempts=attempts, revision=state.index))


def _takes_output(state: State, run: Run) -> bool:
    """False once retention or eviction has reached the run's output, as neither would return."""
    if not run.attempts or run.stage.extra or run.attempts[-1].output_dropped:
        return False
    return run.attempts[-1].end_index >= state.usage.outputs.next_index
