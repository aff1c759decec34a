"""Commands of bulk operations: calendar changes, tzdata updates, backfills and repairs."""

from typing import Annotated, ClassVar

from tocsin_node.core.command.base import Command, Decision, Plan, RequestKey
from tocsin_node.core.command.runs import CountedTimes
from tocsin_node.core.compat import Since
from tocsin_node.core.model import (
    CalendarSpec,
    Schedule,
    ZoneRules,
)
from tocsin_node.core.rerun import RerunJob, RestOfRepair


class SetCalendar(Command, frozen=True, tag=30):
    """Creates or changes an exclusion calendar. A bulk operation then replans its jobs."""

    request: RequestKey
    name: str
    version: int  # the calendar version to replace; 0 for a new calendar
    spec: CalendarSpec


class DeleteCalendar(Command, frozen=True, tag=31):
    request: RequestKey
    name: str
    version: int  # the version that the calendar must have; 0 skips the check


class ReplanJob(Command, frozen=True, tag=32):
    """Updates one job after a calendar edit: decides its times up to the edit, and replans it.

    `decisions` are made under the old calendar. If they do not all fit in one log entry, `settled`
    is False. The command then only advances the job's mark, and more `ReplanJob` commands follow.
    """

    change: int  # id of the bulk operation
    name: str
    uid: int
    version: int
    mark_time_ms: int
    decisions: tuple[Decision, ...]
    plan: Plan
    settled: bool
    calendars: tuple[int, ...]  # the version of each calendar that `plan` was computed with


class AdvanceWide(Command, frozen=True, tag=33):
    """Records that a bulk operation has processed every name up to `cursor`."""

    change: int
    cursor: str


class EndWide(Command, frozen=True, tag=34):
    """Ends a bulk operation."""

    change: int


class SetZones(Command, frozen=True, tag=35):
    """Stores time zone rules before a job is planned with them. Stored rules never change."""

    schema: ClassVar[int] = 2

    rules: tuple[ZoneRules, ...]


class BeginTzdata(Command, frozen=True, tag=36):
    """Switches to another tzdata release. A bulk operation then replans the affected jobs.

    `SetZones` must have stored the new rules.
    """

    schema: ClassVar[int] = 2

    before: str  # the release that it replaces
    release: str
    zones: tuple[str, ...]  # the zones in use whose rules change
    total: int  # the number of jobs in those zones


class ReplanZones(Command, frozen=True, tag=37):
    """A step of a tzdata update: replans a job from its mark with the new rules."""

    schema: ClassVar[int] = 2

    change: int  # id of the bulk operation
    name: str
    uid: int
    version: int
    mark_time_ms: int
    schedules: tuple[Schedule, ...]  # unchanged except for `rules`, `decided_s` and `late_s`
    plan: Plan


class BeginBackfill(Command, frozen=True, tag=49):
    """Starts a backfill, which runs past occurrences that never ran, a limited number at a time.

    With `backfill --again`, occurrences that already ran are run too. The field `again` then holds
    the request id, which is added to each new run's name to keep the name unique.
    """

    request: RequestKey
    name: str
    uid: int
    from_ms: int
    to_ms: int
    at_once: int  # how many runs of the backfill may be unfinished at once
    total: int
    again: str = ""
    # With `--downstream`: the nominal times to run, for this job and each downstream job.
    rerun: Annotated[tuple[RerunJob, ...], Since(6)] = ()


class RerunTimes(Command, frozen=True, tag=102):
    """Creates the next runs of a downstream job in a backfill."""

    schema: ClassVar[int] = 6

    change: int
    job: str
    created: int  # how many runs the backfill had created for this job before this command
    count: int


class BackfillRuns(Command, frozen=True, tag=50):
    """Creates a backfill's runs for `times`, which are consecutive times of one ledger range.

    The ledger range is split around `times`. `left_*` and `right_*` describe the parts that remain
    before and after them. The command carries the ends of those parts because they must be nominal
    times, and only the leader evaluates schedules.
    """

    change: int
    uid: int
    times: tuple[int, ...]
    range_from_ms: int = 0
    range_to_ms: int = 0
    left_to_ms: int = 0
    left_count: int = 0  # how many times of the ledger range come before `times`
    right_from_ms: int = 0
    right_count: int = 0


class EndBackfill(Command, frozen=True, tag=51):
    """Ends a backfill. With `cancelled`, it also cancels its pending runs."""

    request: RequestKey  # has an empty id if the leader, not a user, ends the backfill
    change: int
    cancelled: bool


class CancelBackfills(Command, frozen=True, tag=53):
    """Ends a job's active backfill, if any, and cancels the waiting runs of all its backfills."""

    schema: ClassVar[int] = 7

    request: RequestKey
    name: str
    downstream: tuple[str, ...]  # the downstream jobs whose runs the caller may cancel
    keeps_earlier: Annotated[bool, Since(9)] = False  # skip the runs from before an offboarding


class BeginRepair(Command, frozen=True, tag=54):
    """Starts a repair, which reruns a job's unsuccessful times and the downstream times.

    The downstream times are those of other jobs that wait for the repaired times through `needs`.
    """

    schema: ClassVar[int] = 7

    request: RequestKey
    from_ms: int
    to_ms: int
    seen_index: int  # the log index at which the leader began to plan it
    # The times to run for each job. The job that the user named is first, even if it has none.
    jobs: tuple[RerunJob, ...]
    # The names of runs that an upstream job started through `after`. The repair retries them with
    # their job's current definition.
    runs: tuple[str, ...] = ()
    # Unsuccessful times of `after` jobs that have no run to retry: job, upstream job and times.
    after_times: Annotated[tuple[tuple[str, str, tuple[int, ...]], ...], Since(8)] = ()
    rest: Annotated[RestOfRepair | None, Since(13)] = None  # further times of the first job

    @property
    def name(self) -> str:
        return self.jobs[0].job


class RepairTimes(Command, frozen=True, tag=55):
    """Starts runs for the next `count` nominal times of one job in a repair."""

    schema: ClassVar[int] = 7

    change: int
    job: str
    created: int  # how many of the job's times the repair had started before this command
    count: int
    # Set if the times never had a run, because they were skipped or missed. They are then
    # backfilled with this command.
    skipped: BackfillRuns | None = None


class ContinueRepair(Command, frozen=True, tag=251):
    """Lists the times in (after_ms, until_ms] of a long repair. Its others all have runs."""

    schema: ClassVar[int] = 13

    change: int
    job: str
    after_ms: int
    until_ms: int
    times: tuple[int, ...] = ()
    counted: tuple[CountedTimes, ...] = ()  # as in `RepairRuns`
