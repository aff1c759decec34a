"""The loop of home's leader that keeps every other shard's copy up to date."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from tocsin_node.admission import RequestError
from tocsin_node.core.copies import Copied
from tocsin_node.core.result import Rejected
from tocsin_node.core.rules.sharding.copies import marker
from tocsin_node.leader.loop import AFTER_BUG_MS, LeaderLoop, Wake
from tocsin_node.raft.errors import OutcomeUnknown
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.shards.copies.editions import EMPTY, Batch, Edition, capture, commands, difference
from tocsin_node.shards.copies.reading import read_edition
from tocsin_node.shards.procedures import Peers

RECHECK_MS = 5_000  # finds a change whose rule did not wake the loop
RETRY_MS = 500
CONFLICT_MS = 50
ALARM_AFTER_MS = 10_000

log = logging.getLogger(__name__)


@dataclass
class _Target:
    """What this leader knows about one shard."""

    wake: Wake = field(default_factory=Wake)
    edition: Edition | None = None  # None until read, and while an entry's outcome is unknown
    version: int = 0  # that it has confirmed
    behind_since_ms: int | None = None  # elapsed time
    failed: bool = False


class Sender(LeaderLoop):
    """Each shard has its own task, so a shard that does not answer delays no other."""

    def __init__(self, replica: Replica, peers: Peers) -> None:
        super().__init__("copying shared state")
        self._replica = replica
        self._peers = peers
        self._latest = Edition(Copied(), EMPTY)
        self._targets: dict[int, _Target] = {}
        self._marker: object = None
        self._progress = asyncio.Event()  # replaced whenever it is set
        self._comparing = asyncio.Lock()
        self._compared: tuple[object, object, list[Batch]] = (None, None, [])
        self._unsubscribe: Callable[[], None] = lambda: None

    async def confirm(
        self,
        *,
        timeout_s: float,
        shards: Collection[int] | None = None,
        skip_stalled: bool = False,
    ) -> list[int]:
        """Waits until shards have applied everything that this node has applied.

        Args:
            shards: by default all.
            skip_stalled: do not wait for a shard that has already been behind for `timeout_s`.

        Returns:
            The shards that have not confirmed it in time.

        Raises:
            OutcomeUnknown: this node does not lead the home shard, or no longer does.
        """
        version, targets = self.latest().copied.version, self._targets
        wanted = [each for each in (targets if shards is None else shards) if each]
        since_ms = self._replica.clock.elapsed_ms() - timeout_s * 1_000 if skip_stalled else None

        def behind() -> list[int]:
            return [each for each in wanted if each in targets and targets[each].version < version]

        def is_awaited(shard: int) -> bool:
            began_ms = targets[shard].behind_since_ms
            return since_ms is None or began_ms is None or began_ms > since_ms

        unknown = [each for each in wanted if each not in targets]
        for shard in behind():
            targets[shard].wake.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while any(map(is_awaited, behind())):
                    await self._progress.wait()
                    self._require_running(targets)
        return sorted(behind() + unknown)

    def latest(self) -> Edition:
        """What this node has applied. Raises as `confirm`."""
        self._require_running()
        self._publish()
        return self._latest

    def _require_running(self, targets: dict[int, _Target] | None = None) -> None:
        if self._loop is None or (targets is not None and targets is not self._targets):
            raise OutcomeUnknown("the leader changed before every shard had confirmed the change")

    def _on_start(self) -> None:
        self._unsubscribe = self._replica.subscribe(self._on_changes)

    def _on_stop(self) -> None:
        self._unsubscribe()
        self._latest, self._targets = Edition(Copied(), EMPTY), {}
        self._compared = (None, None, [])
        self._notify()

    def _on_changes(self, changes: Changes) -> None:
        if changes.state.sharding.shards and (now := marker(changes.state)) != self._marker:
            self._marker = now
            self._wake.set()

    async def _pass(self) -> None:
        self._publish()
        await self._wake.wait(RECHECK_MS if self._targets else None)

    def _publish(self) -> None:
        """Takes a new edition if anything has changed, and wakes the task of each shard."""
        state = self._replica.state
        others = [each.id for each in state.sharding.live() if each.id]
        for shard in self._targets.keys() - others:
            self._targets.pop(shard).wake.set()
            self._notify()
        if not others:
            return
        tables = capture(state, self._latest.tables)
        if all(rows is self._latest.tables[name] for name, rows in tables.items()):
            return
        self._latest = Edition(Copied(state.index, state.index, state.index), tables)
        for shard in others:
            if (target := self._targets.get(shard)) is None:
                target = self._targets[shard] = _Target()
                self._replica.alarms.add("shard_copies", self._alarms, leader_only=True)
                self._tasks.spawn(self._follow(shard, target), f"copying to shard {shard}")
            if target.behind_since_ms is None:
                target.behind_since_ms = self._replica.clock.elapsed_ms()
            target.wake.set()

    async def _follow(self, shard: int, target: _Target) -> None:
        while self._targets.get(shard) is target:
            if target.version >= self._latest.copied.version:
                target.behind_since_ms = None
                await target.wake.wait(None)
                continue
            try:
                await self._send(shard, target)
            except RequestError as error:
                if error.reason == "STALE_PLAN":  # the shard has fetched a copy itself
                    await target.wake.wait(CONFLICT_MS)
                    continue
                is_active = any(each.id == shard for each in self._replica.state.sharding.active())
                if is_active and not target.failed:
                    log.warning("cannot copy shared state to shard %d: %s", shard, error.message)
                    target.failed = True
                await target.wake.wait(RETRY_MS)
            except Exception:
                log.exception("copying to shard %d: internal error; retrying", shard)
                await asyncio.sleep(AFTER_BUG_MS / 1_000)

    async def _send(self, shard: int, target: _Target) -> None:
        known, target.edition = target.edition or await read_edition(self._peers, shard), None
        latest = self._latest
        batches = await self._difference(known, latest)
        for command in commands(batches, revision=known.copied.revision, source=latest.copied):
            result = await self._peers.execute(shard, command)
            if isinstance(result, Rejected):
                raise RequestError(result.reason, result.message)
        if target.failed:
            log.info("shard %d has caught up with the shared state", shard)
        copied = replace(latest.copied, revision=known.copied.revision + len(batches))
        target.edition, target.version = Edition(copied, latest.tables), copied.version
        target.behind_since_ms, target.failed = self._replica.clock.elapsed_ms(), False
        self._notify()

    async def _difference(self, old: Edition, new: Edition) -> list[Batch]:
        """Most shards hold the same edition, so the last comparison is reused."""
        async with self._comparing:
            before, after, batches = self._compared
            if before is not old.tables or after is not new.tables:
                batches = await difference(old.tables, new.tables, TimeSlice(self._replica.clock))
                self._compared = old.tables, new.tables, batches
            return batches

    def _alarms(self) -> Iterator[str]:
        since_ms = self._replica.clock.elapsed_ms() - ALARM_AFTER_MS
        for shard in self._replica.state.sharding.active():
            target = self._targets.get(shard.id)
            if target and target.behind_since_ms is not None and target.behind_since_ms <= since_ms:
                yield (
                    f"shard {shard.id} has not confirmed the newest access rules, and may still "
                    "accept revoked tokens; see tocsin shard list"
                )

    def _notify(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()
