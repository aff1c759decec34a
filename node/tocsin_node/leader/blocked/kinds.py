"""Defines the causes that can block a job (each is a `Stall`), and how each is reported."""

from dataclasses import dataclass, field

from tocsin.diagnostics import Advice
from tocsin_node.core.model import PauseCause, ScopeKind, ScopeLimits
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.resources import limits
from tocsin_node.leader.dispatch.ready import Key as Route
from tocsin_node.planning import pause_causes
from tocsin_node.planning.causes import RepairPeriod

EXAMPLES = 5  # most runs or jobs that are named as examples for one cause
RUNS_MAX = 1_000  # most waiting or active runs of one job that are examined


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of cause that can block a job, with the texts that describe it.

    `summary` and `fix` may contain the placeholder `{subject}`, and `fix` may also contain `{job}`.

    Attributes:
        summary: The message for the monitor role, which may not learn the names of jobs or
            handlers.
        about_job: Whether the subject is a job. Only callers who may view that job may see its
            name.
    """

    name: str
    summary: str
    fix: Advice
    about_job: bool = False

    def advice(self, subject: str, job: str = "JOB") -> Advice:
        names = {"subject": subject, "job": job}
        return Advice(self.fix.check.format(**names), self.fix.command.format(**names))

    @property
    def advises_each_job(self) -> bool:
        return "{job}" in str(self.fix)


QUEUE_PAUSED = Kind(
    "queue_paused", "queue {subject} is paused", Advice(command="tocsin queue resume {subject}")
)
NAMESPACE_PAUSED = Kind(
    "namespace_paused",
    "namespace {subject} is paused",
    Advice(command="tocsin namespace resume {subject}"),
)
HELD = Kind(
    "held",
    "some runs wait for the end of a pause",
    Advice("once the reason for the pause is gone, run", "tocsin job resume {job}"),
    about_job=True,
)
AUTO_PAUSED = Kind(
    "auto_paused",
    "a job was paused automatically after failures",
    Advice("correct the job, then run", "tocsin job resume {job}"),
    about_job=True,
)
HELD_UP = Kind(
    "held_up",
    "a run has held up its job's later work for too long",
    Advice(command="tocsin job get {job}"),
    about_job=True,
)
KEY_HELD = Kind(
    "key_held",
    "a failed run holds up the later runs of its concurrency key",
    Advice(command="tocsin job repair {subject}"),
    about_job=True,
)
# Any cause that has no kind of its own.
BLOCKED = Kind(
    "blocked",
    "a job's due work is not getting done",
    Advice(command="tocsin job get {job}"),
    about_job=True,
)
NOT_GRANTED = Kind(
    "not_granted",
    "queue {subject} is not granted to the namespace of some jobs",
    Advice("change the job's queue, or ask an admin to grant queue {subject} to its namespace"),
)
WITHHELD = Kind(
    "withheld",
    "namespace {subject} has waiting runs from before its offboarding",
    Advice(offboarding.WITHHELD_FIX),
)
NO_WORKER = Kind(
    "no_worker",
    "no worker on queue {subject} offers the handler of some runs",
    Advice("start a worker that offers the handler on queue {subject}, or correct the job"),
)
IF_NORMAL = "(if that is normal, set or raise finish_within)"
LISTING_FIX = Advice("deploy the code that gives the handler parts=FUNCTION")
STUCK_FIX = Advice("restart the workers that tocsin worker list shows as stuck")
STRANDED = Kind(
    "stranded",
    "runs on queue {subject} were stranded by an edit",
    Advice(command="tocsin job reconcile {job}"),
)
UPSTREAM_FAILED = Kind(
    "upstream_failed",
    "an upstream job failed",
    Advice(command="tocsin job get {job}"),
    about_job=True,
)
UPSTREAM_DELETED = Kind(
    "upstream_deleted",
    "an upstream job was deleted",
    Advice("create {subject} again, or remove the dependency on it"),
    about_job=True,
)
NEEDS_UNMET = Kind(
    "needs_unmet",
    "some runs wait for an upstream job that needs attention",
    Advice(command="tocsin job get {job}"),
    about_job=True,
)
# These four send no `blocked` event. service/problems/ finds them.
NO_SENDER = Kind(
    "no_sender",
    "no worker on queue {subject} sends the notifications of some subscriptions",
    NO_WORKER.fix,
)
PLANNING = Kind(
    "planning",
    "a job cannot be planned",
    Advice("correct its schedule, time zone or calendars"),
    about_job=True,
)
DELIVERY_FAILING = Kind(
    "delivery_failing",
    "a subscription's deliveries fail",
    Advice("correct its destination, then run", "tocsin notification test {job}"),
    about_job=True,
)
DELIVERY_LIMITED = Kind(
    "delivery_limited",
    "a subscription's deliveries wait for a limit",
    Advice("raise that limit, or move the subscription to a queue and namespace without one"),
    about_job=True,
)


@dataclass(frozen=True, slots=True)
class Stall:
    """One cause that holds up one job. Jobs with the same kind and message are reported together.

    Attributes:
        subject: The queue, namespace or job that needs attention.
    """

    kind: Kind
    subject: str
    message: str
    run_count: int = 0
    runs: tuple[str, ...] = ()
    since_ms: int | None = None
    fix: Advice = field(default_factory=Advice)  # if empty, the kind's `fix` applies
    blocked_by: str = ""  # the run that is the cause, if any
    # The queue, handler and required worker features of the blocked runs, if the cause concerns a
    # queue.
    route: Route | None = None
    repair: RepairPeriod | None = None  # set if `fix` is a repair of the subject
    fixes_subject: bool = False  # `fix` acts on the subject, and so helps every job that it blocks
    cause: str = ""  # if it explains an expired clock, its problem's key; see findings.py

    @property
    def repair_to_ms(self) -> int:
        """Repairs of one cause begin together, so the one that ends last includes the others."""
        return self.repair.to_ms if self.repair else 0

    @property
    def is_early(self) -> bool:
        """Whether a worker is missing, but no run waits for it yet."""
        return self.kind is NO_WORKER and not self.run_count

    def fix_for(self, job: str) -> Advice:
        return self.fix or self.kind.advice(self.subject, job)


def own_cause(job: str) -> str:
    """The key of the problem that a job's own runs do not finish."""
    return f"{HELD_UP.name} {job}"


def stop_cause(job: str) -> str:
    """The same for a job that has stopped, if `own_cause` stands for one of its slow runs."""
    return f"stopped {job}"


def of_gate(gate: ScopeLimits, *, is_admin: bool = True) -> Stall:
    """The stall of a paused queue or namespace. Only an admin can end an admin's pause."""
    ask = "" if is_admin else "ask an admin to run"
    message = limits.shut_words(gate)
    if gate.kind is not ScopeKind.QUEUE:
        resume = NAMESPACE_PAUSED.advice(gate.name).command
        fixes = [
            Advice(command=f"{resume} --team") if each.by_team else Advice(ask, resume)
            for each in gate.pauses
        ]
        fix = _all_of(fixes)
        return Stall(NAMESPACE_PAUSED, gate.name, message, fix=fix, fixes_subject=True)
    is_restored = pause_causes.with_cause(gate).cause is PauseCause.RESTORE
    resume = "tocsin cluster resume" if is_restored else QUEUE_PAUSED.advice(gate.name).command
    return Stall(QUEUE_PAUSED, gate.name, message, fix=Advice(ask, resume), fixes_subject=True)


def _all_of(fixes: list[Advice]) -> Advice:
    text = "; ".join(map(str, fixes))
    return Advice(command=text) if all(each.is_command for each in fixes) else Advice(text)
