"""Decides which workers get a session when the leader cannot serve them all.

A worker that holds leases is always admitted. Others are refused at the limits on sessions and, if
they take no pace, while the event loop is busy. Load is no reason to refuse a paced worker, whose
retries would cost more than its session.

A worker that is needed for imminent runs takes the place of an idle one, so no queue starves. One
that can take ready runs which the others cannot is admitted even if none is idle, unless the leader
is falling behind. Idle workers then give up their places too.
"""

import contextlib
import math
import random
from collections.abc import Callable, Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from tocsin_node.admission import RequestError
from tocsin_node.core.shares import Holdings
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.dispatch.sessions import Session
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import SharedSlice
from tocsin_node.service.access.caller import ANONYMOUS, Caller
from tocsin_node.service.node_limit import NodeLimit, holder
from tocsin_node.service.status import RETRY_AFTER_MS

# The share of its time that the event loop may be busy. The rest is for the refused workers' calls,
# and keeps heartbeats prompt: a worker that waits for an answer starts to search for a leader.
# Ending a session costs time too, so a leader with less in reserve cannot shed its way out.
BUSY_MAX = 0.5
UNPACED_MIN = 200  # so many are admitted at any load, while the leader keeps up
UNPACED_MIN_BEHIND = 100  # the same once it has fallen behind; a slow core cannot serve 200
RECOVERY_MS = 60_000  # for which the lower number stays in force
OPENING_MAX = 200  # sessions between Hello and Welcome; more would time out together
PER_PRINCIPAL_MAX = 2_500
RETRIES_PER_S = 10  # of all refused workers, until the delay reaches its maximum
RETRY_MS_MIN = 1_000
RETRY_MS_MAX = 40_000
LATE_MS = 2_000  # a refused worker that is this late no longer counts as waiting
IDLE_AFTER_MS = 15_000  # since its last assignment
CANDIDATES = 64  # sessions to examine for one that can yield
ALARM_AFTER_MS = 10_000
BEHIND_MS_MAX = 200  # for which frames may queue; a late reply starts a search for a leader
SHED_AT_ONCE = 25

_BUSY = (
    "the leader is too busy for another worker that cannot slow its heartbeats; "
    "run fewer such workers with more slots, or add CPU to the nodes"
)
_ALARM = (
    "the leader is refusing workers, so their runs start late (their logs give the reason); "
    "run fewer with more slots, or add CPU to the nodes"
)

End = Callable[[RequestError], None]


class Admission:
    """The workers that one node has admitted or refused.

    Attributes:
        busy: returns the recent share of its time that the event loop was not idle.
        on_connected: called when a worker that is not relayed begins to use its session.
    """

    def __init__(
        self, replica: Replica, dispatcher: Dispatcher, limit: NodeLimit, frames: SharedSlice
    ) -> None:
        self.busy: Callable[[], float] = lambda: 0.0
        self.on_connected: Callable[[], None] = lambda: None
        self._clock, self._dispatcher, self._limit = replica.clock, dispatcher, limit
        self._unpaced: dict[Session, End] = {}
        self._by_party = Holdings()
        self._frames = frames
        self._waiting: dict[str, int] = {}  # until when each refused instance is expected
        self._refusing_since_ms = self._next_sweep_ms = 0
        self._last_behind_ms = -math.inf
        replica.alarms.add("workers_refused", self._alarms, leader_only=True)

    @contextlib.contextmanager
    def admit(self, session: Session, caller: Caller, end: End) -> Iterator[None]:
        """Holds a place for a session. `end` is called if the session must yield it.

        Raises:
            RequestError: OVERLOADED, with the time to wait.
        """
        dispatcher, instance_id = self._dispatcher, session.instance_id
        older = dispatcher.sessions.get(instance_id)
        is_known = dispatcher.holders.count(instance_id) or (older and not older.is_away)
        if not is_known and (refusal := self._refusal(session, caller)):
            raise self._defer(session, refusal)
        self._by_party.add(caller.party, 1)
        self._waiting.pop(instance_id, None)
        if not session.reads_pace:
            self._unpaced[session] = end
        try:
            with self._limit.count(holder(caller)):
                yield
        finally:
            self._unpaced.pop(session, None)
            self._by_party.add(caller.party, -1)

    def _refusal(self, session: Session, caller: Caller) -> RequestError | None:
        if refusal := self._limit.refusal(holder(caller)):
            return refusal
        if caller is not ANONYMOUS and self._by_party[caller.party] >= PER_PRINCIPAL_MAX:
            text = f"{caller.party} has reached its limit of {PER_PRINCIPAL_MAX} worker sessions"
            return RequestError("OVERLOADED", f"{text}; give further workers another principal")
        connected = len(self._dispatcher.sessions) - len(self._dispatcher.standbys.resting)
        opening = self._limit.total - connected
        if opening >= OPENING_MAX and not self._is_needed(session):
            return RequestError("OVERLOADED", "too many workers are connecting at once")
        if not session.reads_pace and not self._make_room(session):
            return RequestError("OVERLOADED", _BUSY)
        return None

    def _make_room(self, session: Session) -> bool:
        if len(self._unpaced) < self._unpaced_min() or self.busy() < BUSY_MAX:
            return True
        adds_capacity = not self._is_behind() and self._dispatcher.sessions.adds_capacity(session)
        if not (adds_capacity or self._is_needed(session)):
            return False
        if not (idle := self._some_idle()):
            return adds_capacity
        other = min(idle, key=lambda each: (self._is_needed(each), each.turn))
        self._send_away(other)
        return True

    def shed(self) -> None:
        """Ends a few idle sessions if frames keep queueing. Called many times a second."""
        if not self._is_behind():
            return
        self._last_behind_ms = self._clock.elapsed_ms()
        if (excess := len(self._unpaced) - self._unpaced_min()) > 0:
            spare = [each for each in self._some_idle() if not self._is_needed(each)]
            for session in spare[: min(excess, SHED_AT_ONCE)]:
                self._send_away(session)

    def _unpaced_min(self) -> int:
        was_behind = self._clock.elapsed_ms() - self._last_behind_ms < RECOVERY_MS
        return min(UNPACED_MIN, UNPACED_MIN_BEHIND) if was_behind else UNPACED_MIN

    def _is_behind(self) -> bool:
        return self._frames.full_for_ms() > BEHIND_MS_MAX

    def _some_idle(self) -> list[Session]:
        some = random.sample(list(self._unpaced), min(CANDIDATES, len(self._unpaced)))
        return list(filter(self._is_idle, some))

    def _send_away(self, session: Session) -> None:
        self._dispatcher.sessions.detach(session)
        self._unpaced.pop(session)(self._defer(session, RequestError("OVERLOADED", _BUSY)))

    def _is_needed(self, session: Session) -> bool:
        paces, sessions = self._dispatcher.paces, self._dispatcher.sessions
        if (older := sessions.get(session.instance_id)) and older.is_away and older.prompted:
            return True
        is_awaited = paces.has_imminent_runs(session) and sessions.is_first(session)
        return is_awaited or paces.serves_deadline(session)

    def is_working(self, session: Session) -> bool:
        """Whether a worker holds a lease, or was recently given one."""
        return (
            self._clock.elapsed_ms() - session.assigned_ms[1] <= IDLE_AFTER_MS
            or self._dispatcher.holders.count(session.instance_id) > 0
        )

    def _is_idle(self, session: Session) -> bool:
        return (
            session.free() > 0
            and not self.is_working(session)
            and not self._dispatcher.sessions.expects_runs(session, soon=False)
        )

    def _defer(self, session: Session, refusal: RequestError) -> RequestError:
        """Adds a delay to a refusal. It includes jitter, because workers obey it exactly."""
        now_ms, waiting = self._clock.elapsed_ms(), self._count_waiting()
        if not waiting:
            self._refusing_since_ms = now_ms
        longest_ms = min(2 * RETRY_MS_MIN + 1_000 * waiting // RETRIES_PER_S, RETRY_MS_MAX)
        delay_ms = random.randint(longest_ms // 2, longest_ms)  # noqa: S311 - jitter
        self._waiting[session.instance_id] = now_ms + delay_ms + LATE_MS
        self._dispatcher.sessions.returns.expect(session, delay_ms)
        refusal.detail = {**refusal.detail, RETRY_AFTER_MS: str(delay_ms)}
        return refusal

    def _count_waiting(self) -> int:
        if (now_ms := self._clock.elapsed_ms()) >= self._next_sweep_ms:
            self._next_sweep_ms = now_ms + RETRY_MS_MIN
            self._waiting = {key: due for key, due in self._waiting.items() if due > now_ms}
        return len(self._waiting)

    def _alarms(self) -> list[str]:
        has_lasted = self._clock.elapsed_ms() - self._refusing_since_ms >= ALARM_AFTER_MS
        return [_ALARM] if self._count_waiting() and has_lasted else []

    async def metrics(self) -> list[Metric]:
        text = "Refused workers that wait to try again (leader only)."
        return [GaugeMetricFamily("tocsin_workers_refused", text, self._count_waiting())]
