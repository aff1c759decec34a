"""Logs why an awaited run does not start, if someone has to act first."""

import asyncio
import logging
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from tocsin._display import escape
from tocsin.errors import ApiError
from tocsin.types import Job, Run, RunState

FIRST_CHECK_S = 3.0
CHECK_EVERY_S = 15.0
_PAUSES = "held", "auto_paused"  # causes of a job's problems

log = logging.getLogger("tocsin.client")


class Source(Protocol):
    async def get_job(self, name: str) -> Job: ...

    async def get_run(self, name: str) -> Run: ...


@dataclass
class _Reporter:
    """Shared by a client's concurrent waits for one job, so that only one asks and logs."""

    next_check: float = 0.0  # by the event loop's clock
    logged: set[tuple[str, str]] = field(default_factory=set)  # kinds and subjects of stalls


_reporters: weakref.WeakValueDictionary[tuple[int, str], _Reporter] = weakref.WeakValueDictionary()


async def report(source: Source, job: str, awaited: Callable[[], list[Run]]) -> None:
    """Logs each cause that blocks the job once, until it is cancelled."""
    await asyncio.sleep(FIRST_CHECK_S)
    loop = asyncio.get_running_loop()
    reporter = _reporters.setdefault((id(source), job), _Reporter())
    while True:
        run = next(filter(_may_be_blocked, awaited()), None)
        if run is not None and loop.time() >= reporter.next_check:
            reporter.next_check = loop.time() + CHECK_EVERY_S
            await _check(source, run, reporter)
        await asyncio.sleep(CHECK_EVERY_S)


def _may_be_blocked(run: Run) -> bool:
    return run.state is not RunState.LEASED or run.children is not None


async def _passes_pause(source: Source, run: Run) -> bool:
    """Whether a run has started and is not held, as with `ignore_pause`.

    Advice to resume its job would release all the other runs. A run that has not started may
    wait behind a held one, so the pause is still its reason.
    """
    if run.state is RunState.PENDING:
        return False
    current = await source.get_run(run.name)
    return not current.state_reason.startswith("held:")


async def _check(source: Source, run: Run, reporter: _Reporter) -> None:
    try:
        job = await source.get_job(run.job)
        ignored = _PAUSES if job.held and await _passes_pause(source, run) else ()
    except ApiError:
        return  # The wait does not depend on this.
    problems = {
        (each.cause, each.subject): each
        for each in job.problems
        if each.run_count and each.cause not in ignored
    }
    for key, problem in problems.items():
        if key not in reporter.logged:
            log.warning(
                "still waiting for %s: %s; to fix: %s",
                run.name,
                escape(problem.message),
                escape(str(problem.advice)),
            )
    reporter.logged = set(problems)
