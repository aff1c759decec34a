"""Records in the Raft log where cluster time comes from, and logs alarms about unfit nodes.

A term's first entry names the source of cluster time. This loop records what changes afterwards: a
majority of the nodes' clocks begins to agree, the time is set forward to match that majority, their
clocks jump too far to follow, or an operator chooses one node's clock. cluster_time.py keeps the
time, and fitness.py decides what is an alarm.
"""

import logging

from tocsin_node.core.command import ClockBase
from tocsin_node.fitness import NodeFitness
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Replica

POLL_MS = 1_000
PROVISIONAL_POLL_MS = 50
# An alarm is logged only after this many passes in a row have found it, because a measurement of a
# peer's clock can be missing briefly.
PASSES_BEFORE_ALARM = 3

log = logging.getLogger(__name__)


async def record_base(replica: Replica, forward_ms: int = 0) -> None:
    """Writes the leader's source of cluster time to the log, which ends any provisional time."""
    clock = replica.clock
    agreed_ms = clock.agreed_ms() if replica.state.is_time_provisional else None
    command = ClockBase(str(clock.source), clock.trusted_node, forward_ms, agreed_ms or 0)
    await replica.execute(command, reserved=True)


class ClockKeeper(LeaderLoop):
    """Records changes of the source of cluster time, and logs clock alarms, while leading."""

    def __init__(self, replica: Replica, fitness: NodeFitness) -> None:
        super().__init__("clock keeper")
        self._replica = replica
        self._fitness = fitness
        # The values last written to the Raft log: the source of cluster time, the node whose clock
        # an operator chose, if any, and the total milliseconds by which the time had been set
        # forward.
        self._logged = ("", "", 0)
        self._seen: dict[str, int] = {}  # consecutive passes in which each alarm was active

    def _on_start(self) -> None:
        base, clock = self._replica.state.base, self._replica.clock
        source = "" if base is None else base.source
        self._logged = (source, "", clock.stepped_ms)
        self._seen.clear()

    async def _pass(self) -> None:
        clock = self._replica.clock
        agreed_ms = clock.agreed_ms()  # reading the clock lets it choose a source of cluster time
        now = (str(clock.source), clock.trusted_node, clock.stepped_ms)
        base = self._replica.state.base
        if base is not None and (*now[:2], self._logged[2]) == (base.source, base.node_id, now[2]):
            self._logged = now
        must_step = self._replica.state.is_time_provisional and agreed_ms is not None
        if now != self._logged or must_step:
            source, node_id, stepped_ms = now
            forward_ms = stepped_ms - self._logged[2]
            if forward_ms:
                log.warning(
                    "cluster time was %g s behind the majority's clocks and is set forward",
                    forward_ms / 1_000,
                )
            else:
                log.warning("cluster time established from source %s %s", source, node_id)
            await record_base(self._replica, forward_ms)
            self._logged = now
        self._log_alarms()
        await self._sleep()

    async def _sleep(self) -> None:
        """Waits for the next pass, which comes early if it can end provisional time."""
        if not self._replica.state.is_time_provisional:
            await self._wake.wait(POLL_MS)
            return
        for _ in range(POLL_MS // PROVISIONAL_POLL_MS):
            await self._wake.wait(PROVISIONAL_POLL_MS)
            if self._replica.clock.agreed_ms() is not None:
                return

    def _log_alarms(self) -> None:
        alarms = self._fitness.alarms(leads=True)
        for alarm in alarms:
            self._seen[alarm] = self._seen.get(alarm, 0) + 1
            if self._seen[alarm] == PASSES_BEFORE_ALARM:
                log.error("alarm: %s", alarm)
        for gone in [alarm for alarm in self._seen if alarm not in alarms]:
            if self._seen.pop(gone) >= PASSES_BEFORE_ALARM:
                log.warning("no longer: %s", gone)
