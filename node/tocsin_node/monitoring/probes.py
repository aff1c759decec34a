"""Liveness and readiness of a node, sampled on its event loop and read from any thread."""

import asyncio

from tocsin_node.monitoring.coverage import awaits_standbys
from tocsin_node.replica import Replica

SAMPLE_S = 0.25
UNREADY_AFTER_S = 5.0
DEAD_AFTER_S = 60.0


class Probes:
    """Each probe returns why it fails, or an empty string. Anyone may read these reasons."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._clock = replica.clock
        self._sampled_ms = self._clock.elapsed_ms()
        self._unready = "starting"
        self._awaits_standbys = False
        self._target_index: int | None = None

    def liveness(self) -> str:
        """Ignores the other nodes: restarting the survivors cannot bring back a quorum."""
        return self._stalled(DEAD_AFTER_S)

    def readiness(self) -> str:
        return self._stalled(UNREADY_AFTER_S) or self._unready

    def standbys(self) -> str:
        """Not part of readiness, because workers may be unable to reach an unready node."""
        return self.readiness() or ("awaiting standbys" if self._awaits_standbys else "")

    async def run(self) -> None:
        try:
            while True:
                self._awaits_standbys = awaits_standbys(self._replica.engine)
                self._sampled_ms, self._unready = self._clock.elapsed_ms(), self._sample()
                await asyncio.sleep(SAMPLE_S)
        finally:
            self._unready = "stopping"

    def _stalled(self, limit_s: float) -> str:
        stalled = self._clock.elapsed_ms() - self._sampled_ms > limit_s * 1_000
        return "event loop stalled" if stalled else ""

    def _sample(self) -> str:
        engine = self._replica.engine
        if not engine.has_vote:
            return "rejoining"
        if engine.leader_id is None:
            self._target_index = None
            return "no leader"
        if self._replica.state.term < engine.term:
            return "catching up"
        # A fixed target, so that a burst of writes does not make every follower unready.
        self._target_index = self._target_index or engine.leader_commit_index
        return "" if 0 < self._target_index <= engine.applied_index else "catching up"
