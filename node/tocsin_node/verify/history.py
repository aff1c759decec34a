"""What a drill observes from outside the cluster: operations, executions, effects and faults.

Only the final ledgers, runs, jobs and replica states come from the cluster, and the checker
compares them with the rest. Instants are milliseconds of CLOCK_BOOTTIME, which is monotonic and
includes suspension. `History.utc_offset_ms` converts them to UTC.
"""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tocsin.types import OccurrenceRange, Run
from tocsin_node.core.model import Schedule


class Answer(enum.Enum):
    """How an operation ended, as its caller saw it."""

    OK = "ok"
    REFUSED = "refused"  # a definite rejection, so nothing changed
    UNKNOWN = "unknown"  # no answer, or one that leaves the outcome open


@dataclass(frozen=True)
class Operation:
    """One call of a client.

    Attributes:
        verb: create, apply, delete, pause, resume, get or trigger.
        job: `namespace/job`.
        value: what it wrote, or what `get` found; a trigger's request id.
        end_ms: when the answer came; None: none did.
        log_index: the index of the job's last change, from the response; 0 if it has none.
    """

    client: str
    verb: str
    job: str
    value: str | None
    start_ms: int
    end_ms: int | None
    answer: Answer
    reason: str = ""  # of a refusal
    log_index: int = 0


@dataclass(frozen=True)
class Execution:
    """One call of a handler. The handler records it in the target, which outlives the worker."""

    run: str
    job: str
    attempt: int
    token: int
    key: str
    worker: str
    start_ms: int
    end_ms: int | None  # None: the process was killed in the middle, or the handler was stopped


@dataclass(frozen=True)
class Write:
    """One write to the target, which rejects stale fencing tokens. Writes are listed in order.

    Attributes:
        resource: what the token guards: a job that does not overlap, else a run.
        accepted: whether the target let it through.
    """

    resource: str
    run: str
    token: int
    accepted: bool


@dataclass(frozen=True)
class Effect:
    """A side effect at the target, deduplicated by its idempotency key."""

    key: str
    run: str
    token: int


@dataclass(frozen=True)
class Report:
    """One report of an attempt's end that the misbehaving worker sent.

    Attributes:
        success: whether it reported a success.
        outcome: the leader's answer: APPLIED, ALREADY_APPLIED, FENCED or RUN_NOT_FOUND.
    """

    run: str
    token: int
    success: bool
    outcome: str


@dataclass(frozen=True)
class Fault:
    """An injected fault, from its start until it was undone."""

    kind: str
    target: str
    start_ms: int
    end_ms: int


class Misfire(enum.Enum):
    LATEST = "latest"
    ALL = "all"
    SKIP = "skip"


class Overlap(enum.Enum):
    QUEUE_ONE = "queue_one"
    QUEUE_ALL = "queue_all"
    SKIP = "skip"
    ALLOW = "allow"
    CANCEL_RUNNING = "cancel_running"


@dataclass(frozen=True)
class JobFacts:
    """A job as it was submitted, and its final ledger.

    Attributes:
        after_ms, until_ms: the nominal times in (after_ms, until_ms], in UTC, are checked. All of
            them must be decided by the end.
        limit: the maximum concurrent executions; 0 for no limit.
        exclusive: its runs do not overlap.
        expect: the exact nominal times (UTC milliseconds) that must have a run of their own, where
            a scenario knows them.
    """

    name: str
    schedules: Sequence[Schedule]
    after_ms: int
    until_ms: int
    ledger: Sequence[OccurrenceRange]
    overlap: Overlap = Overlap.QUEUE_ONE
    misfire: Misfire = Misfire.LATEST
    misfire_grace_ms: int = 60_000
    limit: int = 0
    group: str = ""  # jobs of one group share one limit
    expect: Sequence[int] | None = None
    refused_ok: bool = False  # the scenario expects runs to end FAILED or CANCELLED

    @property
    def exclusive(self) -> bool:
        return self.overlap is not Overlap.ALLOW


@dataclass(frozen=True)
class Bounds:
    """Time limits for runs, counted from the due time or from the end of an intervening fault.

    Attributes:
        done_ms: the limit for a run to finish, if nothing else delays it.
        early_ms: the tolerance for early starts, which covers the rounding of two clocks.
    """

    done_ms: int
    early_ms: int = 2


@dataclass(frozen=True)
class ReplicaState:
    """What one node has applied."""

    node_id: str
    index: int | None  # None: the read failed with `error`
    digest: str = ""  # of the state at that index; empty if only the index was read
    error: str = ""


@dataclass(frozen=True)
class Replicas:
    """The running nodes at the end of a test, after they had time to catch up."""

    required_index: int  # the leader's when the wait began
    leader: ReplicaState
    states: Sequence[ReplicaState]


@dataclass(frozen=True)
class History:
    """Everything that the checker looks at."""

    utc_offset_ms: int  # UTC = CLOCK_BOOTTIME + this
    bounds: Bounds
    operations: Sequence[Operation] = ()
    executions: Sequence[Execution] = ()
    writes: Sequence[Write] = ()
    effects: Sequence[Effect] = ()
    reports: Sequence[Report] = ()
    faults: Sequence[Fault] = ()
    jobs: Sequence[JobFacts] = ()
    runs: Sequence[Run] = ()  # as the cluster records them in the end
    stored: Mapping[str, int] = field(default_factory=dict)  # jobs at the end, by name: their uid
    # Samples of (CLOCK_BOOTTIME, UTC offset). The wall clock may be corrected during a drill, and
    # the cluster follows it.
    offsets: Sequence[tuple[int, int]] = ()
    replicas: Replicas | None = None  # None: not collected
    shard_replicas: Mapping[int, Replicas] = field(default_factory=dict)  # by shard, except shard 0

    def latest_utc_ms(self, at_ms: int) -> int:
        """An upper bound on cluster time at an instant, for checking that no run starts early.

        It uses the largest offset so far, because cluster time does not go back with the wall
        clock. That includes the next sample, whose offset may already have applied.
        """
        latest_ms = self.utc_offset_ms
        for read_ms, offset_ms in self.offsets:
            latest_ms = max(latest_ms, offset_ms)
            if read_ms >= at_ms:
                break
        return at_ms + latest_ms
