"""The rows of the list of undone work."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from tocsin.diagnostics import Advice
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class FailureExample:
    """One of the failed runs or parts of a `FailureCause`.

    Attributes:
        run: The name of the run, or of the part's own run.
        part: The part or host, if it is one.
        nominal_time: The scheduled time. None for a triggered run.
        key, arguments: As in `UndoneWork`.
    """

    run: str
    part: str = ""
    nominal_time: datetime | None = None
    key: str = ""
    arguments: str = ""


@dataclass(frozen=True, kw_only=True)
class FailureCause:
    """The failures whose errors differ at most in IDs, numbers, and words of their own input.

    Attributes:
        error_kind: The kind of error, `cancelled`, or `unknown` for parts that are not stored.
        error: The first and last line of their error. If they differ, `*` replaces each ID and
            number. Empty for a viewer, who gets one cause for each kind of error.
        run_count: The number of runs.
        part_count: The number of parts or hosts.
        examples: Up to 3 of them that are still stored.
    """

    error_kind: str
    error: str = ""
    run_count: int = 0
    part_count: int = 0
    examples: tuple[FailureExample, ...] = ()


@dataclass(frozen=True, kw_only=True)
class FailureCauses:
    """Failed runs and parts, counted by cause.

    Attributes:
        causes: Up to 10, the most frequent first.
        other_cause_count: The number of further causes.
        other_count: The number of their runs and parts.
    """

    causes: tuple[FailureCause, ...] = ()
    other_cause_count: int = 0
    other_count: int = 0


@dataclass(frozen=True, kw_only=True)
class UndoneWork:
    """A run, or consecutive times without one, whose work is not done. See `Client.list_undone`.

    Attributes:
        job: The job's name.
        kind: `failed`, `cancelled`, `skipped`, `tolerated`, `gap`, `held`, `removed`, `stuck`
            or `retrying`. `failing` has the failed parts of a run that has not ended.
            `older` counts the entries beyond a job's 1,000, `dropped` the failed
            triggered runs that were evicted, and `retried` those that are being retried and have
            no row of their own.
        reason: Why, as text.
        error: The first line of the last error, while the run is kept. Empty for a viewer.
        run: The run's name, even if it was evicted. Empty if there was no run.
        nominal_time: The scheduled time. None for a triggered run.
        from_time, to_time: The first and last time that it stands for.
        count: The number of times, at least. For those three kinds, that of entries or runs.
        parts: Up to 100 unfinished parts or hosts. Empty once their names have been erased.
        part_count: The number of unfinished parts or hosts.
        quiet: It is shown, but neither pages nor fails `doctor`.
        before_upgrade: It failed before the cluster kept this list. Such a time is quiet, unless
            it is the job's newest result.
        running: A retry or repair of it is unfinished.
        since_time: When it entered the list, or last failed. For a stuck run, when it started.
        created_jobs: For a gap, up to 5 jobs that the deleting deploy created. They may have done
            the work.
        fix: `advice` as one line of text.
        advice: The command that finishes it, or else what to check.
        stuck_for: For a stuck run, the time since `since_time`, by the cluster's clock.
        has_more: The job has later rows with the same `quiet`, which `rows_per_job` left out.
        key: The key of a triggered run, such as a timer. Empty for a viewer.
        holds_key: The run holds its `in_order` key, so no later run of that key starts.
        waiting_count: The number of runs that wait behind it: those of its key with `holds_key`,
            or else, for a stuck run that has not started, the job's other due runs.
        arguments: The arguments and parameters that its trigger gave, as up to 200 characters of
            text. Empty for a viewer, and for a payload over 4 KiB.
        by_cause: Set as `group_above` asks. If the row has no `run`, `count` is the number of rows
            that it replaces.
        followers: Up to 20 jobs that run `after` its success, and so have not run for it.
    """

    job: str
    kind: str
    reason: str = ""
    error: str = ""
    run: str = ""
    nominal_time: datetime | None = None
    from_time: datetime | None = None
    to_time: datetime | None = None
    count: int = 1
    parts: tuple[str, ...] = ()
    part_count: int = 0
    quiet: bool = False
    before_upgrade: bool = False
    running: bool = False
    since_time: datetime | None = None
    created_jobs: tuple[str, ...] = ()
    fix: str = ""
    advice: Advice = field(default_factory=Advice)
    stuck_for: timedelta | None = None
    has_more: bool = False
    key: str = ""
    holds_key: bool = False
    waiting_count: int = 0
    arguments: str = ""
    by_cause: FailureCauses | None = None
    followers: tuple[str, ...] = ()


publish(__name__)
