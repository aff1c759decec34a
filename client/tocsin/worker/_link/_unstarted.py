"""The runs that a session was assigned, until their handlers are called."""

import math
from collections import deque
from collections.abc import Callable, Iterator, KeysView, Sequence
from itertools import compress

from tocsin.v1 import worker_pb2
from tocsin.worker._attempts._assigned import Assigned, Assignment
from tocsin.worker._lease import Key, Lease, LeaseTable
from tocsin.worker._link._flow_control import StartWindow
from tocsin.worker._link._prefetch import OVERRUN, Prefetch


def _assignments_in(
    frame: worker_pb2.Assignments,
) -> Iterator[tuple[Assignment, Sequence[str], Sequence[bytes]]]:
    """Yields each assignment of a frame, with its runs and their payloads."""
    for item in frame.items:
        yield Assignment(item), [item.lease.run], [item.payload]
    for group in frame.groups:
        # Copy each protobuf list with one slice. Iterating over it directly is slower, as that
        # calls into protobuf for every item.
        runs = group.runs[: len(group.job_uids or group.idempotency_keys)]
        yield Assignment(group.common, group), runs, group.payloads[:] or [b""] * len(runs)


class Unstarted:
    """The queues that a run passes in turn. The length counts all but the last."""

    def __init__(self, table: LeaseTable, window: StartWindow, clock: Callable[[], float]) -> None:
        self.unconfirmed: list[Assigned] = []
        self.prefetched: deque[Assigned] = deque()  # these get only the slots that no other needs
        self.waiting: deque[Assigned] = deque()  # confirmed runs that wait for a free slot
        self.unbegun: deque[Lease] = deque()  # queued for a handler thread or the async runner
        self._table, self._window, self._clock = table, window, clock

    def __len__(self) -> int:
        return len(self.unconfirmed) + len(self.prefetched) + len(self.waiting)

    def add(
        self,
        frame: worker_pb2.Assignments,
        known: Sequence[KeysView[Key]],
        lose: Callable[[Key], None],
        now: float,
    ) -> Iterator[list[Lease]]:
        """Records newly assigned runs as unconfirmed leases, and yields those of each assignment.

        Leases in `known` are skipped, and so are runs beyond the shortest of an assignment's lists.
        `lose` is called for each earlier lease on the same runs.
        """
        prefetched = frame.prefetched
        for new, runs, payloads in _assignments_in(frame):
            token, timeouts = new.token, new.timeouts
            count = min(len(runs), len(payloads), len(timeouts), len(new.handlers))
            indexes = {(runs[index], token): index for index in range(count)}
            for keys in known:
                for key in keys & indexes.keys():
                    del indexes[key]
            for older in self._table.older(indexes):
                lose(older)
            leases = self._table.assign(
                indexes, new.attempt, duration=new.duration, timeout=timeouts[0], now=now
            )
            for lease, index in zip(leases, indexes.values(), strict=True):
                lease.timeout, lease.prefetched = timeouts[index], prefetched
                self.unconfirmed.append((lease, new, payloads[index], index))
            yield leases

    def confirm(self, tokens: set[int]) -> bool:
        """Confirms the leases with these tokens. Returns False if that needs a heartbeat."""
        leases = [
            lease for lease, assignment, _, _ in self.unconfirmed if assignment.token in tokens
        ]
        return self._table.confirm(leases, self._clock())

    def move_confirmed(self) -> None:
        """Lets the confirmed runs wait for a slot, and forgets those that were lost."""
        now, unconfirmed, self.unconfirmed = self._clock(), self.unconfirmed, []
        for assigned in unconfirmed:
            lease, _, _, _ = assigned
            if lease.dropped:
                continue
            if lease.confirmed:
                lease.received = now
                (self.prefetched if lease.prefetched else self.waiting).append(assigned)
            else:
                self.unconfirmed.append(assigned)

    def start(
        self, free: int, now: float, release: Callable[[Lease], None]
    ) -> tuple[list[Assigned], list[Lease]]:
        """Takes up to `free` waiting runs, with their leases. Releases those that may not start."""
        started: list[Assigned] = []
        leases: list[Lease] = []
        while (queue := self.waiting or self.prefetched) and len(started) < free:
            count = min(free - len(started), len(queue))
            if queue is self.prefetched and self.unconfirmed:
                reserved = sum(not lease.prefetched for lease, _, _, _ in self.unconfirmed)
                if (count := min(count, free - len(started) - reserved)) <= 0:
                    break
            turn = [queue.popleft() for _ in range(count)]
            found = [lease for lease, _, _, _ in turn]
            may_start = self._table.start(found, now)
            started += compress(turn, may_start)
            leases += compress(found, may_start)
            if not all(may_start):
                for lease, may in zip(found, may_start, strict=True):
                    if not (may or lease.dropped):  # a dropped lease needs no release
                        release(lease)
        return started, leases

    def withdraw(self, lease: Lease) -> bool:
        """Removes an assignment that has not started, and returns whether there was one."""
        for unstarted in (self.unconfirmed, self.prefetched, self.waiting):
            for index, (queued, _, _, _) in enumerate(unstarted):
                if queued is lease:
                    del unstarted[index]
                    return True
        return False

    def take_overdue(self, now: float, within: float) -> Iterator[Lease]:
        while self.waiting:
            oldest, _, _, _ = self.waiting[0]
            if now - oldest.received <= within:
                return
            self.waiting.popleft()
            yield oldest

    def return_time(self, prefetch: Prefetch | None) -> float:
        """When the prefetched runs must go back."""
        if prefetch is None or not self.prefetched:
            return math.inf
        oldest, _, _, _ = self.prefetched[0]
        return min(prefetch.overrun_time(), oldest.received + OVERRUN)

    def take_prefetched(self) -> list[Lease]:
        leases = [lease for lease, _, _, _ in self.prefetched if not lease.dropped]
        self.prefetched.clear()
        return leases

    def take_all(self) -> list[Lease]:
        leases = [lease for lease, _, _, _ in (*self.waiting, *self.unconfirmed)]
        leases += self.take_prefetched()
        self.waiting.clear()
        self.unconfirmed.clear()
        return leases

    def count_unbegun(self) -> int:
        """Counts the attempts that are queued for execution but whose handlers are not called yet.

        The count is an upper bound: it includes the oldest such attempt and all later ones. Earlier
        attempts are removed from `unbegun`. The times that they waited go to `StartWindow`, which
        uses them to limit how many runs the worker accepts.
        """
        unbegun = self.unbegun
        waits: list[float] = []
        while unbegun:
            lease = unbegun[0]
            begun = lease.begun  # read once, because another thread sets it
            if begun is not None:
                waits.append(begun - lease.received)
            elif not lease.finished:
                break
            unbegun.popleft()
        if waits:
            self._window.begun(waits, self._clock())
        return len(unbegun)
