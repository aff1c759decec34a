"""Tracks the workers that are connected to the leader: their free slots, load and draining.

A worker reports its "credit": how many slots it has free, counting only the assignments that it has
seen. That number is a total, not an increment. The leader subtracts later assignments and grants
that are still being committed, so it does no harm if a credit frame repeats or arrives late.
"""

import asyncio
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Protocol

from tocsin_node.core.command import JoinHost
from tocsin_node.core.model import JobSpec, Run
from tocsin_node.leader.dispatch import features, prefetch
from tocsin_node.leader.dispatch.backlogs import Backlogs
from tocsin_node.leader.dispatch.departures import Departures
from tocsin_node.leader.dispatch.failures import Failures
from tocsin_node.leader.dispatch.holders import Holders
from tocsin_node.leader.dispatch.ready import Offer, ReadyOrder
from tocsin_node.leader.dispatch.returns import Returns
from tocsin_node.leader.leases import Leases

ASKED_MAX = 1_000  # most unanswered drain requests that are remembered
FRAME_BYTES_MAX = 1024 * 1024  # assignments with more payload bytes are split into frames
SUMMARY_EVENT_BYTES = 2_048
DEFAULTS_BYTES = 16 * 1024  # the most that the defaults of a job's parameters can take
BACKLOG_BYTES_MAX = 4 * 1024 * 1024  # a worker with more unsent payload bytes gets no runs
# An `Offer` (the queues, handlers and features that a worker serves) is kept after its last worker
# leaves, for up to this many offers. Adding or removing an offer regroups the ready runs, so
# keeping it saves that work when the worker reconnects.
UNUSED_OFFERS_MAX = 64
WITHHELD_MS_MAX = 30_000  # a worker with no lease and no credit for longer is stuck
RESTING_TURNS = 2**60  # puts a resting worker after the equally loaded ones that need no prompt
AVOIDED_LOAD = 2**19  # puts a worker that releases or fails runs after others with a free slot
AVOIDED_MS = 60_000  # for this long, which outlasts the backoff of those runs
PREFETCH_LOAD = 2**20  # puts a worker that can only prefetch after those with a free slot

# a leased run, its job definition without the payload, and the payload
Assigned = tuple[Run, JobSpec, bytes]


class WorkerStream(Protocol):
    """The outgoing side of a session. No method waits for its frame to be delivered."""

    def assign(self, seq: int, runs: Sequence[Assigned], *, prefetched: bool) -> None:
        """Sends the worker a frame of runs that have been leased to it."""

    def cancel(self, run: str, attempt: int, token: int, reason: str) -> None:
        """Asks the worker to cancel an attempt."""

    def drain(self, reason: str, deadline_ms: int | None) -> None:
        """Asks the worker to finish its runs and exit, within the deadline if there is one."""

    def prompt(self) -> None:
        """Asks a resting worker for a heartbeat, and sets `Session.prompted`."""

    def report_backlog(self, *, ready: bool) -> None:
        """Tells a worker that serves several shards whether this shard has ready runs for it."""

    def backlog_bytes(self) -> int:
        """Returns the total size of the payloads that are queued for sending to the worker."""

    def redirect(self) -> None:
        """Redirects the worker to the next leader and closes the stream."""

    def replaced(self) -> None:
        """Closes the stream because the worker process has opened a newer one."""


@dataclass(slots=True, eq=False)
class Session:
    """The leader's record of one connection from a worker process."""

    worker_id: str
    instance_id: str
    queues: tuple[str, ...]
    handlers: tuple[str, ...]
    slots: int
    sdk: str
    labels: Mapping[str, str]
    stream: WorkerStream
    features: frozenset[str] = frozenset()
    host: str = ""
    machine: str = ""  # reported even by a worker that joins no roster; "" if unknown
    # The command that would add the worker's host to the roster, if the roster was too full to
    # accept it. `host` is then empty.
    refused_join: JoinHost | None = None
    reads_shards: bool = False  # if False, the worker serves only the shard that it is connected to
    has_backlog: bool = False  # whether the worker was last told that ready runs wait for it
    last_heartbeat_time_ms: int = 0
    draining: bool = False
    drain_deadline_ms: int | None = None  # as reported by the worker; None means no deadline
    quiet: bool = False  # the worker's heartbeats are overdue, so it may be frozen
    reads_pace: bool = False
    reads_ready_in: bool = False
    resting: bool = False  # it is paced and was not heard lately, so it is prompted before a grant
    prompted: bool = False  # it has not answered a prompt yet
    is_away: bool = False  # it has no stream, but is expected; see `Returns` and `Standbys`
    # When it was sent its last two assignments, on the monotonic clock.
    assigned_ms: tuple[float, float] = (-math.inf, -math.inf)
    has_lone_start: bool = False  # the last run that it was granted starts alone; see `LoneStarts`
    lone_allowance_ms: int = 0  # when its allowance of such runs is full again, on the same clock
    stuck: int = 0  # slots taken by handlers that have outlasted their leases
    # By run, when its reported progress last rose. All sessions share the table of `Holders`.
    progress_times_ms: Mapping[str, int] = field(default_factory=dict)
    withheld_since_ms: int | None = None  # since when it has had no lease and no credit
    credit: int = 0  # free slots as last reported by the worker; 0 until its first report
    prefetches: bool = False
    prefetch: int = 0  # how many runs it takes beyond `credit`, to wait for a slot
    prefetch_handlers: frozenset[str] = frozenset()
    granting: int = 0
    granting_bytes: int = 0
    seq: int = 0  # sequence number of the last `Assignments` frame
    # The `Assignments` frames that the worker has not acknowledged yet, oldest first, as (sequence
    # number, number of runs, fencing token).
    unseen: deque[tuple[int, int, int]] = field(default_factory=deque)
    unseen_items: int = 0
    turn: int = 0  # round-robin position: of equally loaded sessions, the lowest gets runs next
    # The queues, handlers and features that the worker serves. None before `Sessions.attach` and
    # after the session ends.
    offer: Offer | None = None

    def free(self) -> int:
        if self.draining or self.quiet:
            return 0
        return self.credit - self.unseen_items - self.granting

    def room(self) -> int:
        """How many more runs the worker takes, in free slots or prefetched."""
        if self.draining or self.quiet:
            return 0
        return self.credit + self.prefetch - self.unseen_items - self.granting

    def free_bytes(self) -> int:
        return BACKLOG_BYTES_MAX - self.stream.backlog_bytes() - self.granting_bytes

    def serves(self, run: Run, payload: bytes) -> bool:
        offers = run.template.queue in self.queues and run.template.handler in self.handlers
        return offers and self.features.issuperset(features.required_by(run, payload))

    @property
    def machine_name(self) -> str:
        """The name that the workers of one machine share; "" if it is unknown."""
        return self.host or self.machine

    @property
    def has_joined(self) -> bool:
        """Whether the worker's host has been accepted into the roster for `each_host` jobs."""
        return features.host_feature(self.host) in self.features

    def has_room(self) -> bool:
        return self.room() > 0 and self.free_bytes() > 0

    def send(self, runs: list[Assigned], total_bytes: int, *, prefetched: bool = False) -> None:
        """Sends granted runs to the worker, in several frames if they are too large for one."""
        for frame in _frames(runs) if total_bytes > FRAME_BYTES_MAX else (runs,):
            self.seq += 1
            self.unseen.append((self.seq, len(frame), frame[0][0].last_token))
            self.unseen_items += len(frame)
            self.stream.assign(self.seq, frame, prefetched=prefetched)


@dataclass(frozen=True)
class WorkerInfo:
    """The status of a worker that is connected to this leader."""

    worker_id: str
    instance_id: str
    queues: tuple[str, ...]
    handlers: tuple[str, ...]
    slots: int
    busy: int  # see `Sessions.busy`
    last_heartbeat_time_ms: int  # UTC milliseconds
    draining: bool
    sdk: str
    labels: Mapping[str, str]
    host: str = ""
    stuck: int = 0
    failing_handlers: tuple[str, ...] = ()


Ranked = tuple[float, int, Session]  # the fraction of slots in use, `Session.turn`, and the session


@dataclass(slots=True)
class _Fleet:
    """The sessions with the same queues, handlers and features, ordered by load."""

    # The valid item of each session in `heap`, or None if the session has no free slot.
    ranks: dict[Session, Ranked | None] = field(default_factory=dict)
    # an item is outdated unless it is also in `ranks`
    heap: list[Ranked] = field(default_factory=list)
    # sessions whose place in `heap` must be recomputed
    changed: set[Session] = field(default_factory=set)


# A function that returns the worker sessions that serve a queue and handler. It returns None on a
# node that is not the leader.
Serving = Callable[[str, str], Sequence[Session] | None]


class Sessions:
    """The worker sessions that this leader has accepted in the current term.

    Args:
        wake: called when a worker may be able to take more runs.

    Attributes:
        watchers: events that are set when a session starts, ends or begins to drain.
        by_host: the sessions that have a host name, by queue and host.
        on_hosts: called when `by_host` or the roster has changed.
        on_old_worker: called with each new session whose worker does not support shards.
        on_acknowledged: called when a worker in a crowd has acknowledged an assignment.
    """

    def __init__(
        self,
        ready: ReadyOrder,
        holders: Holders,
        leases: Leases,
        returns: Returns,
        wake: Callable[[], None],
    ) -> None:
        self.returns = returns
        self.departures = Departures()
        self.failures = Failures()
        self.prefetch_pauses = prefetch.Pauses()
        self._ready = ready
        self._holders = holders
        self._leases = leases
        self._wake = wake
        self.watchers: set[asyncio.Event] = set()
        self.by_host: dict[tuple[str, str], dict[Session, None]] = {}
        self.on_hosts: Callable[[], None] = lambda: None
        self.on_old_worker: Callable[[Session], None] = lambda session: None
        self.on_acknowledged: Callable[[Offer], None] = lambda offer: None
        self.backlogs = Backlogs(wake)
        self._sessions: dict[str, Session] = {}  # by instance id
        self._offers: dict[tuple[frozenset[str], frozenset[str], frozenset[str]], Offer] = {}
        self._fleets: dict[Offer, _Fleet] = {}  # has no entry for an `Offer` without sessions
        self._turns = itertools.count(1)
        # The reason and deadline of each drain request that its worker has not confirmed yet, by
        # the worker's instance id.
        self._asked_to_drain: dict[str, tuple[str, int | None]] = {}
        # Until when each worker process is ranked last, in cluster time, soonest first.
        self.avoided: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._sessions.values())

    def __contains__(self, instance_id: object) -> bool:
        return instance_id in self._sessions

    def get(self, instance_id: str) -> Session | None:
        return self._sessions.get(instance_id)

    def machine_of(self, instance_id: str) -> str:
        """The machine of a worker process; "" if it is unknown, or if the process has left."""
        session = self.get(instance_id)
        return "" if session is None else session.machine_name

    def reset(self, ready: ReadyOrder) -> None:
        """Disconnects every worker when the term ends. `ready` is the next term's `ReadyOrder`."""
        for session in list(self):
            session.offer = None
            session.stream.redirect()
        self._ready = ready
        self.departures = Departures()  # They may return to another leader.
        self.failures = Failures()
        self.by_host.clear()
        self.backlogs.clear()
        for table in (self._sessions, self._offers, self._fleets, self._asked_to_drain):
            table.clear()

    def attach(self, session: Session) -> None:
        """Adds a session, and ends an older one of the same worker process."""
        if (older := self.get(session.instance_id)) is not None:
            self.detach(older)
            older.stream.replaced()
        self._sessions[session.instance_id] = session
        session.progress_times_ms = self._holders.progress_times_ms
        self.returns.forget(session.instance_id)
        self.departures.forget(session.worker_id, session.queues)
        if self._holders.count(session.instance_id):  # It is back before its leases have expired.
            self.prefetch_pauses.cancel(session.queues, session.instance_id)
        for queue in session.queues if session.host else ():
            self.by_host.setdefault((queue, session.host), {})[session] = None
            self.on_hosts()
        names = _offer_names(session)
        if names not in self._offers:
            self._drop_unused_offers()
            self._offers[names] = Offer(*names)
            self._ready.add_offer(self._offers[names])
        session.offer, session.turn = self._offers[names], next(self._turns)
        self._fleets.setdefault(session.offer, _Fleet()).ranks[session] = None
        for run in self._holders.held_by(session.instance_id):
            self._holders.forward_cancel(run, session.stream.cancel, again=True)
        if (asked := self._asked_to_drain.get(session.instance_id)) is not None:
            session.stream.drain(*asked)
        if not session.reads_shards:
            self.on_old_worker(session)
        self._notify_watchers()
        self._wake()

    def detach(self, session: Session) -> None:
        """Removes a session. Its leases remain, so the worker can reconnect and renew them."""
        offer, session.offer = session.offer, None
        if offer is None:
            return
        fleet = self._fleets[offer]
        del self._sessions[session.instance_id], fleet.ranks[session]
        fleet.changed.discard(session)
        self.departures.add(self.info(session))
        if self._holders.count(session.instance_id) and not session.draining:
            heard_ms = session.last_heartbeat_time_ms
            self.prefetch_pauses.begin(session.queues, session.instance_id, heard_ms)
        self.backlogs.forget(session, offer)
        for queue in session.queues if session.host else ():
            del self.by_host[queue, session.host][session]
            if not self.by_host[queue, session.host]:
                del self.by_host[queue, session.host]
            self.on_hosts()
        if not fleet.ranks:
            del self._fleets[offer]
        self._notify_watchers()

    def _drop_unused_offers(self) -> None:
        if len(self._offers) - len(self._fleets) >= UNUSED_OFFERS_MAX:
            unused = [names for names, offer in self._offers.items() if offer not in self._fleets]
            for names in unused[:UNUSED_OFFERS_MAX]:
                self._ready.remove_offer(self._offers.pop(names))

    def _notify_watchers(self) -> None:
        for event in self.watchers:
            event.set()

    # -- room and load -----------------------------------------------------------------------------

    def credit(self, session: Session, *, slots: int, seen_assign_seq: int) -> list[int]:
        """Records a worker's free slots, which reflect its assignments up to `seen_assign_seq`.

        Returns:
            The fencing tokens whose leases this report confirms, because the worker has now
                acknowledged all its assignments with those tokens.
        """
        session.credit = slots
        unseen, confirmed = session.unseen, []
        while unseen and unseen[0][0] <= seen_assign_seq:
            _, items, token = unseen.popleft()
            session.unseen_items -= items
            is_last_frame = not unseen or unseen[0][2] != token
            if is_last_frame and self._leases.received(token, session.instance_id):
                confirmed.append(token)
            if self._ready.crowd.has_open_turns and session.offer is not None:
                self.on_acknowledged(session.offer)
        self.reconsider(session)
        return confirmed

    def reconsider(self, session: Session) -> None:
        """Rechecks a session for dispatch. Call it when its load changes or it may have room."""
        if (offer := session.offer) is not None:
            self._fleets[offer].changed.add(session)
            if session.has_backlog and session.free() > 0:
                self.backlogs.check(session)
            if session.room() > 0 and (offer.item_ids or offer.notified):
                self._ready.candidates[offer] = None
                self._wake()

    def rerank(self, session: Session) -> None:
        """Call this when a session begins to rest or is prompted."""
        if session.offer is not None:
            self._fleets[session.offer].changed.add(session)

    def step_aside(self, session: Session) -> None:
        """Hides a session from `least_loaded`, until `rerank` or a change of its load."""
        assert session.offer is not None, "a detached session was ranked"
        fleet = self._fleets[session.offer]
        fleet.ranks[session] = None
        fleet.changed.discard(session)

    def avoid(self, instance_id: str, now_ms: int) -> None:
        """For `AVOIDED_MS`, gives a worker process only the runs that no other has a slot for."""
        self.avoided.pop(instance_id, None)
        self.avoided[instance_id] = now_ms + AVOIDED_MS

    def expire_avoided(self, now_ms: int) -> None:
        while self.avoided:
            instance_id, until_ms = next(iter(self.avoided.items()))
            if until_ms > now_ms:
                return
            del self.avoided[instance_id]
            if (session := self.get(instance_id)) is not None:
                self.rerank(session)

    def is_first(self, session: Session, *, among: int = 1) -> bool:
        """Whether under `among` older sessions have the same queues, handlers and features."""
        offer = session.offer or self._offers.get(_offer_names(session))
        fleet = self._fleets.get(offer) if offer else None
        if fleet is None or len(fleet.ranks) < among:
            return True
        first = itertools.islice(fleet.ranks, among)
        return any(each.instance_id == session.instance_id for each in first)

    def adds_capacity(self, session: Session) -> bool:
        """Whether a worker could take ready runs for which no connected one has a free slot."""
        queues, handlers, own = _offer_names(session)
        offer = Offer(queues, handlers, own | {features.host_feature(session.host)})
        pools = self._ready.pools_with_runs(offer)
        return any(not any(map(self.has_free_slot, pool.offers)) for pool in pools)

    def has_free_slot(self, offer: Offer) -> bool:
        return (found := self.least_loaded(offer)) is not None and found[2].free() > 0

    def expects_runs(self, session: Session, *, soon: bool = True) -> bool:
        """Whether a grant to the session is in flight, or the dispatcher will consider it."""
        is_candidate = session.offer in self._ready.candidates
        is_candidate &= not (soon and self._ready.crowd.is_active)
        return session.granting > 0 or (is_candidate and session.room() > 0)

    def end_turn(self, session: Session) -> None:
        """Puts a session that was just given runs last among the sessions with equal load."""
        assert session.offer is not None, "runs were picked for a detached session"
        session.turn = next(self._turns)
        self._fleets[session.offer].changed.add(session)

    def least_loaded(self, offer: Offer) -> Ranked | None:
        """Returns the least loaded session that has this `Offer`, or None if all are full."""
        fleet = self._fleets.get(offer)
        if fleet is None:
            return None
        ranks, heap = fleet.ranks, fleet.heap
        while fleet.changed:
            session = fleet.changed.pop()
            busy = self._holders.count(session.instance_id) + session.granting
            turn = session.turn + RESTING_TURNS if session.resting else session.turn
            load = busy / session.slots + (0 if session.free() > 0 else PREFETCH_LOAD)
            if session.instance_id in self.avoided:
                load += AVOIDED_LOAD
            ranked = (load, turn, session) if session.room() > 0 and not session.prompted else None
            ranks[session] = ranked
            if ranked is not None:
                heappush(heap, ranked)
        if len(heap) > 4 * len(ranks):
            heap[:] = sorted(filter(None, ranks.values()))
        while heap:
            session = heap[0][2]
            if ranks.get(session) is heap[0] and session.has_room():
                return heap[0]
            heappop(heap)
        return None

    # -- draining and listing ----------------------------------------------------------------------

    def ask_to_drain(self, session: Session, reason: str, deadline_ms: int | None) -> None:
        """Asks a worker process to drain, and repeats that in later sessions until it confirms.

        A frozen worker loses its session, and with it any request that it has not read.
        """
        asked = self._asked_to_drain
        asked.pop(session.instance_id, None)
        if len(asked) >= ASKED_MAX:
            del asked[next(iter(asked))]
        asked[session.instance_id] = reason, deadline_ms
        session.stream.drain(reason, deadline_ms)

    def drain(self, session: Session, deadline_ms: int | None = None) -> None:
        """Stops assigning runs to a session whose worker has reported that it is draining."""
        self._asked_to_drain.pop(session.instance_id, None)
        session.draining = True
        session.drain_deadline_ms = deadline_ms
        self._notify_watchers()

    def of_worker(self, worker_id: str) -> list[Session]:
        """The sessions of all processes with this worker id."""
        return [each for each in self._sessions.values() if each.worker_id == worker_id]

    def count(self, queues: frozenset[str] | None) -> int:
        """How many workers serve any of these queues. None counts all workers."""
        if queues is None:
            return len(self)
        fleets = filter(None, map(self._fleets.get, self._ready.offers_on(queues)))
        return sum(len(fleet.ranks) for fleet in fleets)

    def serving(self, queue: str, handler: str) -> list[Session]:
        """The workers that offer a handler on a queue, including those that will reconnect."""
        return [*self.attached(queue, handler), *self.returns.serving(queue, handler)]

    def attached(self, queue: str, handler: str) -> Iterator[Session]:
        """As `serving`, but only the workers that have a session or a standby."""
        return self.of_offers(self._ready.offers_for(queue, handler))

    def of_offers(self, offers: Iterable[Offer]) -> Iterator[Session]:
        for fleet in filter(None, map(self._fleets.get, offers)):
            yield from fleet.ranks

    def workers(self) -> list[WorkerInfo]:
        """All connected workers, sorted. This is too slow for the event loop of a large fleet."""
        return sorted(map(self.info, self), key=lambda each: (each.worker_id, each.instance_id))

    def info(self, session: Session) -> WorkerInfo:
        """The current status of a connected worker."""
        return WorkerInfo(
            session.worker_id,
            session.instance_id,
            session.queues,
            session.handlers,
            session.slots,
            self.busy(session),
            session.last_heartbeat_time_ms,
            session.draining,
            session.sdk,
            session.labels,
            session.host,
            session.stuck,
            self.failures.failing_handlers(session),
        )

    def busy(self, session: Session) -> int:
        """Counts a worker's leases, without the prefetched runs that wait for a slot."""
        count = self._holders.count(session.instance_id)
        return min(count, session.slots) if session.prefetches else count

    def count_stuck(self, session: Session, reported: int) -> None:
        """Records a heartbeat's stuck slots, or infers them for a worker that reports none."""
        now_ms = session.last_heartbeat_time_ms
        session.stuck = min(max(reported, 0), session.slots)
        # A worker that reads shards may be using its slots for another one.
        if session.reads_shards or session.credit or session.draining or self.busy(session):
            session.withheld_since_ms = None
        elif session.withheld_since_ms is None:
            session.withheld_since_ms = now_ms
        elif now_ms - session.withheld_since_ms > WITHHELD_MS_MAX:
            session.stuck = session.slots

    def awaits_slot(self, run: str, instance_id: str) -> bool:
        """Whether a leased run is prefetched. Runs are assumed to start in the order of grants."""
        if (session := self.get(instance_id)) is None or not session.prefetches:
            return False
        return self._holders.is_beyond(run, instance_id, session.slots)

    def gone(self, queue: str, now_ms: int) -> list[WorkerInfo]:
        """The workers that have left a queue and are not expected back, the latest first."""
        left = self.departures.of(queue, now_ms)
        return [each for each in left if not self.returns.awaits_process(each.instance_id)]

    def lost(self) -> list[str]:
        """The instance ids of the disconnected workers that hold leases."""
        return list(itertools.filterfalse(self._sessions.__contains__, self._holders))


def _offer_names(session: Session) -> tuple[frozenset[str], frozenset[str], frozenset[str]]:
    return frozenset(session.queues), frozenset(session.handlers), session.features


def extra_bytes(run: Run) -> int:
    """Estimates the most bytes that a run's assignment needs besides payload and checkpoint.

    These bytes are the run's parameters or, for a notification that summarizes events, the events.
    """
    if run.event is not None:
        return len(run.event.events) * SUMMARY_EVENT_BYTES + len(run.event.output.encode())
    return len(run.origin.params) + DEFAULTS_BYTES if run.template.params else 0


def _frames(runs: list[Assigned]) -> Iterator[list[Assigned]]:
    frame: list[Assigned] = []
    frame_bytes = 0
    for assigned in runs:
        run, _, payload = assigned
        size_bytes = len(payload) + len(run.stage.checkpoint) + extra_bytes(run)
        if frame and frame_bytes + size_bytes > FRAME_BYTES_MAX:
            yield frame
            frame, frame_bytes = [], 0
        frame.append(assigned)
        frame_bytes += size_bytes
    yield frame
