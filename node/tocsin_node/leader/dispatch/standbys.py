"""Holds the workers' standbys on every node, and calls the workers when this node leads.

A standby gets no run and renews no lease. On the leader, a worker that has only a standby is
represented by a session that always rests. The dispatcher prompts it like any other, which calls
the worker. Its real session then replaces that one, whether or not it uses the standby's stream.
"""

import itertools
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from heapq import heappop, heappush

from tocsin_node.leader.dispatch.features import host_feature
from tocsin_node.leader.dispatch.holders import Holders
from tocsin_node.leader.dispatch.paces import Paces
from tocsin_node.leader.dispatch.returns import CONNECT_MS
from tocsin_node.leader.dispatch.sessions import Assigned, Session, Sessions
from tocsin_node.leader.dispatch.window import Window
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice

CALLS_MAX = 160  # unanswered at once; fewer than the sessions that admission lets open together
CALLS_TOGETHER = 32  # so that their sessions share leadership checks and log entries
CALL_ROUND_TRIPS = 3  # the call, any new stream, and the leadership check
STEP_MS = 100
SPARE_CALLS = 8  # in each step, to workers that are not needed yet
SPARE_BUSY_MAX = 0.5  # a busier event loop has no time for those


class Standby:
    """One worker's standby on this node. It is the `WorkerStream` of a resting session."""

    worker: Session  # as its Hello describes it

    def __init__(self, standbys: Standbys, principal: str) -> None:
        self.principal = principal
        self.call_term = 0
        # Runs when the worker is called, and when the standby is removed.
        self.on_change: Callable[[Standby], None] | None = None
        self._standbys = standbys

    def changed(self) -> None:
        if self.on_change is not None:
            self.on_change(self)

    def prompt(self) -> None:
        self._standbys.need(self)

    def cancel(self, run: str, attempt: int, token: int, reason: str) -> None:
        self.prompt()

    def drain(self, reason: str, deadline_ms: int | None) -> None:
        self.prompt()

    def replaced(self) -> None:
        self._standbys.detach(self)

    def redirect(self) -> None:
        self._standbys.detach(self)

    def assign(self, seq: int, runs: Sequence[Assigned], *, prefetched: bool) -> None:
        raise AssertionError("a resting session was granted runs")

    def report_backlog(self, *, ready: bool) -> None:
        raise AssertionError("a standby follows no backlog")

    def backlog_bytes(self) -> int:
        return 0


class Standbys(LeaderLoop):
    """The standbys of one node. They outlast terms.

    Attributes:
        busy: returns the recent share of its time that the event loop was not idle.
        resting: the sessions that stand for workers which have yet to reach this leader.
    """

    def __init__(
        self, replica: Replica, sessions: Sessions, holders: Holders, paces: Paces
    ) -> None:
        super().__init__("standbys")
        self.busy: Callable[[], float] = lambda: 0.0
        self.resting: dict[Standby, Session] = {}
        self._replica, self._sessions, self._holders = replica, sessions, holders
        self._all: dict[str, Standby] = {}  # by instance id
        self._uncalled: OrderedDict[Standby, None] = OrderedDict()
        self._called: OrderedDict[Standby, int] = OrderedDict()  # with the time, oldest first
        self._needed: list[tuple[int, int, Standby]] = []  # a heap
        self._needed_by_queues = Counter[tuple[str, ...]]()
        self._order = itertools.count()
        self._spare_ms = 0
        self._term = 0  # in which this node leads; a deposed leader's engine has the next one
        self._window: Window[Standby] = Window(CALLS_MAX, round_trips=CALL_ROUND_TRIPS)
        self._due_soon: deque[str] = deque()  # instance ids, to call after the needed workers
        self._paces = paces
        paces.on_scan = self._take_due_times

    def start(self, term: int) -> None:
        self._term = term
        super().start(term)

    def __len__(self) -> int:
        return len(self._all)

    def get(self, instance_id: str) -> Standby | None:
        return self._all.get(instance_id)

    def has_backlog(self) -> bool:
        """Whether workers that have leases or ready runs wait to be called."""
        return len(self._needed) >= CALLS_TOGETHER

    def add(self, standby: Standby) -> None:
        if (older := self.get(standby.worker.instance_id)) is not None:
            self.remove(older)
        self._all[standby.worker.instance_id] = standby
        self.attach(standby.worker.instance_id)

    def remove(self, standby: Standby) -> None:
        if self.get(standby.worker.instance_id) is standby:
            del self._all[standby.worker.instance_id]
            self.detach(standby)
            standby.changed()

    def keep_only(self, count: int) -> None:
        for standby in list(itertools.islice(self._all.values(), count, None)):
            self.remove(standby)

    def attach_all(self) -> Iterator[None]:
        """Runs once in a term, when the leases are known. Their holders are called first."""
        yield from map(self.attach, [*self._holders, *self._all])
        if self.resting:
            self._paces.scan_now()

    def _take_due_times(self) -> None:
        if self._uncalled:
            self._due_soon = deque(self._paces.due_times.workers)
            self._wake.set()

    def attach(self, instance_id: str) -> None:
        """Gives a worker a resting session, if it has a standby here and no session."""
        standby = self.get(instance_id)
        if self._loop is None or standby is None or self._sessions.get(instance_id):
            return
        session = replace(standby.worker, resting=True, is_away=True, credit=standby.worker.slots)
        roster = self._replica.state.roster.hosts
        hosts = [roster.get((queue, session.host)) for queue in session.queues]
        if all(
            each and each.principal == standby.principal and not each.absent_since_ms
            for each in hosts
        ):
            session.features |= {host_feature(session.host)}
        else:
            session.host = ""  # only a real session can join the roster
        self.resting[standby], self._uncalled[standby] = session, None
        self._sessions.attach(session)
        self._sessions.reconsider(session)
        if self._holders.count(instance_id):
            self.need(standby)
        self._wake.set()

    def detach(self, standby: Standby) -> None:
        if (session := self.resting.pop(standby, None)) is not None:
            self._sessions.detach(session)
            self._uncalled.pop(standby, None)
            if self._called.pop(standby, None) is not None:
                self._window.end(standby, self._replica.clock.elapsed_ms())
                if self._needed or self._due_soon:
                    self._wake.set()

    def need(self, standby: Standby) -> None:
        """Queues a call. Lease holders go first, and then the workers of all queues in turn."""
        session, rank = self.resting[standby], 0
        if session.prompted:
            return
        session.prompted = True
        self._sessions.rerank(session)
        if not self._holders.count(session.instance_id):
            self._needed_by_queues[session.queues] += 1
            rank = self._needed_by_queues[session.queues]
        heappush(self._needed, (rank, next(self._order), standby))
        self._wake.set()

    def _on_stop(self) -> None:
        self._needed.clear()
        self._due_soon.clear()
        for standby in list(self.resting):
            self.detach(standby)

    async def _pass(self) -> None:
        await TimeSlice(self._replica.clock).run(self._give_up())
        now_ms = self._replica.clock.elapsed_ms()
        self._window.expire(now_ms)
        if (room := self._window.room()) >= CALLS_TOGETHER or not self._window.turns:
            for standby in itertools.islice(self._take_wanted(), room):
                self._call(standby, now_ms)
        if not self._needed:
            self._needed_by_queues.clear()
        if (
            len(self._window.turns) < min(2 * SPARE_CALLS, self._window.room())
            and now_ms >= self._spare_ms
            and self.busy() < SPARE_BUSY_MAX
        ):
            self._spare_ms = now_ms + STEP_MS
            for standby in list(itertools.islice(self._uncalled, SPARE_CALLS)):
                self._call(standby, now_ms)
        await self._wake.wait(STEP_MS if self.resting else None)

    def _take_wanted(self) -> Iterator[Standby]:
        """Yields the uncalled workers that are needed now, and then those that soon will be."""
        while self._needed or self._due_soon:
            if self._needed:
                standby: Standby | None = heappop(self._needed)[2]
            else:
                standby = self.get(self._due_soon.popleft())
            if standby is not None and standby in self._uncalled:
                yield standby

    def _call(self, standby: Standby, now_ms: int) -> None:
        del self._uncalled[standby]
        self._window.begin(standby, now_ms)
        self._called[standby], standby.call_term = now_ms, self._term
        standby.changed()

    def _give_up(self) -> Iterator[None]:
        """Treats a worker that does not answer as absent, like one that ignores a prompt."""
        overdue_ms = self._replica.clock.elapsed_ms() - CONNECT_MS
        while self._called and self._called[standby := next(iter(self._called))] <= overdue_ms:
            self.detach(standby)
            yield
