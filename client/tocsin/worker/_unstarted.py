"""The runs that a session was assigned, until their handlers are called."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, KeysView, Sequence
from itertools import compress

from tocsin.v1 import worker_pb2
from tocsin.worker._assigned import Assigned, Assignment
from tocsin.worker._flow_control import StartWindow
from tocsin.worker._lease import Key, Lease, LeaseTable


def _assignments_in(
    frame: worker_pb2.Assignments,
) -> Iterator[tuple[Assignment, Sequence[str], Sequence[bytes]]]:
    """Yields each assignment of a frame, with its runs and their payloads."""
    for item in frame.items:
        yield Assignment(item), [item.lease.run], [item.payload]
    for group in frame.groups:
        # Copy each protobuf list with one slice. Iterating over it directly is slower, as that
        # calls into protobuf for every item.
        runs = group.runs[: len(group.job_uids)]
        yield Assignment(group.common, group), runs, group.payloads[:] or [b""] * len(runs)


class Unstarted:
    """Three queues that each run passes in turn. The length counts the first two."""

    def __init__(self, table: LeaseTable, window: StartWindow, clock: Callable[[], float]) -> None:
        self.unconfirmed: list[Assigned] = []
        self.waiting: deque[Assigned] = deque()  # confirmed runs that wait for a free slot
        self.unbegun: deque[Lease] = deque()  # queued for a handler thread or the async runner
        self._table, self._window, self._clock = table, window, clock

    def __len__(self) -> int:
        return len(self.unconfirmed) + len(self.waiting)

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
                lease.timeout = timeouts[index]
                self.unconfirmed.append((lease, new, payloads[index], index))
            yield leases

    def confirm(self, tokens: set[int]) -> bool:
        """Confirms the leases with these tokens. Returns False if that needs a heartbeat."""
        leases = [each[0] for each in self.unconfirmed if each[1].token in tokens]
        return self._table.confirm(leases, self._clock())

    def move_confirmed(self) -> None:
        """Lets the confirmed runs wait for a slot, and forgets those that were lost."""
        now, unconfirmed, self.unconfirmed = self._clock(), self.unconfirmed, []
        for assigned in unconfirmed:
            lease = assigned[0]
            if lease.dropped:
                continue
            if lease.confirmed:
                lease.received = now
                self.waiting.append(assigned)
            else:
                self.unconfirmed.append(assigned)

    def start(
        self, free: int, now: float, release: Callable[[Lease], None]
    ) -> tuple[list[Assigned], list[Lease]]:
        """Takes up to `free` waiting runs, with their leases. Releases those that may not start."""
        started: list[Assigned] = []
        leases: list[Lease] = []
        while self.waiting and len(started) < free:
            count = min(free - len(started), len(self.waiting))
            turn = [self.waiting.popleft() for _ in range(count)]
            found = [each[0] for each in turn]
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
        for unstarted in (self.unconfirmed, self.waiting):
            for index, assigned in enumerate(unstarted):
                if assigned[0] is lease:
                    del unstarted[index]
                    return True
        return False

    def take_overdue(self, now: float, within: float) -> Iterator[Lease]:
        while self.waiting and now - self.waiting[0][0].received > within:
            yield self.waiting.popleft()[0]

    def take_all(self) -> list[Lease]:
        leases = [each[0] for each in (*self.waiting, *self.unconfirmed)]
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
