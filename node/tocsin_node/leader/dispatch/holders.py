"""Indexes the state's leases by the worker process that holds them, on the leader."""

from collections.abc import Callable, Iterator, Sequence
from itertools import filterfalse, islice

from tocsin_node.core.model import JobSpec
from tocsin_node.replica import Replica


class Holders:
    """Tracks which worker process holds each leased run.

    Attributes:
        progress: each leased run's progress from 0 to 1, as its worker last reported it.
        progress_times_ms: when that last rose, or was first reported to this leader.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.progress: dict[str, float] = {}
        self.progress_times_ms: dict[str, int] = {}
        # The job definition of each leased run, by the worker's instance id and the run's name. The
        # definition is needed when the lease ends, and by then the run may have left the state.
        self._held: dict[str, dict[str, JobSpec]] = {}
        self._holder_of: dict[str, str] = {}  # instance id by run
        # For each run whose worker has been sent a cancellation, the fencing token of that lease.
        self._cancelled: dict[str, int] = {}

    def worker_count(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[str]:
        """Yields the instance id of each holder."""
        return iter(self._held)

    def clear(self) -> None:
        self.progress_times_ms.clear()
        for table in (self.progress, self._held, self._holder_of, self._cancelled):
            table.clear()

    def note_progress(self, run: str, progress: float) -> None:
        if progress > self.progress.get(run, 0.0):
            self.progress_times_ms[run] = self._replica.clock.now_ms()
        self.progress[run] = progress

    def count(self, instance_id: str) -> int:
        return len(self._held.get(instance_id, ()))

    def held_by(self, instance_id: str) -> dict[str, int]:
        """Returns the fencing token of each lease that a worker process holds, by run name."""
        tokens = self._replica.state.leases
        return {run: tokens[run] for run in self._held.get(instance_id, ()) if run in tokens}

    def is_beyond(self, run: str, instance_id: str, count: int) -> bool:
        """Whether a run's lease is newer than the oldest `count` that a worker process holds."""
        held = self._held.get(instance_id, {})
        return run in islice(reversed(held), max(0, len(held) - count))

    def not_held(self, names: Sequence[str]) -> Iterator[str]:
        return filterfalse(self._holder_of.__contains__, names)

    def worker_id(self, instance_id: str) -> str:
        """The worker id of a process, or "" if it holds no lease."""
        run = self._replica.state.runs.get(next(iter(self._held.get(instance_id, ())), ""))
        return "" if run is None or run.lease is None else run.lease.worker_id

    def add(self, instance_id: str, names: Sequence[str]) -> None:
        holder_of, runs = self._holder_of, self._replica.state.runs
        if not holder_of.keys().isdisjoint(names):
            self.remove([name for name in names if holder_of.get(name) != instance_id])
        holder_of.update(dict.fromkeys(names, instance_id))
        self._held.setdefault(instance_id, {}).update({name: runs[name].template for name in names})

    def remove(self, names: Sequence[str]) -> dict[str, dict[str, JobSpec]]:
        """Forgets who holds these runs. Returns their job definitions by instance id and run."""
        ended: dict[str, dict[str, JobSpec]] = {}
        for name in filter(self._holder_of.__contains__, names):
            instance_id = self._holder_of.pop(name)
            if instance_id not in ended:
                ended[instance_id] = {}
            ended[instance_id][name] = self._held[instance_id].pop(name)
        for instance_id in ended:
            if not self._held[instance_id]:
                del self._held[instance_id]
        for table in (self.progress, self.progress_times_ms, self._cancelled):
            for name in filter(table.__contains__, names) if table else ():
                del table[name]
        return ended

    def forward_cancel(
        self, name: str, send: Callable[[str, int, int, str], None], *, again: bool = False
    ) -> None:
        """Calls `send` to tell a leased run's worker of a cancel request, if there is one.

        The request is sent only once per lease, unless `again` is set.
        """
        run = self._replica.state.runs.get(name)
        if run is None or run.lease is None or not run.stage.must_stop:
            return
        if again or self._cancelled.get(name) != run.lease.token:
            self._cancelled[name] = run.lease.token
            send(name, run.lease.attempt, run.lease.token, run.reason)
