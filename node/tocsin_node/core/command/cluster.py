"""Commands about terms, schemas, limits and the roster of hosts."""

from typing import Annotated, ClassVar

from tocsin_node.core.command.base import Command, RequestKey
from tocsin_node.core.compat import Since
from tocsin_node.core.incidents import IncidentStep
from tocsin_node.core.model import (
    SECOND_MS,
    ByteLimits,
    Incident,
    Limits,
    PauseCause,
    ScopeKind,
)


class BeginTerm(Command, frozen=True, tag=1):
    """A new leader's first command. It records the term, the limits and the clock source."""

    term: int
    node_id: str
    limits: Limits
    # How the leader initialized cluster time: "continued" from the previous leader, from the wall
    # clocks of a "majority", from one node's clock that an operator declared "trusted", or "none"
    # if it could not, in which case nothing fires. It is "unconfirmed" after a jump of the clocks.
    clock_source: str
    tzdata: str = ""  # the release of the leader's time zone database
    # Since when the cluster has had no leader; 0 if that was brief, or is unknown.
    outage_from_ms: Annotated[int, Since(9)] = 0


class SetGate(Command, frozen=True, tag=16):
    """Sets the limits ("gate") of a queue or namespace, without pausing or resuming it."""

    request: RequestKey
    kind: ScopeKind
    name: str
    version: int  # the version that the stored limits must have; 0 skips the check
    max_held: int
    rate_runs: int
    burst: int
    rate_interval_ms: int = SECOND_MS


class PauseGate(Command, frozen=True, tag=17):
    """Pauses or resumes a queue or namespace. While it is paused, workers get none of its runs."""

    request: RequestKey
    kind: ScopeKind
    name: str
    paused: bool
    note: str
    # For a pause: when it ends. For a resume: if not 0, resume only if the pause ends at this time.
    until_ms: Annotated[int, Since(6)] = 0
    silent: Annotated[bool, Since(7)] = False
    cause: Annotated[PauseCause | None, Since(8)] = None
    by_team: Annotated[bool, Since(10)] = False  # the team's pause of a namespace, not the admin's


class DeleteGate(Command, frozen=True, tag=18):
    request: RequestKey
    kind: ScopeKind
    name: str
    version: int  # the version that the stored limits must have; 0 skips the check


class ClockBase(Command, frozen=True, tag=38):
    """Records how the leader has set cluster time. The new time is this log entry's timestamp."""

    source: str
    node_id: str = ""  # the node whose wall clock an operator declared correct, if any
    forward_ms: int = 0  # how far cluster time jumped forward
    # If set, provisional time ends with a step to this time; see rules/recovery/provisional.py.
    agreed_time_ms: Annotated[int, Since(11)] = 0


class UseSchema(Command, frozen=True, tag=24):
    """Raises the cluster's command schema to `level`, once every member supports that schema."""

    level: int


class SetByteLimits(Command, frozen=True, tag=80):
    """Sets the limits on the total size of outputs, payloads and checkpoints."""

    schema: ClassVar[int] = 5

    limits: ByteLimits


class BeginIncarnation(Command, frozen=True, tag=40):
    """Gives the cluster a new incarnation id, when it is founded or restored.

    The id lets data from before a restore be recognized. If `restored` is set, the state comes from
    a backup. Every lease is then ended, because its worker may have finished the run since the
    backup.
    """

    before: str  # the previous id; empty for a new cluster
    incarnation: str
    restored: bool


class ReportAlarms(Command, frozen=True, tag=90):
    """Records the current number of cluster alarms of one kind, to notify subscriptions."""

    schema: ClassVar[int] = 6

    kind: str
    count: int
    text: str


class ReportIncident(Command, frozen=True, tag=220):
    """Records for one subscription that an incident, which blocks jobs, began, changed or ended."""

    schema: ClassVar[int] = 7

    step: IncidentStep
    subscription: str
    uid: int  # the subscription's uid
    incident: Incident
    # A (namespace, `OpenIncident.keys`) pair for each affected namespace. Empty keys mean that the
    # incident no longer affects that namespace.
    parts: tuple[tuple[str, tuple[str, ...]], ...]


class ReportProblems(Command, frozen=True, tag=221):
    """Reports which jobs of a subscription have urgent problems, for its daily reminder."""

    schema: ClassVar[int] = 13

    subscription: str
    uid: int  # the subscription's uid
    jobs: tuple[str, ...] = ()  # the first few; empty if there is none
    job_count: int = 0
    text: str = ""


class SendWithheld(Command, frozen=True, tag=230):
    """Delivers a job's events that a pause had delayed, if that pause no longer applies."""

    schema: ClassVar[int] = 7

    job: str  # empty to deliver the delayed events about cluster alarms


class JoinHost(Command, frozen=True, tag=107):
    """Adds a host to the roster of some queues, or marks an absent host as present again."""

    schema: ClassVar[int] = 6

    name: str
    queues: tuple[str, ...]
    principal: str
    labels: tuple[tuple[str, str], ...]


class HostsAbsent(Command, frozen=True, tag=108):
    """Marks hosts as absent, or removes them. Skips hosts that changed after `seen_index`."""

    schema: ClassVar[int] = 6

    hosts: tuple[tuple[str, str], ...]  # queue and name
    seen_index: int
    remove: bool


class RemoveHost(Command, frozen=True, tag=109):
    schema: ClassVar[int] = 6

    request: RequestKey
    name: str
    queue: str  # empty: remove the host from all queues
