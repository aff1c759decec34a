"""Turns the cluster's problems and warnings into findings. The node has judged them."""

from collections.abc import Container, Iterable, Iterator, Sequence

from tocsin.cli.doctor._checks import Finding, Level
from tocsin.diagnostics import ProblemGroup, SetupWarning

MISSING_WORKER = "no_worker", "no_sender"  # causes

# The check that reports each kind of warning. The other kinds are about scripts.
_CHECKS = {
    "unwatched": "notifications",
    "blocked_unwatched": "notifications",
    "all_excluded": "calendars",
    "short_lease": "leases",
    "outdated_defaults": "defaults",
    "single_host": "redundancy",
    "past_retention": "retention",
}


def problems(
    groups: Sequence[ProblemGroup], unserved: Container[str] = (), level: Level = Level.WARNING
) -> Iterator[Finding]:
    """Each problem is reported under its kind. An urgent one has `level`.

    Args:
        unserved: the queues that are already reported as having no worker.
    """
    if not groups:
        yield Finding("jobs", "cluster", "no job is undone, blocked or overdue")
    for group in groups:
        problem = group.problem
        if problem.cause in MISSING_WORKER and problem.subject in unserved:
            continue
        calm = Level.NOTE if problem.kind == "undone" else Level.WARNING
        own_level = level if problem.urgent else calm
        fixes = [problem.advice, *(effect.problem.advice for effect in group.effects)]
        fix = "; ".join(dict.fromkeys(map(str, filter(None, fixes))))
        yield Finding(problem.kind, problem.subject or "jobs", _described(group), own_level, fix)


def warnings(found: Iterable[SetupWarning]) -> Iterator[Finding]:
    for each in found:
        check = _CHECKS.get(each.kind, "scripts")
        names = _names(each.jobs, each.job_count) or f"{each.job_count} in all"
        level = Level.NOTE if each.kind == "single_host" else Level.WARNING
        message = f"{each.message} ({names})"
        yield Finding(check, each.subject or "jobs", message, level, str(each.advice))


def _described(group: ProblemGroup) -> str:
    problem = group.problem
    if problem.kind == "blocked":
        message, run = problem.message, problem.blocked_by
        return "; ".join([message if run in message else f"{message} (run {run})", *_reach(group)])
    if not group.jobs:
        return f"{problem.message} ({group.job_count} in all)"
    parts = [problem.message]
    for effect in group.effects:
        is_own = list(effect.jobs) == [problem.subject]
        parts += [effect.problem.message] if is_own else _reach(effect)
    return "; ".join(dict.fromkeys(parts))


def _reach(group: ProblemGroup) -> Iterator[str]:
    """The runs that wait for a cause, and the jobs that it blocks."""
    if group.problem.run_count:
        yield f"{group.problem.run_count} waiting"
    if group.jobs:
        yield f"blocks {_names(group.jobs, group.job_count)}"
    elif group.job_count:
        yield f"jobs blocked: {group.job_count}"


def _names(jobs: Sequence[str], count: int) -> str:
    more = count - len(jobs)
    return ", ".join(jobs) + (f" and {more} more" if jobs and more else "")
