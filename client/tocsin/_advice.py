"""The commands and warnings that Tocsin prints about undone work.

Every message takes them from here. `tocsin_node.planning.advice` chooses among them by the state.
Names of jobs, runs and parts have no character that a shell interprets.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

STOPPED_ATTEMPT = (
    "a stopped attempt may already have had its effect; unless its handler checks the idempotency "
    "key, find out first, and dismiss the work if it was done"
)


class Plan(Protocol):
    """A `RepairPlan`, as a dataclass or a message."""

    @property
    def stop_count(self) -> int: ...
    @property
    def run_count(self) -> int: ...
    @property
    def part_count(self) -> int: ...
    @property
    def followers(self) -> Sequence[str]: ...


def listing(scope: str) -> str:
    """The command that lists the undone work of `NAMESPACE/`."""
    return f"tocsin job list {scope} --undone"


def repair(scope: str, run: str = "", *, gap: bool = False) -> str:
    """The command that finishes the undone work of a job, of `NAMESPACE/`, or of one run."""
    words = ["tocsin job repair", scope]
    if run:
        words += "--run", run
    if gap:
        words.append("--gap")
    return " ".join(words)


def repair_period(job: str, first: str, last: str) -> str:
    """The command for times that the list of undone work does not have."""
    return f"tocsin job repair {job} --from {first} --to {last}"


def dismiss(job: str, run: str = "", part: str = "") -> str:
    """The command that writes off the undone work of a job, of one run, or of one part."""
    words = ["tocsin job dismiss", job]
    if run:
        words += "--run", run
    if part:
        words += "--part", part
    return " ".join(words)


def trigger_repeats_parts(job: str) -> str:
    return (
        f"a trigger runs every part of {job} again, with new idempotency keys; "
        f"to finish only what is undone: {repair(job)}"
    )


def stays_undone(runs: Sequence[str]) -> str:
    """What a cancellation leaves behind. `runs` is empty if their names are not known."""
    wholes = {run.partition("@")[0] for run in runs}
    if len(wholes) != 1:
        return "cancelled work stays undone; a repair of its job finishes what is listed"
    (run,) = wholes
    command = repair(run.rpartition("/")[0], run)
    return f"cancelled work stays undone; to finish it once the run has ended: {command}"


def plan_summary(plan: Plan) -> str:
    """As in `stop 1 attempt, run 1 part with its usual key, then pay/report`; "" for no work."""
    if not plan.run_count:
        return ""
    steps = [f"stop {counted(plan.stop_count, 'attempt')}"] if plan.stop_count else []
    if plan.part_count:
        keys = "its usual key" if plan.part_count == 1 else "their usual keys"
        of_runs = f" of {plan.run_count} runs" if plan.run_count > 1 else ""
        steps.append(f"run {counted(plan.part_count, 'part')}{of_runs} with {keys}")
    else:
        keys = "its usual key" if plan.run_count == 1 else "their usual keys"
        steps.append(f"start {counted(plan.run_count, 'run')} with {keys}")
    if plan.followers:
        steps.append(f"then {', '.join(plan.followers)}")
    return ", ".join(steps)


def counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
