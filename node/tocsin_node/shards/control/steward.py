"""The loop at home's leader that surveys the shards, and corrects their members and leaders."""

import asyncio
import logging
from collections.abc import Iterator

from tocsin_node.admission import RequestError
from tocsin_node.core.sharding import HOME
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Replica
from tocsin_node.shards.control.members import Members
from tocsin_node.shards.control.spread import Spread, better_leader
from tocsin_node.shards.control.survey import ShardReport, survey_all
from tocsin_node.shards.procedures import Peers, Procedure
from tocsin_node.shards.process.host import Host

PERIOD_MS = 1_000
ALARM_AFTER_S = 10.0
TRANSFER_TIMEOUT_S = 1.0  # the shard's writes wait meanwhile

log = logging.getLogger("tocsin_node.shards.steward")

TRANSFER = Procedure("transfer", str, str)  # to this member


class Steward(LeaderLoop):
    """Sleeps while there is only home. Call `look` when a shard is added or the host attached."""

    def __init__(self, replica: Replica, peers: Peers, host: Host, members: Members) -> None:
        super().__init__("surveying shards")
        self._replica = replica
        self._peers = peers
        self._host = host
        self._members = members
        self._spread = Spread()
        self._problems: dict[int, tuple[str, float]] = {}  # by shard: what, and since when

    def alarms(self) -> Iterator[str]:
        now_s = self._replica.clock.elapsed_ms() / 1_000
        for problem, since_s in self._problems.values():
            if now_s - since_s > ALARM_AFTER_S:
                yield problem

    async def transfer(self, target: str) -> str:
        """Runs at the leader of the shard that is to hand over."""
        return await self._replica.engine.transfer(target, timeout=TRANSFER_TIMEOUT_S)

    async def place_leader(self, shard_id: int) -> None:
        """Gives a new shard its leader at once, while that delays nothing."""
        surveys = _answered(await survey_all(self._peers, [*self._active(), shard_id]))
        heirs = list(surveys[shard_id].heirs) if shard_id in surveys else []
        if target := better_leader(shard_id, surveys, heirs):
            await self._move(shard_id, target)

    def _on_stop(self) -> None:
        self._spread, self._problems = Spread(), {}

    async def _pass(self) -> None:
        live = [shard.id for shard in self._replica.state.sharding.live()]
        if live == [HOME] or not self._host.is_attached:
            self._problems = {}
            await self._wake.wait(None)
            return
        self._replica.alarms.add("shard", self.alarms, leader_only=True)
        surveys = await survey_all(self._peers, live)
        problems = await asyncio.gather(*(self._correct(*each) for each in surveys.items()))
        now_s, active = self._replica.clock.elapsed_ms() / 1_000, self._active()
        self._problems = {
            shard_id: (problem, self._problems.get(shard_id, ("", now_s))[1])
            for shard_id, problem in zip(live, problems, strict=True)
            if problem and shard_id in active
        }
        answered = {id_: each for id_, each in _answered(surveys).items() if id_ in active}
        if choice := self._spread.choose(answered, now_s):
            await self._move(*choice)
        await self._wake.wait(PERIOD_MS)

    async def _correct(self, shard_id: int, survey: ShardReport | str) -> str:
        if isinstance(survey, str):
            return f"shard {shard_id} has no leader that answers"
        wanted = self._replica.engine.members.committed.addresses
        if shard_id == HOME or survey.members.keys() == wanted.keys():
            return ""
        obstacle = await self._members.send(shard_id)
        return obstacle and f"shard {shard_id} does not have home's members yet: {obstacle}"

    async def _move(self, shard_id: int, target: str) -> None:
        log.info(
            "transferring the leadership of shard %d to %s, which leads fewer", shard_id, target
        )
        try:
            await self._peers.call(shard_id, TRANSFER, target)
        except RequestError as error:
            log.info("shard %d keeps its leader: %s", shard_id, error)

    def _active(self) -> list[int]:
        return [shard.id for shard in self._replica.state.sharding.active()]


def _answered(surveys: dict[int, ShardReport | str]) -> dict[int, ShardReport]:
    return {shard_id: each for shard_id, each in surveys.items() if isinstance(each, ShardReport)}
