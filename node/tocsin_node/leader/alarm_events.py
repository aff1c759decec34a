"""Writes the leader's alarms to the Raft log, where they become events for subscriptions.

Only a change in the number of alarms of a kind is reported. Their texts are not compared, because a
text can contain a changing measurement.
"""

from tocsin_node.core.command import ReportAlarms
from tocsin_node.core.model import ALARM_WATCHERS
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica

LOOK_MS = 5_000
# A change is reported only once it has lasted this long, so restarting a node causes no event.
LASTS_MS = 30_000
TEXT_CHARS_MAX = 1_024


class AlarmEvents(LeaderLoop):
    """Reports changes in the cluster's alarms. It is idle unless a subscription asks for them."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("alarm events")
        self._replica = replica
        # For each kind of alarm whose number differs from the number last reported, when that
        # difference was first seen.
        self._since: dict[str, int] = {}
        self._idle = False
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        self._since.clear()

    def _on_changes(self, changes: Changes) -> None:
        if self._idle and ALARM_WATCHERS in self._replica.state.subscriptions:
            self._wake.set()

    async def _pass(self) -> None:
        state = self._replica.state
        self._idle = ALARM_WATCHERS not in state.subscriptions
        if self._idle:
            self._since.clear()
            await self._wake.wait(None)
            return
        active, now_ms = await self._active(), self._replica.clock.now_ms()
        self._since = {
            kind: self._since.get(kind, now_ms)
            for kind in sorted({*active, *state.alarms})
            if len(active.get(kind, ())) != _count(self._replica, kind)
        }
        for kind, since_ms in list(self._since.items()):
            # Delay the report while a subscription's namespace is moving to another shard, because
            # that subscription would miss the event.
            is_halted = any(map(state.moves.halts, state.subscriptions.get(ALARM_WATCHERS, ())))
            if now_ms - since_ms >= LASTS_MS and not is_halted:
                texts = active.get(kind, [])
                report = ReportAlarms(kind, len(texts), "\n".join(texts)[:TEXT_CHARS_MAX])
                await self._replica.execute(report, reserved=True)
                del self._since[kind]
        await self._wake.wait(LOOK_MS)

    async def _active(self) -> dict[str, list[str]]:
        active, ask = leader_alarms(self._replica), self._replica.alarms.of_other_shards
        if ask is not None and self._replica.state.sharding.is_sharded:
            for kind, text in await ask():
                active.setdefault(kind, []).append(text)
        return active


def leader_alarms(replica: Replica) -> dict[str, list[str]]:
    """Returns the texts of this leader's alarms by kind, including one per unreachable node."""
    peers = replica.engine.peer_status()
    down = [
        f"node {peer.id} is not connected to the leader" for peer in peers if not peer.reachable
    ]
    return replica.alarms.by_kind(leads=True) | {"nodes": down}


def _count(replica: Replica, kind: str) -> int:
    reported = replica.state.alarms.get(kind)
    return 0 if reported is None else reported.count
