"""What a destructive command takes with it, and the words in which every command reports that."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, kw_only=True)
class Losses:
    """What goes with a deleted job or a cancelled run. A count of None is unknown.

    Printing it gives text such as `32 future timers and 2 failed runs`, which omits zeros.

    Attributes:
        timer_count: The pending runs that were triggered for a time that has not come.
        failed_run_count: The failed runs in memory, which could still be retried.
        archived_run_count: The runs that are erased from the archive. It also has the finished
            runs that are still in memory.
        kept_run_count: The runs that stay in the archive until they expire.
        is_lower_bound: The archive may have more runs than were counted.
        waiting_run_count: A deleted job's other waiting runs, such as paused or snoozed ones.
        owed_count: A deleted job's unfinished runs and undone work, without the times of a
            latest-only job. A deploy retires a job that has any.
    """

    timer_count: int | None = 0
    failed_run_count: int | None = 0
    archived_run_count: int | None = 0
    kept_run_count: int | None = 0
    is_lower_bound: bool = False
    waiting_run_count: int | None = field(default=0, compare=False, repr=False)
    owed_count: int | None = field(default=0, compare=False, repr=False)

    def __str__(self) -> str:
        parts = [
            _counted(self.timer_count, "future timer"),
            _counted(self.waiting_run_count or 0, "waiting run"),
            _counted(self.failed_run_count, "failed run"),
            _counted(self.archived_run_count, "archived run", at_least=self.is_lower_bound),
        ]
        return " and ".join(filter(None, ", ".join(filter(None, parts)).rsplit(", ", 1)))


def total(several: Iterable[Losses]) -> Losses:
    """The sum, in which a count is unknown if any part of it is."""
    parts = list(several)

    def summed(name: str) -> int | None:
        counts = [getattr(each, name) for each in parts]
        return None if None in counts else sum(counts)

    return Losses(
        timer_count=summed("timer_count"),
        waiting_run_count=summed("waiting_run_count"),
        owed_count=summed("owed_count"),
        failed_run_count=summed("failed_run_count"),
        archived_run_count=summed("archived_run_count"),
        kept_run_count=summed("kept_run_count"),
        is_lower_bound=any(each.is_lower_bound for each in parts),
    )


def suffix(losses: Losses, lead: str = "with") -> str:
    """The end of a line such as `deleted JOB`. Empty if nothing goes with it."""
    kept = _counted(losses.kept_run_count, "archived run", at_least=losses.is_lower_bound)
    return (f", {lead} {losses}" if str(losses) else "") + (f", keeping {kept}" if kept else "")


def kept_suffix(losses: Losses) -> str:
    """The end of a line about a retired job, with the runs that it keeps."""
    return suffix(replace(losses, archived_run_count=0, kept_run_count=0), "keeping")


def retired_suffix(losses: Losses) -> str:
    """What follows the word "retired". Without work, only a task is retired."""
    if losses.owed_count == 0:
        return " for a day, because old code may still trigger it"
    return f" until its work is done{kept_suffix(losses)}"


def losses_json(losses: Losses) -> dict[str, int | bool | None]:
    return {
        "timerCount": losses.timer_count,
        "waitingRunCount": losses.waiting_run_count,
        "owedCount": losses.owed_count,
        "failedRunCount": losses.failed_run_count,
        "archivedRunCount": losses.archived_run_count,
        "keptRunCount": losses.kept_run_count,
        "isLowerBound": losses.is_lower_bound,
    }


def _counted(count: int | None, noun: str, *, at_least: bool = False) -> str:
    if count is None:
        return f"an unknown number of {noun}s"
    return f"{'at least ' * at_least}{count:,} {noun}{'s' * (count != 1)}" if count else ""
