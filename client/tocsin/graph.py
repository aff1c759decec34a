"""The jobs that a job depends on and that depend on it, with their state by time."""

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, kw_only=True)
class GraphNode:
    """One job of a graph.

    Attributes:
        job: The job's name.
        level: 0 without an upstream job in the graph, otherwise one more than the highest of those.
        needs, after: Its upstream jobs that are in the graph.
        state: The first of these that one of its matching times has: `failed`, `cancelled`,
            `missed`, `skipped`, `paused`, `retry_wait`, `leased`, `waiting` (for its needs),
            `pending`, `out_of_date` (a repair has replaced its input), `unknown`, `not_due`,
            `handled` (before a restore), `succeeded` or `excluded`. Otherwise `no_run`.
        from_time, to_time: The earliest and the latest matching time.
        count, succeeded_count: How many times match, and how many of them have succeeded.
        merged_run_count, merged_time_count: How many of their runs cover several times, and how
            many times those runs cover.
        truncated: More times match than were examined.
        run: The first stored run in that state. Empty if several times all succeeded.
        reason: What that run waits for, or which need it failed for.
        omitted_count: Its direct upstream or downstream jobs that the limit left out.
        blocked: It waits, however indirectly, for a failure or another cause that needs a fix.
        blocked_by: The failed or cancelled run that is the root cause, if the caller may view it.
    """

    job: str
    level: int = 0
    needs: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    state: str = "no_run"
    from_time: datetime | None = None
    to_time: datetime | None = None
    count: int = 0
    succeeded_count: int = 0
    truncated: bool = False
    run: str = ""
    reason: str = ""
    omitted_count: int = 0
    blocked: bool = False
    blocked_by: str = ""
    merged_run_count: int = 0
    merged_time_count: int = 0


@dataclass(frozen=True, kw_only=True)
class JobGraph:
    """A job with its upstream and downstream jobs.

    Attributes:
        job: The chosen job's name.
        time: Its nominal time that the states are for. None if no schedule starts the job; each
            node then shows its newest run.
        previous_time, next_time: Its nominal times before and after that one.
        nodes: The jobs by level and name, so each follows its upstream jobs.
    """

    job: str
    time: datetime | None = None
    previous_time: datetime | None = None
    next_time: datetime | None = None
    nodes: tuple[GraphNode, ...] = ()


@dataclass(frozen=True, kw_only=True)
class GridCell:
    """The scheduled times of one job in one day or hour.

    Attributes:
        state: The state that most needs attention, as in `GraphNode`, or empty without a time. It
            is `covered` instead of `succeeded` if one run stood for several times, and `deleted`
            if a time never ran because the job was deleted then.
        time, run: A time in that state, and its run if that is stored.
        count, succeeded_count: How many times no calendar excludes, and how many of them are done.
        truncated: There are more times than were counted. The state takes them all into account.
        covering_run_count, covered_count: How many runs stand for several times, and how many times
            they cover in any period.
        blocked, blocked_by: Whether `run` waits for a time that needs repair, and the failed run.
            An `after` job is blocked if such a time has kept it from getting a run.
        upstream_unmet: Every failed time has a stored run that failed as `upstream-unmet`.
        dismissed: Each of its unsuccessful times is known to be dismissed.
        unscheduled: `time` is the due time of a run that has no nominal time.
    """

    state: str = ""
    time: datetime | None = None
    run: str = ""
    count: int = 0
    succeeded_count: int = 0
    truncated: bool = False
    covering_run_count: int = 0
    covered_count: int = 0
    blocked: bool = False
    blocked_by: str = ""
    unscheduled: bool = False
    upstream_unmet: bool = False
    dismissed: bool = False


@dataclass(frozen=True, kw_only=True)
class GridRow:
    """One job of a grid.

    Attributes:
        job: The job's name.
        level: 0 without an upstream job in the grid, otherwise one more than the highest of those.
        scheduled: It has a schedule. Otherwise its cells show its stored runs.
        cells: One for each column.
        gap_notes: Describes the times that never ran because the job was deleted.
    """

    job: str
    level: int = 0
    scheduled: bool = False
    cells: tuple[GridCell, ...] = ()
    gap_notes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class JobGrid:
    """The state of jobs by day or hour.

    Attributes:
        column_time: The start of each period, oldest first.
        end_time: The end of the last period.
        rows: Linked jobs are adjacent, and each follows its upstream jobs.
        truncated: `max_jobs` left out some jobs.
        read_time: The cluster's time when it read the states.
    """

    column_time: tuple[datetime, ...] = ()
    end_time: datetime | None = None
    rows: tuple[GridRow, ...] = ()
    truncated: bool = False
    read_time: datetime | None = None
