"""The commands and warnings that Tocsin prints about undone work and about settings.

Every message takes them from here. `tocsin_node.planning.advice` chooses among them by the state.
Names of jobs, runs and parts have no character that a shell interprets.
"""

from collections.abc import Sequence
from typing import Protocol

BLOCKED_HANDLER = (
    "a blocked handler is given up after about a minute by default, but can still act until its "
    "worker restarts"
)
STOPPED_ATTEMPT = (
    "a stopped attempt may already have had its effect; unless its handler checks the idempotency "
    "key, find out first, and dismiss the work if it was done"
)
CANCELLED_MANY = (
    "the work of a cancelled scheduled run stays undone until you repair its job, with --relist if "
    "its list of parts is wrong"
)
WAITS_FOR = "it waits for run"
THEN_WAITS = "it will then wait"  # begins the reason of a step whose work cannot run yet


class Plan(Protocol):
    """A `RepairPlan`, as a dataclass or a message."""

    @property
    def stop_count(self) -> int: ...
    @property
    def run_count(self) -> int: ...
    @property
    def part_count(self) -> int: ...
    @property
    def backoff_count(self) -> int: ...
    @property
    def followers(self) -> Sequence[str]: ...


def listing(scope: str) -> str:
    """The command that lists the undone work of `NAMESPACE/`."""
    return f"tocsin job list {scope} --undone"


def repair(scope: str, run: str = "", *, gap: bool = False, relist: bool = False) -> str:
    """The command that finishes the undone work of a job, of `NAMESPACE/`, or of one run."""
    words = ["tocsin job repair", scope]
    if run:
        words += "--run", run
    if gap:
        words.append("--gap")
    if relist:
        words.append("--relist")
    return " ".join(words)


def waits_for(run: str) -> str:
    """Why repaired work has not started."""
    return f"{WAITS_FOR} {run}; if that run hangs, repair it with --run {run}"


def is_repair(job: str, fix: str) -> bool:
    """Whether advice is just the repair of a job's listed work, or of one of its runs."""
    return fix == repair(job) or fix.startswith(f"{repair(job)} --run ")


def repair_of_all(job: str, repairs: Sequence[str]) -> str:
    """One command in place of several for which `is_repair` holds."""
    return repair(job, relist=any(each.endswith(" --relist") for each in repairs))


def repair_period(job: str, first: str, last: str) -> str:
    """The command for times that the list of undone work does not have."""
    return f"tocsin job repair {job} --from {first} --to {last}"


def backfill(job: str, first: str, last: str) -> str:
    """The command that runs the skipped and missed times of a period."""
    return f"tocsin job backfill {job} --from {first} --to {last}"


def dismiss(job: str, run: str = "", part: str = "") -> str:
    """The command that writes off the undone work of a job, of one run, or of one part."""
    words = ["tocsin job dismiss", job]
    if run:
        words += "--run", run
    if part:
        words += "--part", part
    return " ".join(words)


def in_code(option: str) -> str:
    """How to change a declared job. The next sync would undo `tocsin job update`."""
    return f"set {option} in the job's @worker.job, and sync its application"


def plan_summary(plan: Plan, *, gap: bool = False) -> str:
    """As in `stop 1 attempt, run 1 part with its usual key, then pay/report`; "" for no work.

    Args:
        gap: the plan may have the times of a gap, whose runs are not named like scheduled ones.
    """
    steps = _starts(plan, gap=gap) if plan.run_count else []
    if plan.backoff_count:
        steps.append(f"end the backoff of {counted(plan.backoff_count, 'run')}")
    if steps and plan.followers:
        steps.append(f"then {', '.join(plan.followers)}")
    return ", ".join(steps)


def _starts(plan: Plan, *, gap: bool) -> list[str]:
    steps = [f"stop {counted(plan.stop_count, 'attempt')}"] if plan.stop_count else []
    if gap:
        steps.append(f"start {counted(plan.run_count, 'run')}")
    elif plan.part_count and plan.run_count > 1:  # Some of the runs may have no parts.
        parts = counted(plan.part_count, "unfinished part")
        steps.append(f"start {plan.run_count} runs with their usual keys, including {parts}")
    elif plan.part_count:
        keys = "its usual key" if plan.part_count == 1 else "their usual keys"
        steps.append(f"run {counted(plan.part_count, 'part')} with {keys}")
    else:
        keys = "its usual key" if plan.run_count == 1 else "their usual keys"
        steps.append(f"start {counted(plan.run_count, 'run')} with {keys}")
    return steps


def counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
