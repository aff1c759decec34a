"""Gives every shard home's members. Only home takes an operator's changes.

Home's leader keeps sending its committed members to any shard that differs, so an interrupted
change completes by itself. A removed node runs its other shards until each has removed it too.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Mapping

from tocsin.v1 import cluster_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core.sharding import HOME
from tocsin_node.raft.configuration import Configuration
from tocsin_node.raft.errors import ChangeRefused, TransferFailed
from tocsin_node.replica import Replica
from tocsin_node.shards.control.founding import member_addresses
from tocsin_node.shards.control.survey import HOLD, SURVEY_TIMEOUT_S, ShardReport, survey_all
from tocsin_node.shards.procedures import Peers, Procedure
from tocsin_node.shards.process import ports

CHANGE_TIMEOUT_S = 4.0
FOLLOW_WAIT_S = 10.0
RETRY_S = 0.2

FOLLOW_MEMBERS = Procedure("follow_members", Configuration, str)  # returns the obstacle, if any


class Members:
    """Implements `ShardHooks` of service/members.py, and each shard's side of a change."""

    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica = replica
        self._peers = peers

    async def follow(self, home: Configuration) -> str:
        """Follows home's members. A stale list is safe, because removals are explicit in it."""
        engine, offset = self._replica.engine, self._replica.config.port_offset
        own, obstacles = engine.members.configuration, []
        # Removals come first, because a new member is admitted only while all members are up.
        for member in (*home.removed, *home.addresses):
            try:
                if member in home.removed and member in own.addresses:
                    await engine.membership.remove(member, timeout=CHANGE_TIMEOUT_S)
                elif member not in (*home.removed, *own.addresses, *own.removed):
                    addresses = ports.shifted(home.addresses[member], offset)
                    await engine.membership.add(member, addresses, timeout=CHANGE_TIMEOUT_S)
            except (ChangeRefused, TransferFailed) as error:
                obstacles.append(str(error))
        return "; ".join(obstacles)

    async def send(self, shard_id: int) -> str:
        """Asks a shard to follow home. Returns why it has not, or an empty string."""
        home = self._replica.engine.members.committed
        try:
            return await self._peers.call(shard_id, FOLLOW_MEMBERS, home)
        except RequestError as error:
            return error.message

    def check_addition(self, node_id: str, addresses: Mapping[str, str]) -> None:
        self._require_home()
        offsets = {shard.id: shard.port_offset for shard in self._replica.state.sharding.live()}
        members = member_addresses(self._replica.engine) | {node_id: dict(addresses)}
        if len(offsets) > 1 and (conflict := ports.conflict(members, offsets)):
            raise RequestError("INVALID_MEMBER", f"{conflict}; give the node other ports")

    async def check_removal(self, node_id: str, timeout_s: float) -> None:
        """Refuses what a shard would refuse. One that does not answer follows later."""
        self._require_home()
        if node_id not in self._replica.engine.members:
            return
        for shard_id, survey in (await self._surveys(timeout_s)).items():
            if isinstance(survey, str) or survey.members.get(node_id, "absent"):
                continue
            voters = [each for each in survey.voters if each != node_id]
            behind = [each for each in voters if each not in survey.heirs]
            if len(voters) - len(behind) <= len(voters) // 2:
                remedy = f"repair {', '.join(behind)}" if behind else "let another member join"
                message = f"shard {shard_id} would have no quorum without {node_id}; first {remedy}"
                raise RequestError("QUORUM_AT_RISK", message)

    async def complete_removal(self, node_id: str, timeout_s: float) -> None:
        async def obstacle(shard_id: int) -> str:
            reason = "it did not answer in time"
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(timeout_s - RETRY_S, FOLLOW_WAIT_S)):
                    while True:
                        reason = await self.send(shard_id) or reason
                        survey = (await survey_all(self._peers, [shard_id]))[shard_id]
                        if isinstance(survey, ShardReport) and node_id not in survey.members:
                            return ""
                        await asyncio.sleep(RETRY_S)
            return f"shard {shard_id} ({reason})"

        if behind := list(filter(None, await asyncio.gather(*map(obstacle, self._others())))):
            raise RequestError(
                "SHARD_REFUSED",
                f"node {node_id} was removed from home, but not yet from {', '.join(behind)}; that"
                " follows by itself, so keep the node running, and repeat the call to check",
            )

    async def add_progress(self, members: Iterable[cluster_pb2.Member], timeout_s: float) -> None:
        founders = self._replica.engine.members.founding.voters
        surveys = await self._surveys(timeout_s)
        for member in members:
            for shard_id, survey in surveys.items():
                if isinstance(survey, str):
                    progress = "" if member.id in founders else "it does not answer"
                else:
                    progress = survey.members.get(member.id, "not a member yet")
                if progress and not member.join_progress:
                    member.join_progress = f"shard {shard_id}: {progress}"

    async def keep_leader(self, leader_id: str) -> None:
        shard_id = self._replica.config.shard_id
        if shard_id != HOME:
            try:
                await self._peers.call(shard_id, HOLD, leader_id, timeout_s=SURVEY_TIMEOUT_S)
            except RequestError:
                return  # That leader has already gone.

    def _others(self) -> list[int]:
        if self._replica.config.shard_id != HOME:
            return []
        return [shard.id for shard in self._replica.state.sharding.active()[1:]]

    async def _surveys(self, timeout_s: float) -> dict[int, ShardReport | str]:
        timeout_s = min(timeout_s / 2, SURVEY_TIMEOUT_S)
        return await survey_all(self._peers, self._others(), timeout_s=timeout_s)

    def _require_home(self) -> None:
        if self._replica.config.shard_id != HOME:
            message = "all shards have the same members; send this call to shard 0"
            raise RequestError("SHARD_REFUSED", message)
