"""Records the times whose input a repair replaced, until each has run again.

The marks are part of the job's `Results`, so they outlive the repair and move with the job.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterable

from msgspec.structs import replace

from tocsin_node.core.model import Run, RunState
from tocsin_node.core.store import retention
from tocsin_node.core.store.history import is_covered
from tocsin_node.core.store.state import State

_MARK = struct.Struct(">qq")  # see `Results.out_of_date`


def times(state: State, job: str, first_ms: int, last_ms: int) -> list[int]:
    """A job's marked times between two instants, inclusive."""
    packed = state.retention.of(job).out_of_date
    within = packed[_offset(packed, first_ms) : _offset(packed, last_ms + 1)]
    return [time_ms for time_ms, _ in _MARK.iter_unpack(within)]


def mark(state: State, job: str, stale: Iterable[int], index: int) -> None:
    """Marks times as out of date since a log index. Beyond the limit, the oldest become unknown."""
    stored = state.retention.of(job)
    marks = dict(_MARK.iter_unpack(stored.out_of_date))
    marks.update((time_ms, max(index, marks.get(time_ms, 0))) for time_ms in stale)
    kept = sorted(marks.items())
    if len(kept) > retention.OUT_OF_DATE_MAX:
        extra = len(kept) - retention.OUT_OF_DATE_MAX
        stored, kept = stored.unknown_up_to(kept[extra - 1][0]), kept[extra:]
    state.retention.put(replace(stored, out_of_date=b"".join(_MARK.pack(*each) for each in kept)))


def run_ended(state: State, run: Run) -> None:
    """Removes the marks of a run's times, unless it was cancelled or succeeded on the old input."""
    stored = state.retention.of(run.job)
    if not (packed := stored.out_of_date) or run.state is RunState.CANCELLED:
        return

    def is_settled(time_ms: int, index: int) -> bool:
        is_new = run.state is RunState.FAILED or run.last_token >= index
        return is_new and (time_ms == run.nominal_time_ms or is_covered(state, run, time_ms))

    start = _offset(packed, run.covers_from_ms or 0)
    end = _offset(packed, (run.covers_to_ms or 0) + 1)
    left = (each for each in _MARK.iter_unpack(packed[start:end]) if not is_settled(*each))
    packed = packed[:start] + b"".join(_MARK.pack(*each) for each in left) + packed[end:]
    state.retention.put(replace(stored, out_of_date=packed))


def _offset(packed: bytes, time_ms: int) -> int:
    """Where the first mark at or after a time begins."""
    starts = range(0, len(packed), _MARK.size)
    return (
        bisect_left(starts, time_ms, key=lambda at: _MARK.unpack_from(packed, at)[0]) * _MARK.size
    )
