"""Completes a job's problem of undone work for one caller, from the rows of its list."""

from collections.abc import Iterator
from itertools import chain, islice

from tocsin import _advice
from tocsin.diagnostics import Advice
from tocsin_node.core.model import Job
from tocsin_node.core.rules.undone_work.undone import ENTRIES_MAX
from tocsin_node.core.store.state import State
from tocsin_node.planning import advice, undone
from tocsin_node.planning.undone import Row
from tocsin_node.service._problem import Kind, Problem
from tocsin_node.service.access import hidden_work
from tocsin_node.service.access.caller import Caller

UNEXAMINED = "undone"  # the cause of undone work whose rows have not been read
HIDDEN = "hidden"
SAMPLE_MAX = 20  # rows of a job that its advice is based on


def completed(state: State, problem: Problem, caller: Caller) -> Iterator[Problem | None]:
    """Yields a problem with its cause and advice, and None where the caller can pause.

    The rows that the caller may not see become a problem of their own, unless they are quiet.
    """
    if problem.kind is not Kind.UNDONE or problem.cause != UNEXAMINED:
        yield problem
        return
    job, hidden = problem.job, hidden_work.Hidden()
    yield from hidden.count(state, job, caller)
    if state.job(job.name) is None:
        return
    total = undone.counts(state, job)
    if (loud_count := total.loud - hidden.loud) > 0:
        yield _of_rows(state, problem, caller, loud_count, is_quiet=False)
    elif (quiet_count := total.quiet - hidden.quiet) > 0:
        yield _of_rows(state, problem._replace(is_urgent=False), caller, quiet_count, is_quiet=True)
    if hidden.loud:
        yield problem._replace(
            cause=HIDDEN,
            message=hidden_work.message(job.name, hidden.loud),
            advice=hidden_work.FIX,
            undone_count=hidden.loud,
        )


def message(job: str, count: int, *, is_quiet: bool) -> str:
    items = _advice.counted(count, "quiet item" if is_quiet else "item")
    return f"job {job} has {items} of undone work"


def _of_rows(
    state: State, problem: Problem, caller: Caller, count: int, *, is_quiet: bool
) -> Problem:
    job = problem.job
    every = chain(undone.failing_rows(state, job), undone.rows(state, job))
    rows = [
        row
        for row in islice(every, ENTRIES_MAX + SAMPLE_MAX)
        if row.quiet is is_quiet and not hidden_work.is_hidden(state, row, caller)
    ]
    first = min(rows, key=lambda row: row.time_ms, default=None)
    return problem._replace(
        cause=first.kind if first else UNEXAMINED,
        message=message(job.name, count, is_quiet=is_quiet),
        advice=_for_rows(state, job, rows),
        since_ms=first.time_ms if first else None,
        undone_count=count,
    )


def _for_rows(state: State, job: Job, rows: list[Row]) -> Advice:
    """The advice for a job's only row. Several can need different advice, which the list has."""
    if rows and all(row.is_running for row in rows):
        return Advice("the work is being repaired; to see what is left", _advice.listing(job.name))
    if len(rows) == 1:
        return advice.for_row(state, rows[0])
    fixes = [advice.for_row(state, row) for row in rows[:SAMPLE_MAX] if not row.is_earlier]
    commands = (fix.command for fix in fixes if fix.is_command)
    repairs = [command for command in commands if _advice.is_repair(job.name, command)]
    if not repairs:
        return Advice(command=_advice.listing(job.name))
    return Advice(command=_advice.repair_of_all(job.name, repairs))
