"""Prints the problems of jobs."""

from collections.abc import Iterator, Sequence

from tocsin import _advice
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.diagnostics import Problem
from tocsin.types import Job

CAUSES_SHOWN = 10
NAMES_SHOWN = 3
NAMESPACES_SHOWN = 5

_WITHOUT_ROWS = "hidden", "earlier_team"  # causes of undone work that the list does not show


def blocking(job: Job) -> list[Problem]:
    return [problem for problem in job.problems if problem.kind == "blocked"]


def summary(job: Job) -> str:
    """A job's urgent problems, as in `2 undone, blocked`; "" if it has none."""
    if not job.problems:
        return ""
    urgent = [problem for problem in job.problems if problem.urgent]
    undone_count = sum(problem.undone_count for problem in urgent)
    kinds = dict.fromkeys(problem.kind for problem in urgent)
    return ", ".join(f"{undone_count} undone" if kind == "undone" else kind for kind in kinds)


def fields(job: Job) -> Iterator[tuple[str, str]]:
    """The lines of a job's problems, apart from the rows of its undone work."""
    for problem in job.problems:
        if problem.kind == "undone" and problem.cause not in _WITHOUT_ROWS:
            continue
        yield problem.kind, _described(problem)
        if problem.blocked_by:
            yield "blocked by", problem.blocked_by
        yield "fix", str(problem.advice)
        if problem.advice.prevention:
            yield "next time", problem.advice.prevention


def note(jobs: Sequence[Job]) -> None:
    """Prints each cause that blocks some of the jobs once, and where to see their undone work."""
    causes: dict[str, list[str]] = {}
    for job in jobs:
        for message in dict.fromkeys(problem.message for problem in blocking(job)):
            causes.setdefault(message, []).append(job.name)
    for message, names in sorted(causes.items(), key=lambda each: -len(each[1]))[:CAUSES_SHOWN]:
        more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
        _output.note(f"blocked: {', '.join(names[:NAMES_SHOWN])}{more}: {message}")
    if len(causes) > CAUSES_SHOWN:
        _output.note(f"and {len(causes) - CAUSES_SHOWN} more causes; see tocsin job get JOB")
    namespaces = dict.fromkeys(job.name.partition("/")[0] for job in jobs if _is_undone(job))
    for namespace in list(namespaces)[:NAMESPACES_SHOWN]:
        _output.note(f"to see the undone work: {_advice.listing(f'{namespace}/')}")


def _is_undone(job: Job) -> bool:
    return any(problem.kind == "undone" and problem.urgent for problem in job.problems)


def _described(problem: Problem) -> str:
    message = problem.message
    time = shown_instant(problem.since_time) if problem.since_time else ""
    if problem.run_count:
        is_one = problem.run_count == len(problem.runs) == 1
        runs = f"run {problem.runs[0]}" if is_one else f"{problem.run_count} runs"
        return f"{message}; {runs} waiting" + (f" since {time}" if time else "")
    if not time:
        return message
    return f"{message} at {time}" if problem.kind == "blocked" else f"{message}, since {time}"
