"""Chooses how often each worker of a large fleet sends heartbeats, and when it may reconnect.

Sessions are ranked by how soon they are likely to be needed. The more sessions rank as high as one,
the longer its interval, so each rank sends about `HEARTBEATS_PER_S` until it reaches the slowest
pace. After a failover the ranks return in order, at a rate that leaves the new leader time to work.

Turns matter only to workers that have no standby on the new leader (standbys.py), which cannot call
them. A trigger can come at any time, so one that serves a short start deadline gets an early turn.
"""

import enum
import random
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tocsin_node.leader.dispatch.due_times import DueTimes
from tocsin_node.leader.dispatch.placement import Placement
from tocsin_node.leader.dispatch.ready import DELAYED
from tocsin_node.leader.dispatch.returns import CONNECT_MS
from tocsin_node.leader.dispatch.sessions import Session, Sessions
from tocsin_node.leader.loop import LeaderLoop, Wake
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice

UNPACED_MAX = 100  # a cluster with at most this many sessions, over all shards, paces none
HEARTBEATS_PER_S = 50  # for each rank, over all shards
INTERVAL_MS_MIN = 800
INTERVAL_MS_MAX = 30_000  # half of the usual idle timeout of proxies
LEASED_INTERVAL_MS_MAX = 2_500  # half of the longest step at which a lease's silence is logged
JITTER = 0.1  # the fraction by which an interval may be shortened
# A crowd's heartbeats come within seconds of each other. This spreads the next ones, which would
# otherwise arrive together in every interval.
CROWDED_JITTER = 0.5
RETURNS_AT_ONCE = 50
RETURNS_PER_S = 50  # or more, to fit `RETURN_MS_MAX`; each costs the nodes up to 15 ms
RETURN_MS_MAX = 120_000
UNUSED_TURNS = 3  # for each shard: such a session has no standbys, and dials several ports
FREQUENT_MS = 15_000  # two assignments within this time make a worker's runs frequent
NEAR_MS = 210_000  # how far "recent" and "imminent" reach; longer than a scan, interval and return
DEADLINE_WORKERS = 10  # of one `Offer`, at most this many return early for a start deadline
SCAN_MS = 5_000  # the shortest pause between two scans for imminent runs
SCAN_MS_MAX = 30_000
REST_FACTOR = 50  # the pause is this many times as long as the scan took
SCAN_STEP = 16  # jobs

_uniform = random.uniform  # for jitter, which need not be unpredictable


class Rank(enum.IntEnum):
    DEADLINE_NEAR = 0  # as the next, and its queues have imminent runs
    DEADLINE = 1  # one of the first workers of its `Offer`, and serves a short start deadline
    FREQUENT = 2
    NEEDED = 3  # had a run recently, or is the first worker of its `Offer` and has one imminent
    FIRST = 4  # of the workers with its `Offer`
    SPARE = 5


class Pace(NamedTuple):
    """See `Pace` in worker.proto."""

    interval_ms: int
    return_after_ms: int
    fleet_return_ms: int
    ready_in_ms: int | None = None
    is_crowded: bool = False


class Paces(LeaderLoop):
    """Paces sessions. The loop looks for imminent runs, and sleeps while nobody asks about them."""

    def __init__(
        self, replica: Replica, sessions: Sessions, placement: Callable[[], Placement]
    ) -> None:
        super().__init__("paces")
        self._replica, self._sessions, self._placement = replica, sessions, placement
        self._ranks: list[set[Session]] = [set() for _ in Rank]
        self._imminent: set[str] = set()  # queues
        self.due_times = DueTimes(0)
        self.on_scan: Callable[[], None] = lambda: None
        self.is_crowded: Callable[[], bool] = lambda: False
        self._rest = Wake()

    def choose(self, session: Session, *, has_leases: bool, awaited: int = 0) -> Pace | None:
        """Ranks a session again, and returns its next pace. None means that the fleet is small.

        The `awaited` workers, which have only a standby so far, are probably idle too.
        """
        state, count = self._replica.state, len(self._sessions)
        shards = len(state.sharding.active()) or 1
        self.forget(session)
        if not self.is_fleet_large() and not self._sessions.returns.awaits_fleet():
            return None
        is_unused = self.is_unused(session)
        rank = Rank.SPARE if is_unused else self._rank(session, has_leases=has_leases)
        self._ranks[rank].add(session)
        ahead = sum(map(len, self._ranks[:rank]))
        last = ahead + len(self._ranks[rank]) + (awaited if rank >= Rank.FIRST else 0)
        ready_in_ms, heartbeat_in_ms = self._preparation(session)
        is_crowded = ready_in_ms is not None or self.is_crowded()
        # The first workers of a crowd rank among few, but the others are about to join them.
        peers = count if is_crowded and rank >= Rank.NEEDED else last
        interval_ms = INTERVAL_MS_MAX if is_unused else _interval_ms(peers * shards)
        jitter = CROWDED_JITTER if is_crowded else JITTER
        interval_ms = max(INTERVAL_MS_MIN, int(interval_ms * _uniform(1 - jitter, 1)))
        slowest_ms = INTERVAL_MS_MAX if shards > 1 else _interval_ms(count)
        # Unused sessions can wait, and one node's failure can end those of every shard.
        extra = (UNUSED_TURNS * shards - 1) * len(self._ranks[Rank.SPARE]) if shards > 1 else 0
        extra = min(extra, RETURNS_PER_S * INTERVAL_MS_MAX // 1_000)  # A job can arrive meanwhile.
        own_extra = extra if is_unused else 0
        is_crowded &= session.reads_ready_in
        if has_leases and not is_crowded:  # In a crowd, only the worker's leases set their pace.
            interval_ms = min(interval_ms, LEASED_INTERVAL_MS_MAX)
        if heartbeat_in_ms is not None and heartbeat_in_ms <= interval_ms:
            interval_ms = heartbeat_in_ms
            is_crowded = True  # That heartbeat will be one of many, and its answer may be slow.
        return Pace(
            interval_ms,
            _return_ms(_uniform(ahead, last + own_extra), count + own_extra),
            slowest_ms + _return_ms(count + extra, count + extra) + CONNECT_MS,
            ready_in_ms,
            is_crowded,
        )

    def _preparation(self, session: Session) -> tuple[int | None, int | None]:
        """The time until a worker's Credit or, if that comes first, its heartbeat before a crowd.

        The other is None. Both are None unless the worker is needed in a crowded second.
        """
        if not session.reads_ready_in:
            return None, None
        self._wake.set()
        plan = self.due_times.preparations.get(session.instance_id)
        if plan is None or (now_ms := self._replica.clock.now_ms()) >= plan.due_ms:
            return None, None
        if (left_ms := plan.heartbeat_ms - now_ms) > INTERVAL_MS_MIN:
            return None, left_ms
        return max(0, plan.credit_ms - now_ms), None

    def scan_now(self) -> None:
        self._wake.set()
        self._rest.set()

    def is_fleet_large(self) -> bool:
        shards = len(self._replica.state.sharding.active()) or 1
        return len(self._sessions) * shards > UNPACED_MAX

    def is_unused(self, session: Session) -> bool:
        """Whether the jobs of a worker's queues are all in other shards."""
        state = self._replica.state
        has_shards = len(state.sharding.active()) > 1
        return has_shards and state.links.queue_jobs.keys().isdisjoint(session.queues)

    def forget(self, session: Session) -> None:
        for sessions in self._ranks:
            sessions.discard(session)

    def has_imminent_runs(self, session: Session) -> bool:
        """Whether the last scan found runs that are ready or due soon on the worker's queues."""
        self._wake.set()
        return not self._imminent.isdisjoint(session.queues)

    def serves_deadline(self, session: Session) -> bool:
        """Whether a run could miss its start deadline if this worker had to wait for its turn."""
        queues = self._replica.state.links.deadline_queues
        is_urgent = any(queue in queues for queue in session.queues)
        return is_urgent and self._sessions.is_first(session, among=DEADLINE_WORKERS)

    def _rank(self, session: Session, *, has_leases: bool) -> Rank:
        if self.serves_deadline(session):
            return Rank.DEADLINE_NEAR if self.has_imminent_runs(session) else Rank.DEADLINE
        now_ms, (before_ms, last_ms) = self._replica.clock.elapsed_ms(), session.assigned_ms
        if now_ms - before_ms < FREQUENT_MS:
            return Rank.FREQUENT
        if has_leases or now_ms - last_ms < NEAR_MS:
            return Rank.NEEDED
        if not self._sessions.is_first(session):
            return Rank.SPARE
        return Rank.NEEDED if self.has_imminent_runs(session) else Rank.FIRST

    def _on_start(self) -> None:
        state = self._replica.state
        self._sessions.returns.begin_term()
        if max(len(state.links.queue_jobs), len(state.roster.hosts)) > UNPACED_MAX:
            # The fleet is probably paced, but no worker has reported that yet.
            self._sessions.returns.expect_fleet(CONNECT_MS)

    async def _pass(self) -> None:
        await self._wake.wait(None)
        clock, found = self._replica.clock, set[str]()
        began_ms = clock.elapsed_ms()
        due_times = DueTimes(clock.now_ms())
        await TimeSlice(clock).run(self._scan(clock.now_ms() + NEAR_MS, found, due_times))
        self._imminent = found
        self.due_times = due_times
        self.on_scan()
        rest_ms = max(SCAN_MS, REST_FACTOR * (clock.elapsed_ms() - began_ms))
        await self._rest.wait(min(rest_ms, SCAN_MS_MAX))

    def _scan(self, until_ms: int, queues: set[str], due_times: DueTimes) -> Iterator[None]:
        state, placement = self._replica.state, self._placement()
        for jobs in state.due.walk(until_ms, SCAN_STEP):
            if jobs:
                queues.update([job.template.queue for job in jobs])
                due_times.add(jobs[0].due_time_ms or 0, (job.template for job in jobs))
            yield
        yield from map(queues.add, placement.ready.queues())
        for due_ms, ticket in placement.delayed(until_ms):
            if ticket.place is DELAYED:
                queues.add(ticket.spec.queue)
                due_times.add(due_ms, [ticket.spec])
            yield
        yield from due_times.plan(self._sessions, len(state.sharding.active()) or 1)


def _interval_ms(sessions: int) -> int:
    return min(int(1_000 * sessions / HEARTBEATS_PER_S), INTERVAL_MS_MAX)


def _return_ms(place: float, count: int) -> int:
    per_s = max(RETURNS_PER_S, 1_000 * count / RETURN_MS_MAX)
    return min(int(1_000 * max(0, place - RETURNS_AT_ONCE) / per_s), RETURN_MS_MAX)
