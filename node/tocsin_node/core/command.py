"""The commands that a log entry can hold, and their encoding.

A command is a decision of the leader. It carries every value that depends on the host, such as the
time, and names what it was based on (a version, mark or token), so that a rule can reject it if
that has changed. Tags and field order are the stored format: append fields, and never reuse a tag.
A replica that meets an unknown tag must stop.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, ClassVar

import msgspec

from tocsin_node.core.access import Actor, Binding, NamespacePolicy, Principal, SignInSession, Token
from tocsin_node.core.compat import Since, required_schema, trimmed
from tocsin_node.core.copies import Row
from tocsin_node.core.model import (
    RELEASED_EVENTS,
    SECOND_MS,
    AttemptOutcome,
    ByteLimits,
    CalendarSpec,
    JobSpec,
    Limits,
    Outcome,
    Record,
    Schedule,
    ScopeKind,
    ZoneRules,
)
from tocsin_node.core.movement import ExclusiveKind, MoveState, Step
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.sharding import ShardState

SCHEMA = 7  # the newest command schema that this release supports
NOTIFY_SCHEMA = 3  # the schema that introduced subscriptions


class UnknownCommand(msgspec.ValidationError):
    """The log holds a command of a newer release, which this replica cannot apply."""


class Behind(Record, frozen=True):
    """Consecutive nominal times before an occurrence. Both ends are inclusive."""

    from_ms: int
    to_ms: int
    count: int
    excluded: bool = False  # by a calendar; else they follow the decision's `behind_outcome`


class Decision(Record, frozen=True):
    """The leader's decision about a job's oldest undecided times, up to one occurrence.

    `behind_*` describe the times before the occurrence: COALESCED into its run, MISSED under the
    misfire policy, or SKIPPED during a pause. A decision may have only those. If a calendar
    excludes some of them, `stretches` lists them in order and replaces `behind_from_ms`,
    `behind_to_ms` and `behind_count`.
    """

    occurrence_ms: int | None
    due_time_ms: int = 0
    late: bool = False  # the occurrence itself is a misfire
    behind_from_ms: int = 0
    behind_to_ms: int = 0
    behind_count: int = 0  # 0: none
    behind_outcome: Outcome = Outcome.COALESCED
    behind_reason: str = ""  # for SKIPPED, if it is not a pause
    stretches: tuple[Behind, ...] = ()

    @property
    def first_ms(self) -> int | None:
        """The oldest nominal time that it decides; None: it decides none."""
        if self.stretches:
            return self.stretches[0].from_ms
        return self.behind_from_ms if self.behind_count else self.occurrence_ms


class Plan(Record, frozen=True):
    """The mark that a decision moves to, and the first nominal time after it."""

    mark_time_ms: int
    next_time_ms: int | None
    due_time_ms: int | None


class RequestKey(Record, frozen=True):
    """Identifies a request. One with the same id and digest is a repeat."""

    id: str
    digest: bytes
    sent_time_ms: int = 0  # when the caller first sent it; 0: unknown
    scope: Annotated[str, Since(5)] = ""  # the id is unique within a namespace, or `@principal`
    actor: Annotated[Actor | None, Since(5)] = None  # see rules/access_log.py; None without auth


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all commands.

    `schema` is the command schema that introduced the command or its current meaning. It is
    proposed only once every member supports that schema.
    """

    schema: ClassVar[int] = 1


class BeginTerm(Command, frozen=True, tag=1):
    """First command of a leader: its term, its limits, and where its clock came from."""

    term: int
    node_id: str
    limits: Limits
    clock_source: str  # of its cluster time: "continued", "majority", "trusted" or "none"
    tzdata: str = ""  # release of its time zone database


class CreateJob(Command, frozen=True, tag=2):
    """Creates a job. `decisions` cover `at` times that are already past."""

    request: RequestKey
    name: str
    spec: JobSpec
    decisions: tuple[Decision, ...]
    plan: Plan

    @property
    def schema(self) -> int:  # type: ignore[override]
        return _schema_of(self.spec)


class UpdateJob(Command, frozen=True, tag=3):
    """Edits a job. `decisions` cover the times that came due under the old version."""

    request: RequestKey
    name: str
    uid: int
    version: int
    mark_time_ms: int
    spec: JobSpec
    decisions: tuple[Decision, ...]
    plan: Plan

    @property
    def schema(self) -> int:  # type: ignore[override]
        return _schema_of(self.spec)


class DeleteJob(Command, frozen=True, tag=4):
    request: RequestKey
    name: str
    version: int  # 0: any
    cancel_active: bool


class PauseJob(Command, frozen=True, tag=5):
    """Pauses a job. `decisions` cover the times that came due before the pause."""

    request: RequestKey
    name: str
    uid: int
    version: int
    mark_time_ms: int
    note: str
    decisions: tuple[Decision, ...]
    plan: Plan
    hold: Annotated[bool, Since(6)] = False
    until_ms: Annotated[int, Since(6)] = 0


class ResumeJob(Command, frozen=True, tag=6):
    """Resumes a job. `decisions` cover the times that came due during the pause."""

    request: RequestKey
    name: str
    uid: int
    version: int
    mark_time_ms: int
    decisions: tuple[Decision, ...]
    plan: Plan
    until_ms: Annotated[int, Since(6)] = 0  # if not 0, only a pause that ends at this time


class TriggerJob(Command, frozen=True, tag=7):
    request: RequestKey
    name: str
    payload: bytes | None
    trace: Annotated[tuple[str, str] | None, Since(5)] = None  # traceparent and tracestate
    # The run is due after the delay, counted from the entry's time, and not before `at_time_ms`.
    delay_ms: Annotated[int, Since(6)] = 0
    at_time_ms: Annotated[int, Since(6)] = 0
    params: Annotated[bytes, Since(6)] = b""  # see `Origin.params`
    version: Annotated[int, Since(6)] = 0  # of the job that its input was checked against; 0: none
    default_args: Annotated[tuple[str, ...], Since(7)] = ()  # see `Origin.default_args`


class RescheduleRun(Command, frozen=True, tag=210):
    """Changes the due time of a triggered run that has not started. Times are as in a trigger."""

    schema: ClassVar[int] = 7

    request: RequestKey
    name: str
    delay_ms: int
    at_time_ms: int


class Fire(Command, frozen=True, tag=8):
    """Decides the nominal times of a job from its mark up to the plan's."""

    name: str
    uid: int
    version: int
    mark_time_ms: int
    decisions: tuple[Decision, ...]
    plan: Plan


class CancelRuns(Command, frozen=True, tag=9):
    request: RequestKey
    names: tuple[str, ...]
    reason: str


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


class Release(Command, frozen=True, tag=12):
    """Ends a lease whose attempt never began, without using an attempt."""

    run: str
    token: int
    reason: str
    withdrawn: Annotated[bool, Since(6)] = False  # its slot went to another shard; it never counts


class Expire(Command, frozen=True, tag=13):
    """Ends a lease that the leader judged overdue."""

    run: str
    token: int


class Lapse(Command, frozen=True, tag=14):
    """Cancels a run that missed its start deadline."""

    run: str


class AdvanceFence(Command, frozen=True, tag=20):
    """Presents a live lease's token for a resource. Older tokens are then rejected."""

    run: str
    token: int
    resource: str
    ttl_ms: int


class RetryRuns(Command, frozen=True, tag=15):
    """Retries failed or cancelled runs, with all their attempts available again."""

    request: RequestKey
    names: tuple[str, ...]
    current_definition: Annotated[bool, Since(5)] = False
    ignore_needs: Annotated[bool, Since(6)] = False  # also releases runs that wait for them


class NeededTimes(Record, frozen=True):
    """The nominal times of an upstream job in (after_ms, until_ms]."""

    job: str
    after_ms: int
    until_ms: int


class ReleaseRuns(Command, frozen=True, tag=100):
    """Lets runs start whose needs were met at a log index, by these upstream times."""

    schema: ClassVar[int] = 6

    runs: tuple[str, ...]
    seen_index: int
    times: tuple[NeededTimes, ...]


class FailUnmet(Command, frozen=True, tag=101):
    """Fails a run whose needs were not met at a log index, and that may wait no longer."""

    schema: ClassVar[int] = 6

    run: str
    seen_index: int
    cause: str


class MoveRuns(Command, frozen=True, tag=19):
    """Restarts waiting runs with their job's definition, if its queue or handler has changed."""

    request: RequestKey
    names: tuple[str, ...]

    schema: ClassVar[int] = 6


class SetGate(Command, frozen=True, tag=16):
    """Sets the limits of a queue or namespace, without pausing or resuming it."""

    request: RequestKey
    kind: ScopeKind
    name: str
    version: int  # 0: any
    max_held: int
    rate_runs: int
    burst: int
    rate_interval_ms: int = SECOND_MS


class PauseGate(Command, frozen=True, tag=17):
    """Stops or resumes the grants of a queue or a namespace."""

    request: RequestKey
    kind: ScopeKind
    name: str
    paused: bool
    note: str
    # When the pause ends. In a resume, if not 0: only a pause that ends at this time.
    until_ms: Annotated[int, Since(6)] = 0


class DeleteGate(Command, frozen=True, tag=18):
    request: RequestKey
    kind: ScopeKind
    name: str
    version: int  # 0: any


class SweepRuns(Command, frozen=True, tag=25):
    """Cancels or retries one slice of the runs that a filter matches.

    Runs created after the first slice are left alone. Progress is stored with the request id, so a
    new leader can continue, and a repeat changes nothing twice.
    """

    request: RequestKey
    retry: bool  # else cancel
    names: tuple[str, ...]
    reason: str
    last: bool
    current_definition: Annotated[bool, Since(5)] = False
    ignore_needs: Annotated[bool, Since(6)] = False


class CancelDeleted(Command, frozen=True, tag=26):
    """Cancels a slice of a deleted job's remaining runs."""

    job: str
    uid: int
    names: tuple[str, ...]


class SettleJob(Command, frozen=True, tag=27):
    """Decides some past nominal times, even if jitter still delays them.

    It precedes an edit that has too many such times to decide in one entry.
    """

    name: str
    uid: int
    version: int
    mark_time_ms: int
    decisions: tuple[Decision, ...]
    plan: Plan


class LeaseUsed(Command, frozen=True, tag=22):
    """Records how long a lease has had no heartbeat; 0 means that it was renewed."""

    run: str
    token: int
    used_ms: int


class ClockBase(Command, frozen=True, tag=38):
    """Records the source of the leader's cluster time. The entry's stamp is the new base."""

    source: str
    node_id: str = ""  # whose wall clock is trusted
    forward_ms: int = 0  # how far cluster time jumped forward


class UseSchema(Command, frozen=True, tag=24):
    """Enables the commands up to a schema, once every member supports it."""

    level: int


class SetByteLimits(Command, frozen=True, tag=80):
    """Sets the totals for outputs, payloads and checkpoints."""

    schema: ClassVar[int] = 5

    limits: ByteLimits


class BeginIncarnation(Command, frozen=True, tag=40):
    """Gives the cluster a new incarnation id, by which data from an earlier one is recognized.

    With `restored`, the log continues from a backup, and every lease ends: its worker may have
    finished the run since.
    """

    before: str  # the previous id; empty for a new cluster
    incarnation: str
    restored: bool


class RaiseAlert(Command, frozen=True, tag=23):
    """Raises the alert of a job that has not succeeded in time."""

    name: str
    uid: int


class RaiseOverdue(Command, frozen=True, tag=95):
    """Raises the event of a finish deadline that has passed."""

    schema: ClassVar[int] = 6

    name: str  # of its `FinishDeadline`


class ReportAlarms(Command, frozen=True, tag=90):
    """Records how many alarms of one kind the leader has now."""

    schema: ClassVar[int] = 6

    kind: str
    count: int
    text: str


class SaveCheckpoint(Command, frozen=True, tag=21):
    """Stores an attempt's checkpoint, for the next attempt to resume from."""

    run: str
    token: int
    data: bytes


class ApplyJobs(Command, frozen=True, tag=42):
    """Creates and edits many jobs independently, under one request.

    The items' own request keys are empty. A string stands for a job that needs no command: `=` if
    it is unchanged, or the reason why it was rejected. A repeat can then get the same answer.
    """

    request: RequestKey
    items: tuple[CreateJob | UpdateJob | str, ...]

    @property
    def schema(self) -> int:  # type: ignore[override]
        return max((each.schema for each in self.items if not isinstance(each, str)), default=1)


class CreateJobs(Command, frozen=True, tag=52):
    """A compact `ApplyJobs` that only creates jobs, stored by column.

    All are planned from one instant, and none decides a past time. A column of equal values may
    hold just one.
    """

    schema: ClassVar[int] = 4

    request: RequestKey
    mark_time_ms: int
    definitions: list[bytes]  # from `encode_definition`, without payloads
    next_times_ms: list[int | None]  # the first nominal time of each definition
    names: list[str]
    numbers: list[int]  # which of the definitions each job has
    delays_ms: list[int]  # how long after its nominal time each job is due
    payloads: list[bytes]


class SetCalendar(Command, frozen=True, tag=30):
    """Creates or changes an exclusion calendar. A bulk operation then replans its jobs."""

    request: RequestKey
    name: str
    version: int  # the one that it replaces; 0: there is none
    spec: CalendarSpec


class DeleteCalendar(Command, frozen=True, tag=31):
    request: RequestKey
    name: str
    version: int  # 0: any


class ReplanJob(Command, frozen=True, tag=32):
    """A step of a bulk operation: decides a job up to the planning time, and replans it.

    `decisions` follow the old plan. If they do not fit in one entry, `settled` is False: only the
    job's mark moves, and further steps follow.
    """

    change: int  # id of the bulk operation
    name: str
    uid: int
    version: int
    mark_time_ms: int
    decisions: tuple[Decision, ...]
    plan: Plan
    settled: bool
    calendars: tuple[int, ...]  # the calendar versions of the new plan


class AdvanceWide(Command, frozen=True, tag=33):
    """Records that a bulk operation has finished all names up to a cursor."""

    change: int
    cursor: str


class EndWide(Command, frozen=True, tag=34):
    """Ends a bulk operation."""

    change: int


class SetZones(Command, frozen=True, tag=35):
    """Stores zone rules before a plan uses them. Rules that are already stored do not change."""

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
    total: int  # jobs in those zones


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
    """Begins to run occurrences that never ran, a limited number at a time.

    If `again` holds the request id, every occurrence runs, under a name that includes that id.
    """

    request: RequestKey
    name: str
    uid: int
    from_ms: int
    to_ms: int
    at_once: int  # limit on its unfinished runs
    total: int
    again: str = ""
    rerun: Annotated[tuple[RerunJob, ...], Since(6)] = ()  # this job and its downstream jobs


class RerunTimes(Command, frozen=True, tag=102):
    """Creates the next runs of a downstream job in a backfill."""

    schema: ClassVar[int] = 6

    change: int
    job: str
    created: int  # before this command
    count: int


class BackfillRuns(Command, frozen=True, tag=50):
    """Creates the runs of consecutive occurrences in one ledger range, and splits that range.

    The parts on both sides must end at nominal times, which only the leader can compute.
    """

    change: int
    uid: int
    times: tuple[int, ...]
    range_from_ms: int = 0
    range_to_ms: int = 0
    left_to_ms: int = 0
    left_count: int = 0  # 0: the range begins with the first of `times`
    right_from_ms: int = 0
    right_count: int = 0


class EndBackfill(Command, frozen=True, tag=51):
    """Ends a backfill. With `cancelled`, it also cancels its pending runs."""

    request: RequestKey  # empty if the leader proposed it
    change: int
    cancelled: bool


class CancelBackfills(Command, frozen=True, tag=53):
    """Ends a job's active backfill, if any, and cancels the waiting runs of all its backfills."""

    schema: ClassVar[int] = 7

    request: RequestKey
    name: str
    downstream: tuple[str, ...]  # the other jobs whose runs the caller may cancel


class EnableAuth(Command, frozen=True, tag=60):
    """From now on every node requires tokens, and queue grants apply."""

    schema: ClassVar[int] = 5


class ApplyAccess(Command, frozen=True, tag=61):
    """Replaces the listed principals and namespace policies, and adds the listed tokens."""

    schema: ClassVar[int] = 5

    request: RequestKey
    principals: tuple[Principal, ...] = ()
    namespaces: tuple[NamespacePolicy, ...] = ()
    tokens: tuple[Token, ...] = ()
    merge: bool = False  # add to existing roles and grants instead
    prune: bool = False  # remove or revoke everything that is not listed
    reinstate: Annotated[bool, Since(6)] = False  # listed tokens that a prune revoked become valid
    by_owner: Annotated[str, Since(6)] = ""  # the namespace, unless an admin sent it
    bindings: Annotated[tuple[Binding, ...], Since(6)] = ()  # one without roles is removed
    prune_bindings: Annotated[bool, Since(6)] = False  # remove those that are not listed


class RevokeToken(Command, frozen=True, tag=62):
    schema: ClassVar[int] = 5

    request: RequestKey
    name: str  # the token's id
    by_owner: Annotated[str, Since(6)] = ""  # the namespace, unless an admin sent it


class OpenSession(Command, frozen=True, tag=63):
    schema: ClassVar[int] = 5

    request: RequestKey
    token: Token

    @property
    def name(self) -> str:
        return self.token.id


class CloseSession(Command, frozen=True, tag=64):
    schema: ClassVar[int] = 5

    request: RequestKey
    name: str  # the id of the session's token


class SignIn(Command, frozen=True, tag=120):
    """Opens a session for an ID token that the leader has verified. It carries no part of it."""

    schema: ClassVar[int] = 6

    session: SignInSession
    duration_ms: int


class EndSessions(Command, frozen=True, tag=121):
    """Ends the sessions of single sign-on that match both fields. An empty field matches all."""

    schema: ClassVar[int] = 6

    request: RequestKey
    who: str  # a session's id, a principal or a display name
    issuer: str = ""

    @property
    def name(self) -> str:
        return " ".join(filter(None, (self.who, self.issuer and f"issuer {self.issuer}")))


class RecordAction(Command, frozen=True, tag=65):
    """Adds an administrative call that has no command of its own to the access log."""

    schema: ClassVar[int] = 5

    request: RequestKey
    name: str  # its target


class AdvanceParent(Command, frozen=True, tag=105):
    """Starts a parent if it waits, then creates or cancels the next of its children."""

    schema: ClassVar[int] = 6

    run: str


class EndChildren(Command, frozen=True, tag=106):
    """Cancels or fails children of one parent that have not changed since a log index.

    From schema 7, naming a started parent cancels the children that it has yet to create.
    """

    schema: ClassVar[int] = 6

    runs: tuple[str, ...]
    seen_index: int
    reason: str
    fail: bool = False  # only with `hand_over`
    hand_over: bool = False  # the next child on the host covers its times; not for a leased one


class JoinHost(Command, frozen=True, tag=107):
    """Adds a host to the roster of some queues, or notes that it is back."""

    schema: ClassVar[int] = 6

    name: str
    queues: tuple[str, ...]
    principal: str
    labels: tuple[tuple[str, str], ...]


class HostsAbsent(Command, frozen=True, tag=108):
    """Marks hosts as absent, or removes them, unless they have joined since a log index."""

    schema: ClassVar[int] = 6

    hosts: tuple[tuple[str, str], ...]  # queue and name
    seen_index: int
    remove: bool


class RemoveHost(Command, frozen=True, tag=109):
    schema: ClassVar[int] = 6

    request: RequestKey
    name: str
    queue: str  # empty: from all


class ShardCommand(Command, frozen=True):
    """Base of the commands that one shard may propose to another. Each is safe to repeat."""

    schema: ClassVar[int] = 6


class AddShard(ShardCommand, frozen=True, tag=130):
    """Records a new shard at home. Its id follows the highest one so far."""

    id: int
    port_offset: int


class SetShardState(ShardCommand, frozen=True, tag=131):
    id: int
    state: ShardState


class FoundShard(ShardCommand, frozen=True, tag=132):
    """Gives a new shard its id, before it serves any request."""

    id: int
    port_offset: int


class RecordOldWorkers(ShardCommand, frozen=True, tag=180):
    """Notes at home that workers which do not know shards serve these queues."""

    queues: tuple[str, ...]


class CopyRows(ShardCommand, frozen=True, tag=185):
    """Changes a shard's copy of home's shared state. The numbers are those of `Copied`."""

    revision: int  # that the copy must have
    version: int  # of the source
    newest: int
    rows: tuple[Row, ...]
    last: bool  # the copy now equals the source


class CopyChecked(ShardCommand, frozen=True, tag=186):
    """Records that a term's leader has taken the newest copy that it could reach."""

    term: int


class PlaceNamespace(ShardCommand, frozen=True, tag=135):
    """Chooses the first shard of a namespace, at home."""

    namespace: str
    shard: int  # unless the namespace has data at home, or a fence prefix ties it to a shard


class AdoptNamespace(ShardCommand, frozen=True, tag=136):
    """Makes a shard the owner of a namespace that home has placed there."""

    namespace: str
    epoch: int


class CloseQueue(ShardCommand, frozen=True, tag=137):
    """Stops further namespaces from using a queue, while home chooses its anchor."""

    queue: str


class OpenQueue(ShardCommand, frozen=True, tag=138):
    """Gives a closed queue its anchor. Without one, it undoes the `CloseQueue`."""

    queue: str
    closed_index: int
    namespace: str | None = None  # empty: nobody uses the queue


class BeginExclusive(ShardCommand, frozen=True, tag=155):
    """Keeps moves, tzdata updates, backups and removals from starting, until it ends or lapses."""

    kind: ExclusiveKind
    holder: str
    timeout_ms: int


class EndExclusive(ShardCommand, frozen=True, tag=156):
    kind: ExclusiveKind
    holder: str


class BeginMove(ShardCommand, frozen=True, tag=157):
    """Records a move at home. The index of its entry is the epoch of all its steps."""

    namespaces: tuple[str, ...]
    source: int
    target: int
    force: bool = False
    ties: tuple[tuple[str, str], ...] = ()
    job_count: int = 0


class ReportMove(ShardCommand, frozen=True, tag=158):
    """Records at home what the source has decided."""

    epoch: int
    state: MoveState
    message: str
    ended: bool


class BeginDeparture(ShardCommand, frozen=True, tag=159):
    """Hands a move to its source, whose leader drives it from then on."""

    epoch: int
    namespaces: tuple[str, ...]
    target: int
    force: bool = False


class AdvanceDeparture(ShardCommand, frozen=True, tag=160):
    """Takes the next step on the source. `tries` is the count that the driver saw."""

    epoch: int
    step: Step
    tries: int


class AbortDeparture(ShardCommand, frozen=True, tag=161):
    epoch: int
    message: str
    by_request: bool = False


class BeginArrival(ShardCommand, frozen=True, tag=162):
    """Announces a move to its target."""

    epoch: int
    namespaces: tuple[str, ...]
    source: int


class StagePiece(ShardCommand, frozen=True, tag=163):
    """Stores the next piece of the copy on the target. Piece 0 starts it again."""

    epoch: int
    number: int
    piece: bytes


class VerifyArrival(ShardCommand, frozen=True, tag=164):
    """Checks the complete copy and reserves room for it."""

    epoch: int
    digest: bytes


class ActivateArrival(ShardCommand, frozen=True, tag=165):
    """Installs the next part of the copy. It is sent only after the source has released."""

    epoch: int
    seal_time_ms: int
    quiet_time_ms: int


class DiscardArrival(ShardCommand, frozen=True, tag=166):
    """Deletes the copy. It is sent only after the source has aborted."""

    epoch: int
    source: int


AnyCommand = (
    BeginTerm
    | CreateJob
    | UpdateJob
    | DeleteJob
    | PauseJob
    | ResumeJob
    | TriggerJob
    | Fire
    | CancelRuns
    | Grant
    | Complete
    | Release
    | Expire
    | Lapse
    | AdvanceFence
    | RetryRuns
    | MoveRuns
    | RescheduleRun
    | AdvanceParent
    | EndChildren
    | JoinHost
    | HostsAbsent
    | RemoveHost
    | ReleaseRuns
    | FailUnmet
    | RerunTimes
    | SweepRuns
    | CancelDeleted
    | SettleJob
    | SetGate
    | PauseGate
    | DeleteGate
    | SaveCheckpoint
    | LeaseUsed
    | RaiseAlert
    | RaiseOverdue
    | ReportAlarms
    | UseSchema
    | SetByteLimits
    | BeginIncarnation
    | ApplyJobs
    | CreateJobs
    | SetCalendar
    | DeleteCalendar
    | ReplanJob
    | AdvanceWide
    | EndWide
    | SetZones
    | BeginTzdata
    | ReplanZones
    | ClockBase
    | BeginBackfill
    | BackfillRuns
    | EndBackfill
    | CancelBackfills
    | EnableAuth
    | ApplyAccess
    | RevokeToken
    | OpenSession
    | CloseSession
    | SignIn
    | EndSessions
    | RecordAction
    | AddShard
    | SetShardState
    | FoundShard
    | PlaceNamespace
    | AdoptNamespace
    | CloseQueue
    | OpenQueue
    | BeginExclusive
    | EndExclusive
    | BeginMove
    | ReportMove
    | BeginDeparture
    | AdvanceDeparture
    | AbortDeparture
    | BeginArrival
    | StagePiece
    | VerifyArrival
    | ActivateArrival
    | DiscardArrival
    | RecordOldWorkers
    | CopyRows
    | CopyChecked
)


def _schema_of(spec: JobSpec) -> int:
    """The schema that a definition needs. An older release would ignore its newer parts."""
    if spec.notify is None:
        return max(required_schema(spec), Command.schema)
    released = all(kind in RELEASED_EVENTS for kind in spec.notify.events)
    return max(required_schema(spec), NOTIFY_SCHEMA if released else 6)


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyCommand] = msgspec.msgpack.Decoder(AnyCommand)
_spec_decoder = msgspec.msgpack.Decoder(JobSpec)


def encode(command: Command) -> bytes:
    return _encoder.encode(trimmed(command))


def decode(data: bytes) -> AnyCommand:
    """Reads a command.

    Raises:
        UnknownCommand: a newer release wrote it; stop the node.
        msgspec.DecodeError: the bytes are damaged; stop the node.
    """
    try:
        command = _decoder.decode(data)
    except msgspec.ValidationError as error:
        raise UnknownCommand(
            f"the log contains a command unknown to this release ({error}): a newer release "
            "wrote it; upgrade this node"
        ) from error
    check_schema(command)
    return command


def encode_definition(spec: JobSpec) -> bytes:
    """Encodes a definition for `CreateJobs`. Equal ones give equal bytes, which caches rely on."""
    return _encoder.encode(trimmed(spec))


def decode_definition(data: bytes) -> JobSpec:
    """Reads what `encode_definition` wrote; raises msgspec.DecodeError."""
    return _spec_decoder.decode(data)


def schema_needed(command: Command) -> int:
    """The schema that the cluster must use before this command may be proposed."""
    if isinstance(command, CreateJobs):
        return max([command.schema, *map(_schema_of, map(decode_definition, command.definitions))])
    return max(command.schema, required_schema(command))


def check_schema(command: Command) -> None:
    """Raises UnknownCommand if the command enables a schema that this release lacks."""
    if isinstance(command, UseSchema) and command.level > SCHEMA:
        raise UnknownCommand(
            f"the cluster uses command schema {command.level}, but this release supports up to "
            f"{SCHEMA}; upgrade this node"
        )


def digest(*parts: object) -> bytes:
    """Hashes a request's body, to distinguish a repeat from another request with the same id."""
    return hashlib.blake2b(_encoder.encode(trimmed(parts)), digest_size=16).digest()
