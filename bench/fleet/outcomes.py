"""Checks runs that were due together, from the workers' records and from the cluster's."""

import time
from collections.abc import AsyncIterable, Sequence
from statistics import median

from bench.fleet._steps import Found
from tocsin import AttemptOutcome, Run, RunState

WRONG = ("lost", "failed", "doubled", "early", "interrupted")


def handler_calls(starts: Sequence[tuple[str, float]], due_s: float, expected: int) -> Found:
    """A run that is missing from `starts` counts as late until now."""
    late_s = {run: at_s - due_s for run, at_s in reversed(starts)}
    lost = expected - len(late_s)
    waits_s = [*late_s.values(), *[time.time() - due_s] * lost]
    return {
        "median_s": round(median(waits_s), 2),
        "worst_s": round(max(waits_s), 2),
        "started": len(late_s),
        "lost": lost,
        "doubled": len(starts) - len(late_s),
        "early": sum(each < 0 for each in waits_s),
    }


async def recorded(runs: AsyncIterable[Run], expected: int) -> Found:
    succeeded = 0
    releases = 0
    async for run in runs:
        succeeded += run.state == RunState.SUCCEEDED
        releases += sum(each.outcome == AttemptOutcome.RELEASED for each in run.attempts)
    return {"failed": expected - succeeded, "releases": releases}
