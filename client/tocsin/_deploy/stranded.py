"""Collects the cluster's warnings about stored definitions, and the runs that an edit strands.

A stranded run has kept a queue or handler that nothing serves. That happens to a run whose work
has begun, such as one with a checkpoint.
"""

import contextlib
from collections.abc import Iterable, Sequence

from tocsin.diagnostics import Problem
from tocsin.errors import ApiError
from tocsin.types import Applied, Job
lazy from tocsin.client import Client

NAMES_SHOWN = 3


def is_edit(answer: Applied) -> bool:
    return not answer.created and (answer.changed or bool(_stranded(answer.job)))


def review_edits(client: Client, answers: Iterable[Applied], *, dry_run: bool = False) -> list[str]:
    """The warnings for the answers from validating or storing jobs."""
    answers = list(answers)
    warnings = grouped((each.job.name, each.job.warnings) for each in answers)
    return warnings + stranded_by_edits(client, answers, dry_run=dry_run)


def stranded_by_edits(client: Client, answers: Iterable[Applied], *, dry_run: bool) -> list[str]:
    """The warnings about stranded runs. After a real edit, it reads each job again."""
    warnings: list[str] = []
    for answer in filter(is_edit, answers):
        job = answer.job
        if not dry_run:
            with contextlib.suppress(ApiError):  # The edit is stored, so do not fail now.
                job = client.get_job(job.name)
        warnings += stranded_warnings(job)
    return warnings


def stranded_warnings(job: Job) -> list[str]:
    return [
        f"{job.name}: {_runs(problem)} {problem.message}; to move them, run: {problem.advice}"
        for problem in _stranded(job)
    ]


def grouped(warnings: Iterable[tuple[str, Iterable[str]]]) -> list[str]:
    """One line for each distinct warning of some jobs, which starts with their names."""
    jobs: dict[str, dict[str, None]] = {}
    for name, texts in warnings:
        for text in texts:
            jobs.setdefault(text, {})[name] = None
    return [f"{first_names(list(names))}: {text}" for text, names in jobs.items()]


def first_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more


def _stranded(job: Job) -> list[Problem]:
    return [problem for problem in job.problems if problem.cause == "stranded"]


def _runs(problem: Problem) -> str:
    names = ", ".join(name.rpartition("/")[2] for name in problem.runs)
    more = ", ..." if problem.run_count > len(problem.runs) else ""
    return f"{problem.run_count} {'run' if problem.run_count == 1 else 'runs'} ({names}{more})"
