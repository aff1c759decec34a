"""A job's future and past occurrences: previews, the ledger, audits and explanations."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tocsin._needs import JobTimes
from tocsin.types._enums import (
    AuditFaultKind,
    OccurrenceOutcome,
    RunState,
)
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class Fire:
    """One nominal time in a `Preview`.

    Attributes:
        time: The instant.
        local_time: The time in the schedule's zone, such as `2027-03-14 03:00 EDT`.
        dst_note: How a clock change affects it, or empty.
        exclusion_note: Which calendars exclude it and with what effect, or empty.
        skipped: It is excluded and will not run.
        moved_to_time: The new due time, if a calendar moves it.
        needs: For a stored job, the upstream times that this time waits for.
    """

    time: datetime
    local_time: str
    dst_note: str
    exclusion_note: str = ""
    skipped: bool = False
    moved_to_time: datetime | None = None
    needs: Sequence[JobTimes] = ()


@dataclass(frozen=True, kw_only=True)
class Preview:
    """The result of `Client.preview`.

    Attributes:
        fires: The next nominal times, earliest first.
        descriptions: A description of each schedule in words.
        warnings: Behaviour of the schedules that may be unintended.
    """

    fires: Sequence[Fire]
    descriptions: Sequence[str]
    warnings: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class OccurrenceRange:
    """Consecutive nominal times of one job that have the same outcome.

    Attributes:
        from_time: The first nominal time.
        to_time: The last nominal time.
        count: The number of nominal times. Exact up to 1,000, and a lower bound above that.
        outcome: The outcome of each of them.
        run: The covering run, for COALESCED.
        reason: The policy that applied, for SKIPPED and MISSED.
        job_version: The etag of the job definition that scheduled these times.
        log_index: The log index of the entry that decided the last of them.
    """

    from_time: datetime
    to_time: datetime
    count: int
    outcome: OccurrenceOutcome
    run: str
    reason: str
    job_version: int
    log_index: int


@dataclass(frozen=True, kw_only=True)
class AuditFault:
    """A difference between a job's schedule and its ledger, which affects `count` nominal times."""

    kind: AuditFaultKind
    from_time: datetime
    to_time: datetime
    count: int
    message: str


@dataclass(frozen=True, kw_only=True)
class OccurrenceResult:
    """How one occurrence ended.

    Attributes:
        time: The nominal time.
        result: The final state of the run that decided it.
    """

    time: datetime
    result: RunState


@dataclass(frozen=True, kw_only=True)
class JobAudit:
    """The result of auditing one job.

    Attributes:
        name: The job's name.
        from_time: The start of the audited period, exclusive.
        through_time: The end of the audited period, inclusive.
        occurrence_count: The number of nominal times that the schedule has in this period.
        fault_count: The number of differences found.
        faults: The differences, oldest first. A long list is truncated.
        not_cross_checked: Cron expressions that were not fully compared with croniter, and why.
        succeeded_count: Nominal times that succeeded, including those whose runs were evicted. A
            coalesced time counts as its covering run does.
        failed_count: Nominal times that failed.
        cancelled_count: Nominal times that were cancelled.
        unknown_result_count: Nominal times that ran, but whose result is no longer known.
        unsuccessful: The first times that failed or were cancelled, oldest first.
        gap_count: Times that never ran because the job was deleted then. They are in no other
            count. It is a lower bound for a long gap.
        gap_notes: Describes those times, with the commands that run them.
    """

    name: str
    from_time: datetime
    through_time: datetime
    occurrence_count: int
    fault_count: int
    faults: Sequence[AuditFault]
    not_cross_checked: Sequence[str] = ()
    succeeded_count: int = 0
    failed_count: int = 0
    cancelled_count: int = 0
    unknown_result_count: int = 0
    unsuccessful: Sequence[OccurrenceResult] = ()
    gap_count: int = 0
    gap_notes: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True)
class ExplanationStep:
    """One step of an `Explanation`. `log_index` is 0 if the step is not a log entry."""

    kind: str
    text: str
    log_index: int
    time: datetime | None
    fencing_token: int


@dataclass(frozen=True, kw_only=True)
class Explanation:
    """Why a job did or did not run at one instant.

    Attributes:
        time: The instant.
        is_nominal: It is a nominal time of the job version that applied then.
        outcome: The outcome in the ledger. UNKNOWN if there is none.
        run: The run that executes or covers it, or empty.
        result: The state of the occurrence's latest run, also after that run was evicted. None if
            it has not run, or its result is no longer known.
        run_evicted: The record of `run` is no longer kept.
        steps: The events that led to the outcome, in log order.
    """

    time: datetime
    is_nominal: bool
    outcome: OccurrenceOutcome
    run: str
    steps: Sequence[ExplanationStep]
    result: RunState | None = None
    run_evicted: bool = False


publish(__name__)
