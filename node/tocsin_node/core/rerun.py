"""The plan and results of a "rerun", which is a repair or a `backfill --downstream`.

The downstream runs of a backfill wait for that backfill's own upstream runs, even where a time
already has a success, so the record stores how those runs ended. A time's result is in
store/results.py.
"""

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
    """The nominal times that a repair or `backfill --downstream` runs for one job.

    Attributes:
        packed: for each time, oldest first, a big-endian 64-bit integer: nominal time * 4 + state.
            The state is PENDING until the time's run has ended.
        created: how many of the times have been given a run so far. It is not used for the job that
            a backfill names, whose progress is in `BulkOperation.cursor`.
        stale: in a repair, the times that need an upstream time which is being repaired, oldest
            first. Their earlier runs read bad input, so those results and checkpoints are ignored.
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
        """The position in `packed` of the first nominal time after `time_ms`."""
        return bisect_left(range(self.count), (time_ms + 1) << 2, key=self._value)

    def between(self, after_ms: int, until_ms: int) -> dict[int, RunState]:
        start, end = self.place_after(after_ms), self.place_after(until_ms)
        values = struct.unpack_from(f">{max(end - start, 0)}q", self.packed, start * _WIDTH)
        return {value >> 2: _STATES[value & 3] for value in values}

    def queued(self, after_ms: int, until_ms: int) -> list[int]:
        """The times in (after_ms, until_ms] whose runs the rerun has not created yet."""
        after_ms = max(after_ms, self.time_at(self.created - 1)) if self.created else after_ms
        found = self.between(after_ms, until_ms)
        return [time_ms for time_ms, state in found.items() if state is RunState.PENDING]

    def is_stale(self, time_ms: int) -> bool:
        at = bisect_left(self.stale, time_ms)
        return self.stale[at : at + 1] == (time_ms,)

    def still_stale(self, after_ms: int = -1, until_ms: int = 2**53) -> list[int]:
        """The stale times in (after_ms, until_ms] that have not run again."""
        found = self.between(after_ms, until_ms) if self.stale else {}
        return [ms for ms in self.stale if found.get(ms) in (RunState.PENDING, RunState.CANCELLED)]

    def with_state(self, time_ms: int, state: RunState) -> Self:
        at = self.place_after(time_ms - 1)
        if at == self.count or self.time_at(at) != time_ms:
            return self
        value = (time_ms << 2 | _STATES.index(state)).to_bytes(_WIDTH, "big", signed=True)
        start = at * _WIDTH
        return replace(self, packed=self.packed[:start] + value + self.packed[start + _WIDTH :])

    def continued(self, times: Sequence[int]) -> Self:
        """Lists later times, and forgets those whose runs have ended."""
        results = self.between(-1, 2**53)
        unfinished = [time_ms for time_ms, state in results.items() if state is RunState.PENDING]
        both = self.of(self.job, self.uid, [*unfinished, *times])
        return replace(both, created=len(unfinished))

    def _value(self, at: int) -> int:
        return int.from_bytes(self.packed[at * _WIDTH : (at + 1) * _WIDTH], "big", signed=True)


class RestOfRepair(Record, frozen=True):
    """The undone times in (after_ms, to_ms], which a repair will list once it has room."""

    after_ms: int
    to_ms: int
    with_gaps: bool = False  # it includes the times at which the job was deleted
    times: tuple[int, ...] = ()  # of the rows with a run that it includes


class Rerun(Record, frozen=True):
    id: int  # the id of the backfill
    request: str  # the suffix of its new runs' names; for a backfill, the request id
    time_ms: int
    # The backfilled job comes first. Every other job is listed after the jobs that it needs.
    jobs: tuple[RerunJob, ...]
    is_repair: Annotated[bool, Since(7)] = False  # False for a backfill; see pipelines/repairs.py
    rest: Annotated[RestOfRepair | None, Since(13)] = None  # of a long repair of one job

    @property
    def listed(self) -> tuple[RerunJob, ...]:
        """The jobs whose runs are created from the times listed in this record.

        That excludes the job that a backfill names, whose runs are created as in any other
        backfill.
        """
        return self.jobs if self.is_repair else self.jobs[1:]

    def of_job(self, name: str) -> RerunJob | None:
        return next((each for each in self.jobs if each.job == name), None)

    def with_job(self, changed: RerunJob) -> Self:
        return replace(
            self, jobs=tuple(changed if each.job == changed.job else each for each in self.jobs)
        )
