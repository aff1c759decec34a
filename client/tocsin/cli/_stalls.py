"""Prints the stalls of jobs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.diagnostics import Stall
from tocsin.types import Job

CAUSES_SHOWN = 10
NAMES_SHOWN = 3


def fields(job: Job) -> Iterator[tuple[str, str]]:
    for stall in job.stalls:
        yield "blocked", _described(stall)
        if stall.blocked_by:
            yield "blocked by", stall.blocked_by
        yield "fix", stall.fix


def note_blocked(jobs: Iterable[Job]) -> None:
    """Prints one line for each cause, with the jobs that it blocks."""
    causes: dict[str, list[str]] = {}
    for job in jobs:
        for stall in job.stalls:
            causes.setdefault(stall.message, []).append(job.name)
    for message, names in sorted(causes.items(), key=lambda each: -len(each[1]))[:CAUSES_SHOWN]:
        more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
        _output.note(f"blocked: {', '.join(names[:NAMES_SHOWN])}{more}: {message}")
    if len(causes) > CAUSES_SHOWN:
        _output.note(f"and {len(causes) - CAUSES_SHOWN} more causes; see tocsin job get JOB")


def _described(stall: Stall) -> str:
    if not stall.run_count:
        return stall.message + (
            f" at {shown_instant(stall.since_time)}" if stall.since_time else ""
        )
    runs = (
        f"run {stall.runs[0]}"
        if stall.run_count == len(stall.runs) == 1
        else f"{stall.run_count} runs"
    )
    since = f" since {shown_instant(stall.since_time)}" if stall.since_time else ""
    return f"{stall.message}; {runs} waiting{since}"
