"""Splits batches whose runs start many other runs when they end.

The size of a log entry bounds the work of applying it, except for the runs of dependants and
subscriptions, which are created in the entry that ends a run.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tocsin_node.core.batch import Fires, Group, Successes, size
from tocsin_node.core.command import (
    CancelRuns,
    Command,
    Complete,
    Expire,
    Fire,
    Lapse,
    Release,
    SweepRuns,
)
from tocsin_node.core.model import AttemptOutcome, Overlap, namespace_of
from tocsin_node.core.store.state import State

PART_RUNS = 1_000  # created by one part, unless a single command creates more
FREE_RUNS = 4  # that any batch may create, plus one for each of its commands
_ENDINGS = (Complete, Expire, Lapse, Release)

Batch = Sequence[Command | Group]


def is_heavy(state: State, batch: Batch) -> bool:
    """Whether a batch may create more runs than its size accounts for."""
    if not (state.dependants or state.subscriptions):
        return False
    return sum(_created(state, one) for one in batch) > FREE_RUNS + sum(map(size, batch))


def split(state: State, batch: Batch) -> Iterator[Batch]:
    """The same commands in the same order, in parts of bounded work."""
    part: list[Command | Group] = []
    total = 0
    for one in _singles(batch):
        count = _created(state, one)
        if part and total + count > PART_RUNS:
            yield part
            part, total = [], 0
        part.append(one)
        total += count
    yield part


def cancellable(state: State, runs: Sequence[str]) -> tuple[str, ...]:
    """The longest prefix of the runs that one command may cancel; at least the first."""
    total = 0
    for at, run in enumerate(runs):
        total += _dependants(state, run)
        if at and total > PART_RUNS:
            return tuple(runs[:at])
    return tuple(runs)


def _singles(batch: Batch) -> Iterator[Command | Group]:
    for one in batch:
        if isinstance(one, Successes | Fires):
            yield from one.commands()
        else:
            yield one


def _created(state: State, one: Command | Group) -> int:
    """An estimate of the runs that a command or group creates by ending attempts."""
    if isinstance(one, Successes):
        return sum(_followers(state, run, succeeded=True) for run in one.runs)
    if isinstance(one, _ENDINGS):
        succeeded = isinstance(one, Complete) and one.outcome is AttemptOutcome.SUCCEEDED
        return _followers(state, one.run, succeeded=succeeded)
    if isinstance(one, CancelRuns) or (isinstance(one, SweepRuns) and not one.retry):
        return sum(_dependants(state, run) for run in one.names)
    if isinstance(one, Fire | Fires):
        names = one.names if isinstance(one, Fires) else (one.name,)
        return sum(_by_cancel_running(state, name) for name in names if name in state.dependants)
    return 0


def _by_cancel_running(state: State, name: str) -> int:
    job = state.jobs.get(name)
    if job is None or job.template.overlap is not Overlap.CANCEL_RUNNING:
        return 0
    return len(state.active.get(name, ())) * len(state.dependants[name])


def _dependants(state: State, run: str) -> int:
    return len(state.dependants.get(run.rpartition("/")[0], ()))


def _followers(state: State, run: str, *, succeeded: bool) -> int:
    job = run.rpartition("/")[0]
    count = len(state.dependants.get(job, ()))
    if not succeeded or job in state.failing or job in state.alerts.raised:
        count += sum(len(state.subscriptions.get(key, ())) for key in (job, namespace_of(job)))
    return count
