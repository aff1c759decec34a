"""Collects the cluster's warnings about stored definitions, and the runs that an edit strands.

A stranded run has a queue or handler that nothing serves. It is either named or moved.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tocsin.diagnostics import Stall
from tocsin.errors import ApiError
from tocsin.types import Applied, Job

if TYPE_CHECKING:
    from tocsin.client import Client

NAMES_SHOWN = 3


@dataclass
class Review:
    moved: dict[str, int] = field(default_factory=dict)  # run counts by job
    warnings: list[str] = field(default_factory=list)
    stranded: set[str] = field(default_factory=set)  # the jobs that have a warning


def is_edit(answer: Applied) -> bool:
    """Includes an unchanged job with stranded runs, so that an edit can be repeated with `move`."""
    return not answer.created and (answer.changed or bool(_stranded(answer.job)))


def review_edits(
    client: Client, answers: Iterable[Applied], *, move: bool = False, dry_run: bool = False
) -> Review:
    """Call it after storing jobs, with the answers from validating or storing them."""
    answers = list(answers)
    review = _of_definitions(answers)
    for answer in filter(is_edit, answers):
        job = answer.job
        if move and not dry_run:
            if count := client.move_runs(job.name):
                review.moved[job.name] = count
            continue
        if not dry_run:
            with contextlib.suppress(ApiError):  # The edit is stored, so do not fail now.
                job = client.get_job(job.name)
        if warnings := stranded_warnings(job, move=move):
            review.stranded.add(job.name)
            review.warnings += warnings
    return review


def foresee(client: Client, answers: Sequence[Applied], *, move: bool) -> Review:
    """What `review_edits` will warn of. Unlike a dry run, it leaves out the runs to be moved."""
    return _of_definitions(answers) if move else review_edits(client, answers, dry_run=True)


def _of_definitions(answers: Iterable[Applied]) -> Review:
    return Review(warnings=grouped((each.job.name, each.job.warnings) for each in answers))


def stranded_warnings(job: Job, *, move: bool = False) -> list[str]:
    return [
        f"{job.name}: {_runs(stall)} {stall.message}; "
        + ("they would be moved" if move else f"to move them, run: {stall.fix}")
        for stall in _stranded(job)
    ]


def grouped(warnings: Iterable[tuple[str, Iterable[str]]]) -> list[str]:
    """One line for each distinct warning of some jobs, which starts with their names."""
    jobs: dict[str, list[str]] = {}
    for name, texts in warnings:
        for text in dict.fromkeys(texts):
            jobs.setdefault(text, []).append(name)
    lines = []
    for text, names in jobs.items():
        more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
        lines.append(f"{', '.join(names[:NAMES_SHOWN])}{more}: {text}")
    return lines


def moved_line(job: str, count: int) -> str:
    runs = "run" if count == 1 else "runs"
    return f"moved {count} waiting {runs} of {job} to its current definition"


def _stranded(job: Job) -> list[Stall]:
    return [stall for stall in job.stalls if stall.kind == "stranded"]


def _runs(stall: Stall) -> str:
    names = ", ".join(name.rpartition("/")[2] for name in stall.runs)
    more = ", ..." if stall.run_count > len(stall.runs) else ""
    return f"{stall.run_count} {'run' if stall.run_count == 1 else 'runs'} ({names}{more})"
