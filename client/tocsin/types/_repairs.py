"""The plan and the progress of a repair, and the result of a dismissal."""

from dataclasses import dataclass
from datetime import datetime

from tocsin.types._jobs import Job
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class RepairStep:
    """What a repair does about one entry of undone work.

    Attributes:
        job: The job's name.
        action: `restart` (stop a stuck attempt, and retry), `retry`, `relist` (retry with a new
            list of parts), `backfill` (times without a run), `wait` (it is already being done),
            `refuse`, or `leave` (it was dismissed, failed before the cluster kept this list, or is
            in the backoff that its policy asked for).
        reason: Why it is refused or left alone, and what to do instead. Otherwise why it is undone.
        run: The run, if the work has had one.
        from_time, to_time: The first and last nominal time. None for a triggered run.
        time_count: The number of times, or of triggered runs.
        parts: The first 10 unfinished parts or hosts.
        part_count: The number of unfinished parts or hosts.
        key: The key of a triggered run, such as a timer.
    """

    job: str
    action: str
    reason: str = ""
    run: str = ""
    from_time: datetime | None = None
    to_time: datetime | None = None
    time_count: int = 1
    parts: tuple[str, ...] = ()
    part_count: int = 0
    key: str = ""


@dataclass(frozen=True, kw_only=True)
class RepairPlan:
    """What a repair does about the undone work of a job or namespace.

    Attributes:
        parent: The job or namespace.
        steps: The first 200 entries. Those that are left alone come last.
        step_count: The number of entries.
        stop_count: The number of stuck attempts that it stops.
        run_count: The number of runs that it starts.
        part_count: The number of parts that those runs have left, as far as they are known.
        followers: Up to 20 jobs that start when those runs succeed.
        in_progress: Some of the work is running, or can start without further action.
        complete: No entry is left, apart from those with the action `leave`.
        notes: Warnings to show before the repair is confirmed.
        repeated: The `request_id` had already begun this repair.
        to_time: The end of the period, if the repair has one.
        backoff_count: The number of runs and parts that wait after a failed attempt, and whose next
            attempt it starts at once. They are not counted in `run_count`.
        plan_digest: Identifies all the work that it starts or stops, also beyond `steps`.
    """

    parent: str
    steps: tuple[RepairStep, ...] = ()
    step_count: int = 0
    stop_count: int = 0
    run_count: int = 0
    part_count: int = 0
    followers: tuple[str, ...] = ()
    in_progress: bool = False
    complete: bool = False
    notes: tuple[str, ...] = ()
    repeated: bool = False
    to_time: datetime | None = None
    backoff_count: int = 0
    plan_digest: str = ""


@dataclass(frozen=True, kw_only=True)
class Dismissal:
    """A run, or other entry of undone work, that was written off.

    Attributes:
        run: The run's name. Empty for times without a run, and for an entry that only counts work.
        result: `dismissed` (nothing was waiting or running), `cancelled` (it was waiting for its
            first attempt), `interrupted` (it was waiting, but an attempt had already run),
            `stopping` (an attempt has yet to end), or `succeeded` (the run has now succeeded
            without the part).
        time: Its nominal time, or the first of several. None for a triggered run.
        part: The part or host; empty if the whole run was dismissed.
        followers: Up to 20 jobs that this success starts or releases. In a plan, those that start
            if the run succeeds without the part.
        to_time: The last of several times without a run.
        count: For an entry that only counts older entries or dropped runs, their number.
        key: The key of a triggered run, such as a timer.
        parts, part_count: If a whole run was dismissed, up to 10 of its unfinished parts or hosts,
            and their number.
    """

    run: str
    result: str
    time: datetime | None = None
    part: str = ""
    followers: tuple[str, ...] = ()
    to_time: datetime | None = None
    count: int = 0
    key: str = ""
    parts: tuple[str, ...] = ()
    part_count: int = 0


@dataclass(frozen=True, kw_only=True)
class Dismissed:
    """The result of `Client.dismiss`.

    Attributes:
        job: The job afterwards.
        dismissals: The first 1,000 entries that were dismissed.
        dismissed_count: The number of entries. 0 if nothing was left to dismiss.
        repeated: An earlier try of this request has dismissed the work, and no entry is reported.
        plan_digest: After a dry run, it identifies all the entries, also beyond `dismissals`.
    """

    job: Job
    dismissals: tuple[Dismissal, ...] = ()
    dismissed_count: int = 0
    repeated: bool = False
    plan_digest: str = ""


publish(__name__)
