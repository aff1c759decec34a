"""The loop of a shard's leader that sends its outbox to home (see core/rules/sharding/relay.py)."""

import asyncio
import logging
from collections.abc import Iterator

from tocsin_node.admission import RequestError
from tocsin_node.core.command import ConfirmRelayed, RelayEvents
from tocsin_node.core.result import Rejected
from tocsin_node.core.sharding import HOME
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.shards.procedures import Peers, Procedure, Procedures

BATCH_EVENTS = 100
RETRY_MS = 500
ALARM_AFTER_MS = 30_000

FLUSH_OUTBOX = Procedure("flush-outbox", bool, bool)  # returns once the outbox is empty

log = logging.getLogger(__name__)


class EventRelay(LeaderLoop):
    def __init__(self, replica: Replica, peers: Peers, procedures: Procedures) -> None:
        super().__init__("relaying events")
        self._replica = replica
        self._peers = peers
        self._sending = asyncio.Lock()
        self._failing_since_ms: int | None = None  # elapsed time
        replica.subscribe(self._on_changes)
        procedures.add(FLUSH_OUTBOX, self._flush)

    def _on_start(self) -> None:
        self._failing_since_ms = None

    def _on_changes(self, changes: Changes) -> None:
        if changes.state.relay.outbox and self._failing_since_ms is None:
            self._wake.set()

    async def _pass(self) -> None:
        try:
            await self._send_all()
        except RequestError as error:
            if self._failing_since_ms is None:
                log.warning("cannot send events to the home shard: %s; retrying", error.message)
                self._failing_since_ms = self._replica.clock.elapsed_ms()
                self._replica.alarms.add("event_relay", self._alarms, leader_only=True)
            await self._wake.wait(RETRY_MS)
        else:
            self._failing_since_ms = None
            await self._wake.wait(None)

    async def _flush(self, _: bool) -> bool:
        await self._replica.engine.read_barrier()
        await self._send_all()
        return True

    async def _send_all(self) -> None:
        replica = self._replica
        async with self._sending:
            while events := replica.state.relay.batch(BATCH_EVENTS):
                command = RelayEvents(replica.config.shard_id, events)
                if isinstance(result := await self._peers.execute(HOME, command), Rejected):
                    raise RequestError(result.reason, result.message)
                confirming = ConfirmRelayed(events[-1].position)
                (result,) = await replica.execute_many([confirming], reserved=True)
                if isinstance(result, Rejected):  # this shard's schema has yet to follow home's
                    raise RequestError(result.reason, result.message)

    def _alarms(self) -> Iterator[str]:
        since_ms, count = self._failing_since_ms, len(self._replica.state.relay.outbox)
        if since_ms is not None and self._replica.clock.elapsed_ms() - since_ms >= ALARM_AFTER_MS:
            yield (
                f"the home shard does not take events for subscriptions to all namespaces ({count} "
                "waiting); see tocsin shard list"
            )
