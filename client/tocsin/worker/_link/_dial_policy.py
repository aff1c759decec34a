"""Decides which node a worker dials, when, and how long it waits for an answer. Does no I/O.

`Connection` reports each dial, welcome, call and failure here, and carries out the decisions.
docs/internals/pacing.md gives the reason for each rule. All durations are in seconds.

    STARTING ──welcomed──► CONNECTED ──begin_dial──► RETURNING
                               ▲                         │
                               └────────welcomed─────────┘
"""

import enum
import math
import random
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from tocsin._transport.link import SUSPECT_AFTER, Link
from tocsin._transport.retry import Again, Failure
from tocsin.worker._lease import CONFIRM_WITHIN, Lease
from tocsin.worker._link._old_links import OldLinks
from tocsin.worker._pace import Pace

FIRST_FRAME_WITHIN = 3.0  # the wait for a node's first frame after dialling it
CROWDED_FIRST_FRAME_WITHIN = 10.0  # the same, while many workers may be returning
PATIENT_LEASE_MIN = 20.0  # a shorter lease could end during the waits of a crowd
SILENCE_MAX = 3.0  # the time without a frame after which another node is dialled
DIALS_PER_TURN = 4  # after this many failed dials, an idle paced worker waits for its turn again
SLOW_DIALS_MAX = 2  # after this many slow dials, a worker assumes that it is in a crowd
FIRST_TURN_MAX = 30.0  # the longest back-off of a worker that has never had a session
# The longest pause between dials just after a stream has ended. Reconnecting quickly lets a new
# leader confirm the leases that the worker was just assigned.
URGENT_PAUSE_MAX = 0.2
# The range of times for which a worker with standbys waits for a call. Its connections are open,
# so nothing else would keep a fleet's dials from delaying the election.
CALL_WITHIN = 1.0, 3.0
# While the leader reports a crowd, this fraction of `Pace.fleet_return` is added to that wait.
# It grows with the fleet, as does the time that a new leader needs to call everyone.
CROWDED_CALL_FRACTION = 0.15, 0.25
# In such a crowd, a silent leader is probably busy, and a successor would call. A worker with all
# its standbys therefore stays for this long, unless a lease has less than the next left.
CROWDED_SILENCE_MAX = 8.0
CROWDED_LEASE_LEFT_MIN = 15.0


class State(enum.Enum):
    STARTING = enum.auto()  # No leader has accepted a stream yet.
    CONNECTED = enum.auto()  # A leader accepted the latest stream, which may have ended since.
    RETURNING = enum.auto()  # The worker has had a session, and has dialled again.


class Pause(NamedTuple):
    """The wait before the next dial."""

    seconds: float
    awaits_turn: bool = False  # The worker lets others go first, so it closes its idle channels.


class OpenStandbys(Protocol):
    """What the policy reads of `Standbys`."""

    @property
    def nodes(self) -> Mapping[Link, str]: ...

    def are_majority(self, links: Collection[Link]) -> bool: ...

    def are_complete(self) -> bool: ...

    def shortcut(self, session: Link, leader: str) -> Link | None: ...


class DialPolicy:
    """What one session has learned about reaching its leader, and what it should try next.

    Args:
        pace: returns the leader's latest pace, or None in a small fleet.
        leases: returns the session's leases.
        is_idle: returns whether the session has no leases, attempts or reports.

    Attributes:
        link: the connection of the latest stream.
        term: the term of the latest welcome or call.
        leader_id: the leader of the latest session.
        is_relayed: whether another process relayed that session to the leader.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        standbys: OpenStandbys,
        *,
        pace: Callable[[], Pace | None],
        leases: Callable[[], list[Lease]],
        is_idle: Callable[[], bool],
    ) -> None:
        self._clock = clock
        self._standbys = standbys
        self._pace = pace
        self._leases = leases
        self._is_idle = is_idle

        self.state = State.STARTING
        self.link: Link | None = None
        self.term = 0
        self.leader_id = ""
        self.is_relayed = False
        self._call: Link | None = None  # of a leader whose call is yet to be answered
        self._shortcut: tuple[Link, int] | None = None  # the last that was tried, and in which term
        self._left_silent: set[Link] = set()  # those given up just before the latest session
        self._dial_time = clock()
        self._session_end_time = -math.inf

        # The search since the latest session. A welcome resets these.
        self._dials_left = 0  # before the next wait for this worker's turn
        self._slow_dials = 0
        self._timed_out: set[str] = set()  # nodes
        self._old_links = OldLinks()

    # Calls from a leader

    def is_outdated(self, term: int) -> bool:
        return term < self.term

    def called(self, link: Link, term: int) -> bool:
        """Records a leader's call. Returns whether to end the dial or session in progress.

        A call of the session's own term is kept, since it can overtake the session's end.
        """
        is_connected = self.state is State.CONNECTED
        interrupts = term > self.term if is_connected else link is not self.link
        self._call, self.term = link, term
        self._old_links.answered(link)
        self._left_silent.discard(link)
        return interrupts

    def is_called(self) -> bool:
        return self._call in self._standbys.nodes

    def take_call(self) -> Link | None:
        """Returns the connection of the leader that has called, unless its standby has ended."""
        link = self._call if self.is_called() else None
        self._call = None
        if link is not None:
            self._dials_left = DIALS_PER_TURN
        return link

    # Dialling

    def begin_dial(self) -> bool:
        """Records the start of a dial. Returns whether it is the first after a session."""
        self._dial_time = self._clock()
        if self.state is not State.CONNECTED:
            return False
        self.state = State.RETURNING
        return True

    def standby_to_ask(self, leader: str | None, *, is_first: bool) -> Link | None:
        """A standby's connection, on which to look for the leader without opening another.

        Those of a minority get only the first dial after a session, as they may be cut off.

        Args:
            leader: the node that the pool believes to lead.
        """
        nodes = self._standbys.nodes
        live = [each for each in nodes if each.node not in self._timed_out]
        avoided = {self.link, *self._old_links.given_up}
        others = [each for each in live if each not in avoided]
        if is_first and leader in (None, self.leader_id) and not self.is_relayed:
            others = [each for each in others if nodes[each] != self.leader_id]
        elif leader is not None or not self._standbys.are_majority(live):
            return None
        others = [each for each in others if each not in self._left_silent] or others
        return random.choice(others) if others else None  # noqa: S311 - spreads the load

    def trusts_call(self) -> bool:
        """Whether the next dial answers a call, and needs no search even if its answer is slow."""
        return self.is_called() and self._expects_calls()

    def may_search(self) -> bool:
        """Whether a slow answer should make the worker ask the other nodes who leads."""
        return self.state is not State.STARTING and not self._is_in_crowd()

    def dialled(self, link: Link) -> float:
        """Records the connection of a new stream. Returns how long to wait for its first frame."""
        self.link = link
        is_patient = self._is_in_crowd() and link not in self._left_silent
        within = CROWDED_FIRST_FRAME_WITHIN if is_patient else FIRST_FRAME_WITHIN
        return self._old_links.dial_timeout(link, within, self._lease_left())

    def welcomed(self, leader_id: str, term: int, *, is_relayed: bool) -> set[Link]:
        """Records a new session. Returns the connections whose standbys should be replaced."""
        given_up = self._old_links.given_up
        # If the same node still leads, the connections had failed, and not the node.
        stalled = given_up if leader_id == self.leader_id else set()
        self.state = State.CONNECTED
        self.leader_id, self.term, self.is_relayed = leader_id, term, is_relayed
        self._call = None
        self._left_silent = given_up
        self._dials_left = 0
        self._slow_dials = 0
        self._timed_out.clear()
        self._old_links = OldLinks()
        return {link for link in stalled if link is not self.link}

    # Leaving a session

    def is_too_silent(self, silence: float) -> bool:
        # An idle worker waits for its turn on the old stream, since the leader may only be slow.
        return silence > SILENCE_MAX + self.turn() and not self._bears_with_crowd(silence)

    def _bears_with_crowd(self, silence: float) -> bool:
        pace = self._pace()
        if pace is None or not pace.is_crowded or not self._standbys.are_complete():
            return False
        return silence < CROWDED_SILENCE_MAX and self._lease_left() > CROWDED_LEASE_LEFT_MIN

    def take_shortcut(self, session: Link) -> bool:
        """Chooses the standby on the leader for the next session, at a moment without work.

        If the node that relays a session falls silent, there is no new leader to call the worker.
        """
        pace = self._pace()
        if pace is None or pace.ready_in is not None or not self._is_idle():
            return False
        link = self._standbys.shortcut(session, self.leader_id)
        if link is None or self._shortcut == (link, self.term):
            return False
        self._shortcut = link, self.term
        self._call = link
        return True

    def skip_turn(self) -> None:
        """Lets a worker that ends its own session dial at once."""
        self._dials_left = DIALS_PER_TURN + 1

    # After a failed dial or the end of a session. Call these once each, in this order.

    def keeps_channel(self, failure: Failure) -> bool:
        """Whether to dial on the same connection again, because a crowd competes for new ones.

        A silent session, or a second dial that times out, suggests that the connection is dead.
        """
        if failure.code == "DEADLINE_EXCEEDED" and self.state is not State.CONNECTED:
            is_new = failure.node not in self._timed_out and self.link not in self._left_silent
            may_work = is_new and self._can_wait()
            self._timed_out.add(failure.node)
        else:
            may_work = failure.reason == "NOT_LEADER"
        return may_work and self._pace() is not None

    def gives_up_links(self, failure: Failure, links: Collection[Link]) -> bool:
        """Whether to turn to new connections, because the open `links` may all have stalled."""
        link, old = self.link, self._old_links
        if link is None or self.state is State.STARTING:
            return False
        is_silent = failure.code == "DEADLINE_EXCEEDED" and not failure.superseded
        if is_silent and not self.is_called():
            old.timed_out(link)
            old.doubt(links)
            if self.state is State.CONNECTED:
                old.given_up.add(link)
            if not old.are_worth_a_try(self._lease_left()):
                old.give_up()
                return True
        elif self.state is State.CONNECTED:
            old.doubt(each for each in links if each is not self._call)
            if self._call not in (None, link) and self._shortcut != (self._call, self.term):
                old.given_up.add(link)  # Its node has been replaced, and may be frozen.
        elif failure.reason:
            old.answered(link)
        return False

    def pause_after(self, failure: Failure, again: Again, *, unanswered: float = 0.0) -> Pause:
        """The wait before the next dial.

        Args:
            again: the back-off that any call would get after this failure.
            unanswered: how long a heartbeat of the latest session has been without an answer.
        """
        if self.state is State.CONNECTED:
            self._session_end_time = self._clock()
        elif self._was_slow(failure):
            self._slow_dials += 1
            if self.state is State.STARTING and self._is_in_crowd():
                longest = min(self._slow_dials**2, FIRST_TURN_MAX)
                return Pause(random.uniform(again.pause, longest), awaits_turn=True)  # noqa: S311
        for_call = self._wait_for_call(failure)
        pause = self._wait_for_turn(failure, again, unanswered) or self._back_off(failure, again)
        return Pause(max(for_call, pause.seconds), pause.awaits_turn)

    def _was_slow(self, failure: Failure) -> bool:
        """Whether the dial took long, and ended without an answer."""
        if failure.reason or (failure.superseded and self.state is State.STARTING):
            return False
        return self._clock() - self._dial_time >= SUSPECT_AFTER

    def _wait_for_call(self, failure: Failure) -> float:
        is_election = self.state is State.CONNECTED or failure.reason == "NO_LEADER"
        if not (is_election and self._expects_calls()):
            return 0.0
        wait = random.uniform(*CALL_WITHIN)  # noqa: S311 - jitter
        pace = self._pace()
        if pace is not None and pace.is_crowded:
            wait += pace.fleet_return * random.uniform(*CROWDED_CALL_FRACTION)  # noqa: S311
        return min(wait, self._lease_left() / 2)

    def _wait_for_turn(self, failure: Failure, again: Again, unanswered: float) -> Pause | None:
        """Counts a dial of this worker's turn. After the last, returns the wait for the next."""
        turn = self.turn()
        if not turn or failure.reason == "OVERLOADED":
            return None
        self._dials_left -= 1
        if self._dials_left > 0:
            return None
        self._dials_left = DIALS_PER_TURN
        # A stream can break while the worker already waits on it for its turn.
        waited = unanswered if self.state is State.CONNECTED else 0.0
        return Pause(max(again.pause, turn - waited), awaits_turn=True)

    def _back_off(self, failure: Failure, again: Again) -> Pause:
        just_left = self._clock() - self._session_end_time < CONFIRM_WITHIN
        if just_left and failure.code == "UNAVAILABLE":
            return Pause(min(again.pause, URGENT_PAUSE_MAX))
        return Pause(again.pause)

    # The worker's situation

    def turn(self) -> float:
        """The time by which this worker lets others reach a new leader first."""
        pace = self._pace()
        return pace.return_after if pace is not None and self._is_idle() else 0.0

    def _is_in_crowd(self) -> bool:
        """Whether so many workers may return with this one that impatience would swamp the nodes.

        Each search for a leader, and each dial that times out, costs new TLS handshakes. A worker
        with a standby on every voter needs no search, because any new leader will call it.
        """
        is_slow = self._slow_dials >= SLOW_DIALS_MAX
        if self.state is State.STARTING:
            return is_slow
        # A worker with the first turn is impatient only until the crowd has caught up with it.
        pace = self._pace()
        is_crowded = pace is not None and (is_slow or pace.return_after > 0)
        return (is_crowded or self._standbys.are_complete()) and self._can_wait()

    def _expects_calls(self) -> bool:
        """Whether the next leader will probably call this worker, and its leases allow the wait."""
        return self._standbys.are_majority(self._standbys.nodes) and self._can_wait()

    def _can_wait(self) -> bool:
        return all(each.duration >= PATIENT_LEASE_MIN for each in self._leases())

    def _lease_left(self) -> float:
        """The time until the first lease ends, of those that can still be renewed."""
        now = self._clock()
        deadlines = [each.deadline for each in self._leases() if each.deadline > now]
        return min(deadlines, default=math.inf) - now
