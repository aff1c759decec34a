"""Commands that change runs and leases."""

from typing import Annotated, ClassVar

from tocsin_node.core.command.base import Command, RequestKey
from tocsin_node.core.compat import Since
from tocsin_node.core.model import (
    AttemptOutcome,
    Ending,
    Period,
    Record,
)
from tocsin_node.core.undone import Entry, Remainder


class CancelRuns(Command, frozen=True, tag=9):
    request: RequestKey
    names: tuple[str, ...]
    reason: str
    # Sent by `resume --skip`. A timer that has been set again since the leader chose it is spared.
    is_skip: Annotated[bool, Since(9)] = False
    stuck: Annotated[
        tuple[str, ...], Since(12)
    ] = ()  # those of `names` that the leader found stuck
    ending: Annotated[Ending, Since(13)] = Ending.OTHER  # only the leader sends another


class Grant(Command, frozen=True, tag=10):
    """Gives a run to a worker process; the entry's index becomes the fencing token."""

    run: str
    worker_id: str
    instance_id: str


class Complete(Command, frozen=True, tag=11):
    """A worker's report about the attempt that holds `token`."""

    run: str
    token: int
    outcome: AttemptOutcome  # SUCCEEDED, FAILED or CANCELLED
    result: bytes = b""
    error_kind: str = ""
    error_message: str = ""
    retryable: bool = True
    retry_after_ms: int = 0
    details: Annotated[bytes, Since(5)] = b""  # stored with the attempt
    # If set, the run snoozes. The other fields give the failure that an older schema records.
    snooze_ms: Annotated[int, Since(9)] = 0
    snooze_message: Annotated[str, Since(9)] = ""
    # For the success of a listing: valid, distinct names, separated by spaces.
    parts: Annotated[str | None, Since(11)] = None
    # If the success is already recorded, `details` are added to those of its attempt.
    amends: Annotated[bool, Since(13)] = False
    # For `arguments-invalid`, the digest of the parameters of the worker's declared function.
    signature: Annotated[str | None, Since(13)] = None
    # For a success: the handler read its nominal time but not its period, and that matters.
    ignores_period: Annotated[bool, Since(14)] = False


class Release(Command, frozen=True, tag=12):
    """Ends a lease whose handler never started, so the attempt does not count."""

    run: str
    token: int
    reason: str
    # True if the worker gave the run back because it had offered the slot to another shard. Such a
    # release does not count toward `RELEASES_MAX` (kernel/releases.py), the number of times that a
    # run may be given back before it backs off.
    withdrawn: Annotated[bool, Since(6)] = False


class Expire(Command, frozen=True, tag=13):
    """Ends a lease that the leader found to have expired.

    Attributes:
        stuck_message, details: set if the worker reported that it could not stop the handler.
    """

    run: str
    token: int
    stuck_message: Annotated[str, Since(8)] = ""
    details: Annotated[bytes, Since(8)] = b""


class Lapse(Command, frozen=True, tag=14):
    """Cancels a run that missed its start deadline."""

    run: str


class AdvanceFence(Command, frozen=True, tag=20):
    """Raises a resource's `Fence` to a live lease's token, so that older tokens are rejected."""

    run: str
    token: int
    resource: str
    ttl_ms: int


class RetryRuns(Command, frozen=True, tag=15):
    """Retries failed or cancelled runs, with all their attempts available again."""

    request: RequestKey
    names: tuple[str, ...]
    current_definition: Annotated[bool, Since(5)] = False
    # Start the runs without waiting for their needs.
    ignore_needs: Annotated[bool, Since(6)] = False
    # Those of `names` that must not take the current definition; see planning/outdated.py.
    barred: Annotated[tuple[str, ...], Since(12)] = ()
    even_if_dismissed: Annotated[bool, Since(13)] = False


class NeededTimes(Record, frozen=True):
    """The nominal times of an upstream job in (after_ms, until_ms]."""

    job: str
    after_ms: int
    until_ms: int


class ReleaseRuns(Command, frozen=True, tag=100):
    """Marks the `needs` of waiting runs as met, so that the runs may start.

    The leader checked the needs at log index `seen_index`. `times` lists the upstream occurrences
    that the runs were waiting for.
    """

    schema: ClassVar[int] = 6

    runs: tuple[str, ...]
    seen_index: int
    times: tuple[NeededTimes, ...]


class FailUnmet(Command, frozen=True, tag=101):
    """Fails a run that gives up waiting for its `needs`, for example after a timeout.

    The leader found the needs unmet at log index `seen_index`.
    """

    schema: ClassVar[int] = 6

    run: str
    seen_index: int
    cause: str


class SwitchTimeouts(Command, frozen=True, tag=103):
    """Stops or continues the `needs_timeout` of waiting runs, unless changed after `seen_index`."""

    schema: ClassVar[int] = 8

    runs: tuple[str, ...]
    seen_index: int
    stop: bool


class MoveRuns(Command, frozen=True, tag=19):
    """Switches waiting runs to their job's current definition, if its queue or handler differs.

    Each switched run gets all its attempts again.
    """

    request: RequestKey
    names: tuple[str, ...]

    schema: ClassVar[int] = 6


class UpdateRuns(Command, frozen=True, tag=215):
    """Gives one batch of a job's unstarted runs its current definition."""

    schema: ClassVar[int] = 8

    request: RequestKey  # the same for every batch
    name: str  # the job
    names: tuple[str, ...]
    last: bool
    # Those of `names` to cancel, because the job at `version` would not have created them.
    unwanted: Annotated[tuple[str, ...], Since(12)] = ()
    version: Annotated[int, Since(12)] = 0


class ReconcileRuns(Command, frozen=True, tag=248):
    """Updates or cancels one batch of a job's runs after a deploy."""

    schema: ClassVar[int] = 11

    request: RequestKey  # the same for every batch
    name: str  # the job
    names: tuple[str, ...]
    last: bool
    hold: bool  # also hold the job
    unwanted: Annotated[tuple[str, ...], Since(12)] = ()  # as in `UpdateRuns`
    version: Annotated[int, Since(12)] = 0
    # What stays of each entry of undone work that has times which the job at `version` lacks.
    rows: Annotated[tuple[Remainder, ...], Since(13)] = ()
    # The times to list as undone, which the job at `version` has and a bad schedule lacked.
    displaced: Annotated[tuple[int, ...], Since(13)] = ()
    # Likewise, as finished rows: ranges of such times, and the runs that `after` did not start.
    followers: Annotated[tuple[Entry, ...], Since(13)] = ()


class EraseUnlisted(Command, frozen=True, tag=257):
    """Erases a job's work that is older than `run_retention`, and is no longer listed as undone."""

    schema: ClassVar[int] = 14

    name: str  # the job, which may be deleted
    runs: tuple[str, ...] = ()


class FollowEdit(Command, frozen=True, tag=252):
    """Decides one batch of a job's stale runs; see rules/by_request/following.py."""

    schema: ClassVar[int] = 13

    name: str  # the job
    version: int  # the job's version and that of its `Update`, as the leader saw them
    update: int
    names: tuple[str, ...]
    unwanted: tuple[str, ...] = ()  # those of `names` whose times a calendar now excludes
    reached_ms: int | None = None  # the new `Update.reached_ms`
    last: bool = False  # no other run is stale
    delays: tuple[tuple[str, int], ...] = ()  # those that a calendar now delays, and until when


class SplitPeriod(Command, frozen=True, tag=283):
    """Names the next times of a job's oldest `MergedPeriod`; see pipelines/merged_periods.py."""

    schema: ClassVar[int] = 14

    name: str  # the job
    run: str  # as in the record that the leader saw
    after_ms: int  # likewise
    pieces: tuple[Period, ...]  # in order
    is_last: bool


class SweepRuns(Command, frozen=True, tag=25):
    """Cancels or retries one batch of the runs that match a request's filter.

    Runs created after the request's first batch are left alone. Progress is stored with the request
    id, so a new leader can continue, and a retried request changes nothing twice.
    """

    request: RequestKey
    retry: bool  # True retries the runs, and False cancels them
    names: tuple[str, ...]
    reason: str
    last: bool
    current_definition: Annotated[bool, Since(5)] = False
    ignore_needs: Annotated[bool, Since(6)] = False
    include_cancelled_keys: Annotated[bool, Since(9)] = False
    stuck: Annotated[tuple[str, ...], Since(12)] = ()  # as in `CancelRuns`
    barred: Annotated[tuple[str, ...], Since(12)] = ()  # as in `RetryRuns`


class LeaseUsed(Command, frozen=True, tag=22):
    """Records how long a lease has had no heartbeat; 0 means that it was renewed."""

    run: str
    token: int
    used_ms: int
    draining: Annotated[bool, Since(9)] = False  # replaces `Lease.draining`


class SaveCheckpoint(Command, frozen=True, tag=21):
    """Stores an attempt's checkpoint, for the next attempt to resume from."""

    run: str
    token: int
    data: bytes


class AdvanceParent(Command, frozen=True, tag=105):
    """Starts a parent run if it is pending, then creates or cancels its next children."""

    schema: ClassVar[int] = 6

    run: str
    # These parts get no child, and count as dismissed; see planning/dismissed_parts.py.
    left_out: Annotated[tuple[str, ...], Since(14)] = ()


class SetAside(Command, frozen=True, tag=179):
    """Makes a retry that cannot continue PENDING, so that other runs need not pass it."""

    schema: ClassVar[int] = 10

    run: str


class EndChildren(Command, frozen=True, tag=106):
    """Cancels or fails child runs of one parent, except those that changed after `seen_index`.

    From schema 7, `runs` may also name a started parent. The children that it has not created yet
    then count as cancelled.
    """

    schema: ClassVar[int] = 6

    runs: tuple[str, ...]
    seen_index: int
    reason: str
    fail: bool = False  # fail the children instead of cancelling them; used only with `hand_over`
    # If True, the next child run on the same host takes over the occurrences of each ended child.
    # Children that a worker has leased are then left alone.
    hand_over: bool = False
    ending: Annotated[Ending, Since(13)] = Ending.OTHER  # of the cancelled children


class RescheduleRun(Command, frozen=True, tag=210):
    """Changes the due time of a triggered run that has not started.

    The run is due after `delay_ms`, counted from the entry's time, and not before `at_time_ms`.
    """

    schema: ClassVar[int] = 7

    request: RequestKey
    name: str
    delay_ms: int
    at_time_ms: int


class DismissFailures(Command, frozen=True, tag=247):
    """Stops listing a job's failed nominal times in a period; see rules/pipelines/unrepaired.py."""

    schema: ClassVar[int] = 8

    request: RequestKey
    name: str
    from_ms: int | None  # inclusive; None: no limit
    to_ms: int | None
    note: Annotated[str, Since(12)] = ""
    remainders: Annotated[tuple[Remainder, ...], Since(12)] = ()
    # Work from before an offboarding stays, because the caller cannot see it. So do all triggered
    # runs without an entry, of which the leader has dismissed the others by name.
    keeps_earlier: Annotated[bool, Since(13)] = False
    # The request had no period, so it also takes the count of dropped runs. The leader set `to_ms`.
    takes_dropped: Annotated[bool, Since(14)] = False


class DismissRuns(Command, frozen=True, tag=249):
    """Writes off listed runs of one job, or one part of each; see by_request/dismissing.py."""

    schema: ClassVar[int] = 12

    request: RequestKey  # only the last command of a request has its id
    name: str  # the job
    runs: tuple[str, ...]
    stuck: tuple[str, ...] = ()  # those of `runs` that the leader found unfinished, to cancel
    part: str = ""
    note: str = ""
    is_step: Annotated[bool, Since(13)] = False  # of a period's dismissal, which gets the record


class CountedTimes(Record, frozen=True):
    """Consecutive times of an entry of undone work that has only a lower bound for its count."""

    times: tuple[int, ...]
    before_ms: int  # the neighbouring times; 0 if the entry has none
    after_ms: int


class RepairRuns(Command, frozen=True, tag=250):
    """Restarts, retries or creates listed runs of one job; see by_request/finishing.py."""

    schema: ClassVar[int] = 12

    request: RequestKey  # only the last command of a request has its id
    name: str  # the job
    runs: tuple[str, ...] = ()  # to retry, or to create again
    stuck: tuple[tuple[str, int], ...] = ()  # to restart, each with its count of manual retries
    # The times of a gap that the job inherits from the job `upstream`, which has done them.
    upstream: str = ""
    after_times: tuple[int, ...] = ()
    counted: tuple[CountedTimes, ...] = ()  # times that are about to get runs
    relisted: tuple[str, ...] = ()  # like `runs`, but each lists its parts again
