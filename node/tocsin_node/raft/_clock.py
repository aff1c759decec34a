"""Clock pings: each node asks its peers once a second for their wall time and fitness to lead.

The round trip is measured on this node's monotonic clock. The measurements, and the cluster time in
the leader's heartbeats, are passed to the `NodeClock`, which interprets them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from tocsin_node.raft._frames import Message
from tocsin_node.raft.members import Members

PERIOD_MS = 1_000
# A peer that has not answered yet is pinged at this shorter interval, because a new cluster waits
# for its members' clock readings.
EAGER_PERIOD_MS = 100
# How long a member's report on whether it is fit to lead stays valid.
FRESH_MS = 5_000
# The reason that a node reports when low disk space makes it unfit to lead.
DISK_LOW = "its disk is low on space (see raft.disk_min_free)"


class NodeClock(Protocol):
    """The Raft layer's interface to this node's clock and time zone database."""

    @property
    def tzdata(self) -> str: ...

    def elapsed_ms(self) -> int: ...
    def wall_ms(self) -> int: ...

    def heartbeat_ms(self) -> int | None:
        """The cluster time that a leader sends with each heartbeat; None if it is unknown."""

    def heard(self, cluster_ms: int) -> None:
        """Records the cluster time from a leader's heartbeat."""

    def estimate_ms(self) -> int | None:
        """The cluster time that any member sends with its wall time; None if it is unknown."""

    def inherit(self, cluster_ms: int) -> None:
        """Records a member's estimate, which a restarted node needs if it is elected at once."""

    def measured(self, node_id: str, *, wall_ms: int, round_trip_ms: int) -> None:
        """Records a member's wall time from its reply to a clock ping."""

    def unfit(self) -> Sequence[str]:
        """Returns the reasons why this node should not lead; empty if it is fit to lead."""

    def doubts(self, node_id: str, *, wall_ms: int | None, tzdata: str) -> str:
        """Returns why this node considers another member unfit to lead; empty if it does not.

        Args:
            wall_ms: the wall time that the member has just reported, if any.
        """


@dataclass(frozen=True)
class Fitness:
    """A node's report on itself: any reasons why it should not lead, and its tzdata version."""

    reasons: tuple[str, ...] = ()
    tzdata: str = ""
    standbys: int = 0  # the workers that it could call at once as leader

    @property
    def fit(self) -> bool:
        return not self.reasons


@dataclass(frozen=True)
class Answer:
    """A member's latest reported fitness, and when it arrived."""

    fitness: Fitness
    at_ms: int


class Core(Protocol):
    def is_connected(self, node: Any) -> bool: ...
    def send(self, node: Any, message: Message) -> None: ...


class ClockPings:
    """Sends clock pings to peers, answers theirs, and keeps each peer's latest reply.

    Args:
        fitness: returns this node's own fitness, for its replies.
    """

    def __init__(
        self,
        core: Core,
        members: Members,
        clock: NodeClock,
        *,
        fitness: Callable[[], Fitness],
    ) -> None:
        self._core = core
        self._members = members
        self._clock = clock
        self._fitness = fitness
        self._asked_ms: dict[str, int] = {}
        self._answers: dict[str, Answer] = {}

    def tick(self) -> None:
        """Pings each connected peer that is due for a clock ping. Call it often."""
        now_ms = self._clock.elapsed_ms()
        for peer in self._members.peers:
            if not self._core.is_connected(peer):
                self.forget(peer)
                continue
            period_ms = PERIOD_MS if peer.id in self._answers else EAGER_PERIOD_MS
            if now_ms - self._asked_ms.get(peer.id, -PERIOD_MS) >= period_ms:
                self._asked_ms[peer.id] = now_ms
                self._core.send(peer, {"type": "clock_ping", "sent": now_ms})

    def forget(self, node: Any) -> None:
        """Drops a member's last reply when its connection changes, as it may have restarted."""
        self._answers.pop(node.id, None)

    def handle_ping(self, node: Any, message: Message) -> None:
        fitness = self._fitness()
        pong = {
            "type": "clock_pong",
            "sent": message["sent"],
            "wall": self._clock.wall_ms(),
            "unfit": list(fitness.reasons),
            "tzdata": fitness.tzdata,
            "standbys": fitness.standbys,
        }
        if (cluster_ms := self._clock.estimate_ms()) is not None:
            pong["clock"] = cluster_ms
        self._core.send(node, pong)

    def handle_pong(self, node: Any, message: Message) -> None:
        now_ms = self._clock.elapsed_ms()
        round_trip_ms = now_ms - message["sent"]
        if round_trip_ms < 0:
            return  # This node sent the ping before it last restarted.
        fitness = Fitness(tuple(message["unfit"]), message["tzdata"], message.get("standbys", 0))
        self._answers[node.id] = Answer(fitness, now_ms)
        self._clock.measured(node.id, wall_ms=message["wall"], round_trip_ms=round_trip_ms)
        if "clock" in message:
            self._clock.inherit(message["clock"])

    def of(self, node: Any) -> Fitness | None:
        """A member's reported fitness; None if it has not replied within `FRESH_MS`."""
        answer = self._answers.get(node.id)
        if answer is None or self._clock.elapsed_ms() - answer.at_ms > FRESH_MS:
            return None
        return answer.fitness
