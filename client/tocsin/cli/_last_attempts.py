"""Warns of runs that would fail for good if a drain or a forced move stopped their attempts."""

from collections.abc import Callable

from tocsin.errors import ApiError
from tocsin.types import Run
lazy from tocsin.client import Client


def warnings(
    client: Client, *, is_affected: Callable[[Run], bool], ending: Callable[[Run], str]
) -> list[str]:
    """One line for each affected run on its last attempt. `ending` gives the rest of the line."""
    try:
        return [
            f"{run.name} is on its last attempt ({run.attempt_count} of {run.max_attempts})"
            f"{ending(run)}"
            for run in client.list_runs(filter="state=LEASED child=any")
            if run.attempts
            and is_affected(run)
            and run.attempt_count >= run.max_attempts
            and not (run.uncounted_drains_left or run.cancel_requested)
        ]
    except ApiError as error:
        return [f"cannot list the runs that are on their last attempt: {error.message}"]
