"""Extends a namespace's grace periods and deadlines by the time that a move stopped it.

A "halt" is an interval in which a move between shards kept the namespace from starting runs.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from tocsin_node.core.model import Job, Run, namespace_of
from tocsin_node.core.movement import Step
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Halt

# How many halts are kept for each namespace. Older halts no longer extend any deadline.
HALTS_MAX = 16
_HALTED = (Step.QUIET, Step.SEALED)


def excuse(state: State, namespace: str, from_ms: int) -> None:
    """Records a halt of a namespace from `from_ms` until now, merging any that it overlaps."""
    halts = list(state.transfers.halts.get(namespace, ()))
    until_ms = state.time_ms
    while halts and halts[-1][1] >= from_ms:
        last = halts.pop()
        from_ms, until_ms = min(from_ms, last[0]), max(until_ms, last[1])
    if from_ms < until_ms:
        halts.append((from_ms, until_ms))
    if halts:
        state.transfers.halts[namespace] = tuple(halts[-HALTS_MAX:])


def _halts(state: State, name: str, now_ms: int = 0) -> tuple[Halt, ...]:
    """Returns the intervals in which moves kept a job's or run's namespace from starting runs.

    If a move is stopping the namespace now, the last interval ends at the current time.
    """
    departure = state.moves.departure
    if departure is None and not state.transfers.halts:
        return ()
    namespace = namespace_of(name)
    past = state.transfers.halts.get(namespace, ())
    if departure and departure.step in _HALTED and namespace in departure.namespaces:
        return (*past, (departure.quiet_time_ms, max(state.time_ms, now_ms)))
    return past


def last_end_ms(state: State, name: str) -> int:
    """When a job's or run's namespace last resumed after a move had stopped it; 0 if never.

    Anything that the job or run did before that time may have happened on another shard.
    """
    past = state.transfers.halts.get(namespace_of(name))
    return past[-1][1] if past else 0


def after(state: State, name: str, from_ms: int, length_ms: int) -> int:
    """Returns the deadline `from_ms + length_ms` for the job or run `name`.

    Time in which a move kept the namespace from starting runs does not count, so it extends the
    deadline.
    """
    return extended(from_ms, length_ms, _halts(state, name))


def extended(from_ms: int, length_ms: int, periods: Iterable[tuple[int, int]]) -> int:
    """Returns the deadline `from_ms + length_ms`, not counting time in these sorted periods."""
    end_ms = from_ms + length_ms
    for first_ms, last_ms in periods:
        if first_ms <= end_ms and last_ms > from_ms:
            end_ms += last_ms - max(first_ms, from_ms)
    return end_ms


def with_grace(state: State, job: Job, now_ms: int) -> Job:
    """Returns a temporary copy of the job, with `misfire_grace` extended by recent halts.

    A halt is an interval in which a move kept the job's namespace from starting runs. The leader
    uses the copy to decide due occurrences, so that a halt does not make them misfires.
    """
    start_ms = plain_ms = now_ms - job.template.misfire_grace_ms
    for first_ms, last_ms in reversed(_halts(state, job.name, now_ms)):
        if last_ms >= start_ms and first_ms < now_ms:
            start_ms -= min(last_ms, now_ms) - first_ms
    if start_ms == plain_ms:
        return job
    return replace(job, template=replace(job.template, misfire_grace_ms=now_ms - start_ms))


def causes_overlap(state: State, job: str, due_ms: int, others: Iterable[Run]) -> bool:
    """Whether a move may be the only reason that a job is still busy when an occurrence is due.

    A move halts a namespace for a while, which delays its runs by at most that long. So after a
    halt of one minute, this can be true only for occurrences due during the halt or in the minute
    after it.

    Args:
        others: the job's runs that are leased or wait for a retry.
    """
    for first_ms, last_ms in _halts(state, job):
        if first_ms <= due_ms <= 2 * last_ms - first_ms:
            return all(_is_delayed(run, first_ms, due_ms) for run in others)
    return False


def _is_delayed(run: Run, halted_ms: int, due_ms: int) -> bool:
    if run.lease is not None:
        return run.lease.grant_time_ms >= halted_ms
    # If the retry was not ready by `due_ms`, it was delayed by its own backoff, not by the move.
    return run.ready_time_ms <= due_ms
