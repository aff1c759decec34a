"""What is wrong with jobs, and what one node reports about its own health."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta


@dataclass(frozen=True, kw_only=True)
class Caveat:
    """One reason why a job will not run, or one setting that has no effect.

    Attributes:
        kind: `paused`, `no_time`, `queue_paused`, `namespace_paused`, `upstream` or `no_effect`.
        message: The explanation, with any command that helps.
        stops: The job will not run as it otherwise would.
        expected: The definition asks for this, as with a job that is created paused.
    """

    kind: str
    message: str
    stops: bool = False
    expected: bool = False


@dataclass(frozen=True, kw_only=True)
class Outlook:
    """What a job does after an edit, unless something else changes. It does not consider workers.

    Attributes:
        next_run_time: When its next run is due, including jitter, unless a caveat stops it.
        caveats: Why it will not run, and which settings have no effect.
    """

    next_run_time: datetime | None = None
    caveats: tuple[Caveat, ...] = ()

    @property
    def will_run(self) -> bool:
        """Whether no caveat stops the job."""
        return not any(each.stops for each in self.caveats)


@dataclass(frozen=True)
class Advice:
    """What to do about a problem: a thing to check, a command, or both. `str` joins them.

    Attributes:
        check: What to check or do. If there is a command, this comes first and ends in words that
            introduce it.
        command: A whole command, which repeats no success and changes no idempotency key.
        prevention: A change of the job that limits the harm if this happens again. The command does
            not need it, so `str` leaves it out.
    """

    check: str = ""
    command: str = ""
    prevention: str = ""

    @property
    def is_command(self) -> bool:
        """Whether the command can be run without checking anything."""
        return bool(self.command) and not self.check

    def __bool__(self) -> bool:
        return bool(self.check or self.command)

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.check, self.command)))


@dataclass(frozen=True, kw_only=True)
class Problem:
    """One thing that is wrong with a job.

    Attributes:
        kind: `undone` (the job owes work), `blocked` (its work cannot proceed) or `overdue` (it has
            missed `finish_within` or `must_succeed_within`).
        cause: Such as `failed`, `no_worker` or `finish_within`. Later releases may add causes.
        subject: The queue, namespace or job to act on.
        message: A description of the problem.
        advice: What to do.
        urgent: It pages, and fails `tocsin doctor --team`. False for quiet rows of undone work, for
            a pause or a missing worker that no run waits for, and during a silent pause.
        undone_count: For `undone`, the number of items.
        run_count: For `blocked`, the waiting runs that it affects. It counts among the first 1,000
            for an edited job, and among the first 100 for `needs_unmet`.
        runs: The names of up to 5 of them. For `finish_within`, the oldest run that is overdue.
        since_time: When the first of them was due, or else when the problem began.
        blocked_by: The run that is the root cause, if it is still kept.
        repair_from_time, repair_to_time: The period to repair, if a repair of `subject` removes the
            cause.
        repairs_failure: The first time to repair failed, and was not just cancelled, skipped or
            missed.
    """

    kind: str
    cause: str
    subject: str
    message: str
    advice: Advice = Advice()
    urgent: bool = False
    undone_count: int = 0
    run_count: int = 0
    runs: tuple[str, ...] = ()
    since_time: datetime | None = None
    blocked_by: str = ""
    repair_from_time: datetime | None = None
    repair_to_time: datetime | None = None
    repairs_failure: bool = False


@dataclass(frozen=True, kw_only=True)
class ProblemGroup:
    """Jobs that have the same problem.

    Attributes:
        problem: The problem, with the runs of all the jobs. It is urgent if it is for any of them.
        job_count: 0 for a pause that affects no job.
        jobs: The names of up to 5 of them. Empty if the caller may not view them.
        effects: For undone work, the jobs that it blocks. An effect has no advice if the repair of
            that work ends it.
    """

    problem: Problem
    job_count: int
    jobs: tuple[str, ...]
    effects: tuple[ProblemGroup, ...] = ()


@dataclass(frozen=True, kw_only=True)
class SetupWarning:
    """Jobs whose setup has the same risk.

    Attributes:
        kind: `unwatched` (no subscription watches their undone work), `blocked_unwatched`
            (subscriptions that leave out `blocked`), `short_lease`, `ignored_shebang`,
            `unusable_shebang`, `bash_syntax`, `only_comments`, `own_location`, `early_reader`,
            `all_excluded` (by calendars), `outdated_defaults`, `single_host` or `past_retention`.
            Later releases may add kinds.
        subject: The host for `single_host`, and otherwise the namespace.
        message: A description of the risk.
        advice: What to do.
        job_count: The number of jobs.
        jobs: The names of up to 5 of them. Empty if the caller may not view them.
    """

    kind: str
    subject: str
    message: str
    advice: Advice
    job_count: int
    jobs: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class DiskProbe:
    """A test of a node's data directory.

    Attributes:
        free_bytes: The space available to the node.
        min_free_bytes: The free space below which user writes stop.
        sync_latency: The median of a few small synced writes.
        error: Why the test failed. Empty if it succeeded.
        max_run_logs_bytes: Its `run_logs.size`, or less if the disk has no room for that.
    """

    free_bytes: int = 0
    min_free_bytes: int = 0
    sync_latency: timedelta = timedelta()
    error: str = ""
    max_run_logs_bytes: int = 0


@dataclass(frozen=True, kw_only=True)
class StateDigest:
    """A hash of one node's replicated state.

    Attributes:
        index: The log index after which the state is hashed.
        format: The encoding of the state. Digests of different formats cannot be compared.
        digest: In hexadecimal; empty until the node has applied that entry and computed the hash.
    """

    index: int
    format: int
    digest: str


@dataclass(frozen=True, kw_only=True)
class ExpiringToken:
    """A token that is in use and near its expiry.

    Attributes:
        id: The token's ID.
        principal: The name of its principal.
        expire_time: When it stops working.
        use_time: Its last recorded use, which can be an hour before the last one. None if unknown.
    """

    id: str
    principal: str
    expire_time: datetime
    use_time: datetime | None


@dataclass(frozen=True, kw_only=True)
class ArchiveStatus:
    """The state of one node's archive of runs and definitions.

    Attributes:
        enabled: Its `archive.enabled`.
        size_bytes: The space that its records take.
        max_size_bytes: Its `archive.size`, or less if the disk has no room for that.
        reach: How far back it has the runs of every namespace.
        lag: How long the oldest unwritten log entry has waited.
        gap_count: The periods from which it may lack records.
    """

    enabled: bool = False
    size_bytes: int = 0
    max_size_bytes: int = 0
    reach: timedelta = timedelta()
    lag: timedelta = timedelta()
    gap_count: int = 0


@dataclass(frozen=True, kw_only=True)
class NodeDiagnostics:
    """The result of `Client.node_diagnostics`.

    Attributes:
        node_id: The responding node.
        ca_bundle: The CA certificates that it has loaded, in PEM.
        certificate: The node certificate that it has loaded, in PEM.
        schema: The log format in use.
        supported_schema: The newest log format that it knows.
        max_clock_skew: Its `raft.max_clock_skew`.
        alarm_kinds: The kind of each active alarm, by its text.
        disk: None unless a probe was requested.
        link_faults: Why a member is not connected, by node ID. Empty unless a probe was requested.
        state_digest: The node's part of the latest comparison of states, if there was one.
        web_faults: Why it cannot connect to a member's web port, by node ID. Needs a probe.
        root_admins_digest: A digest of its `auth.admins`. Empty without authentication.
        expiring_tokens: The 100 that expire first. Needs a probe.
        expiring_token_count: How many there are in all. Needs a probe.
        records_backups: Whether backups are recorded, which needs log format 8.
        backup_age: The time since the newest recorded backup. None if there is none.
        held_schema: Its `TOCSIN_HOLD_SCHEMA`, or 0 if that is not set.
        archive: None until the cluster uses a log format that allows an archive.
    """

    node_id: str
    ca_bundle: str
    certificate: str
    schema: int
    supported_schema: int
    max_clock_skew: timedelta
    alarm_kinds: Mapping[str, str]
    disk: DiskProbe | None
    link_faults: Mapping[str, str]
    state_digest: StateDigest | None = None
    web_faults: Mapping[str, str] = field(default_factory=dict)
    root_admins_digest: str = ""
    expiring_tokens: tuple[ExpiringToken, ...] = ()
    expiring_token_count: int = 0
    records_backups: bool = False
    backup_age: timedelta | None = None
    held_schema: int = 0
    archive: ArchiveStatus | None = None
