"""The plan and the results of a repair, or of a backfill that also reruns downstream jobs.

Its runs wait for each other. They cannot rely on the ledger, which does not record `--again` and
begins when a job is created, or on run records, which are evicted.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Sequence
from typing import Annotated, Self

from msgspec.structs import replace

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Record, RunState

# Positions in this tuple are stored in `RerunJob.packed`, so do not reorder it.
_STATES = (RunState.PENDING, RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED)
_WIDTH = 8


class RerunJob(Record, frozen=True):
    """The nominal times of one job in a rerun.

    Attributes:
        packed: per time, oldest first, a big-endian 64-bit integer: nominal time * 4 + state.
            The state is PENDING until the time's run has ended.
        created: how many of them have a run. A backfill's first job follows its cursor instead.
        stale: in a repair, the times that need a repaired time, oldest first. Nothing that their
            earlier runs did counts.
    """

    job: str
    uid: int
    packed: bytes
    created: int = 0
    stale: Annotated[tuple[int, ...], Since(7)] = ()

    @classmethod
    def of(cls, job: str, uid: int, times: Sequence[int], stale: Sequence[int] = ()) -> Self:
        packed = struct.pack(f">{len(times)}q", *(time_ms << 2 for time_ms in times))
        return cls(job, uid, packed, stale=tuple(stale))

    @property
    def count(self) -> int:
        return len(self.packed) // _WIDTH

    @property
    def failed_count(self) -> int:
        """How many of its runs ended as FAILED or CANCELLED."""
        return sum(low & 2 for low in self.packed[_WIDTH - 1 :: _WIDTH]) // 2

    def time_at(self, at: int) -> int:
        return self._value(at) >> 2

    def place_after(self, time_ms: int) -> int:
        """The position of the first time after an instant."""
        return bisect_left(range(self.count), (time_ms + 1) << 2, key=self._value)

    def between(self, after_ms: int, until_ms: int) -> dict[int, RunState]:
        start, end = self.place_after(after_ms), self.place_after(until_ms)
        values = struct.unpack_from(f">{max(end - start, 0)}q", self.packed, start * _WIDTH)
        return {value >> 2: _STATES[value & 3] for value in values}

    def queued(self, after_ms: int, until_ms: int) -> list[int]:
        """The times in (after, until] that are still to get a run."""
        after_ms = max(after_ms, self.time_at(self.created - 1)) if self.created else after_ms
        found = self.between(after_ms, until_ms)
        return [time_ms for time_ms, state in found.items() if state is RunState.PENDING]

    def is_stale(self, time_ms: int) -> bool:
        at = bisect_left(self.stale, time_ms)
        return self.stale[at : at + 1] == (time_ms,)

    def with_state(self, time_ms: int, state: RunState) -> Self:
        at = self.place_after(time_ms - 1)
        if at == self.count or self.time_at(at) != time_ms:
            return self
        value = (time_ms << 2 | _STATES.index(state)).to_bytes(_WIDTH, "big", signed=True)
        start = at * _WIDTH
        return replace(self, packed=self.packed[:start] + value + self.packed[start + _WIDTH :])

    def _value(self, at: int) -> int:
        return int.from_bytes(self.packed[at * _WIDTH : (at + 1) * _WIDTH], "big", signed=True)


class Rerun(Record, frozen=True):
    id: int  # the id of the backfill
    request: str  # the suffix of its new runs' names; for a backfill, the request id
    time_ms: int
    # The backfilled job comes first. Every other job is listed after the jobs that it needs.
    jobs: tuple[RerunJob, ...]
    is_repair: Annotated[bool, Since(7)] = False  # see rules/repairs.py

    @property
    def listed(self) -> tuple[RerunJob, ...]:
        """The jobs whose runs are created from this record, and not from a backfill's cursor."""
        return self.jobs if self.is_repair else self.jobs[1:]

    def of_job(self, name: str) -> RerunJob | None:
        return next((each for each in self.jobs if each.job == name), None)

    def with_job(self, changed: RerunJob) -> Self:
        return replace(
            self, jobs=tuple(changed if each.job == changed.job else each for each in self.jobs)
        )
