"""Takes each shard that home has recorded from FOUNDING to ACTIVE.

Every pass begins from what the members report, so a new leader can continue at any point.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from tocsin_node.admission import RequestError
from tocsin_node.core.command import SetShardState
from tocsin_node.core.sharding import HOME, Shard, ShardState
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.errors import TransferFailed
from tocsin_node.replica import Refused, Replica
from tocsin_node.shards.control.survey import SURVEY, SURVEY_TIMEOUT_S
from tocsin_node.shards.procedures import Peers, Procedure
from tocsin_node.shards.process.folders import Founders, Plan
from tocsin_node.shards.process.host import (
    INSPECT_HOST,
    PREPARE_HOST,
    RESTART_HOST,
    Host,
    HostState,
)

RETRY_MS = 200
ALARM_AFTER_S = 60.0
STANDBYS_WITHIN_S = 50.0  # so that waiting for them causes no alarm, and no client gives up

log = logging.getLogger("tocsin_node.shards.founding")

_Request = TypeVar("_Request")
_Response = TypeVar("_Response")


class _Waiting(Exception):
    """The next step is not possible yet."""


class Founding(LeaderLoop):
    """Runs at home's leader.

    Attributes:
        preparations: awaited in order before a shard is activated. A RequestError means "not yet".
        waiting: what each founding shard waits for.
    """

    def __init__(self, replica: Replica, peers: Peers, host: Host) -> None:
        super().__init__("founding shards")
        self._replica = replica
        self._peers = peers
        self._host = host
        self.preparations: list[Callable[[int], Awaitable[object]]] = []
        self.waiting: dict[int, str] = {}
        self._since_s: dict[int, float] = {}

    def alarms(self) -> Iterator[str]:
        now_s = self._replica.clock.elapsed_ms() / 1_000
        for shard_id, reason in self.waiting.items():
            if now_s - self._since_s[shard_id] > ALARM_AFTER_S:
                yield f"shard {shard_id} is still being added: {reason}; fix that, or remove it"

    def _on_stop(self) -> None:
        self.waiting, self._since_s = {}, {}

    async def _pass(self) -> None:
        live = self._replica.state.sharding.live()
        founding = [shard for shard in live if shard.state is ShardState.FOUNDING]
        self.waiting = {s.id: self.waiting[s.id] for s in founding if s.id in self.waiting}
        for shard in founding if self._host.is_attached else ():
            self._replica.alarms.add("shard_founding", self.alarms, leader_only=True)
            self._since_s.setdefault(shard.id, self._replica.clock.elapsed_ms() / 1_000)
            try:
                await self._found(shard)
            except (_Waiting, RequestError, Refused, TransferFailed) as error:
                reason = error.message if isinstance(error, RequestError) else str(error)
                if self.waiting.get(shard.id) != reason:
                    log.info("adding shard %d: %s", shard.id, reason)
                self.waiting[shard.id] = reason
        await self._wake.wait(RETRY_MS if founding else None)

    async def _found(self, shard: Shard) -> None:
        engine = self._replica.engine
        committed = await engine.read_barrier()
        hosts = await ask_members(self._peers, list(engine.members), INSPECT_HOST, shard.id)
        await self._supervise(hosts, committed)
        known = [host.founders for host in hosts.values() if host.founders]
        plan = Plan(shard.id, shard.port_offset, known[0] if known else self._voters())
        lacking = [member for member, host in hosts.items() if host.founders is None]
        if await ask_members(self._peers, lacking, PREPARE_HOST, plan):
            raise _Waiting("its processes are starting")
        survey = await self._peers.call(shard.id, SURVEY, False, timeout_s=SURVEY_TIMEOUT_S)
        if absent := [id_ for id_ in plan.founders if id_ in hosts and id_ not in survey.heirs]:
            raise _Waiting(f"its process on {', '.join(absent)} is not ready")
        for prepare in self.preparations:
            await prepare(shard.id)
        await self._replica.execute(SetShardState(shard.id, ShardState.ACTIVE), reserved=True)
        log.info("shard %d is active", shard.id)

    async def _supervise(self, hosts: dict[str, HostState], committed: int) -> None:
        """Restarts one member as a supervisor, once all others can commit without it."""
        engine = self._replica.engine
        if restarting := [member for member, host in hosts.items() if host.is_restarting]:
            raise _Waiting(f"node {restarting[0]} is restarting")
        single = [member for member, host in hosts.items() if not host.is_supervised]
        if not single:
            return
        for peer in engine.peer_status():
            if not peer.reachable or peer.join_progress or (peer.match_index or 0) < committed:
                raise _Waiting(f"node {peer.id} has not caught up")
        member = min(single, key=lambda each: each == engine.node_id)
        if member == engine.node_id and not engine.members.alone:
            waited_s = self._replica.clock.elapsed_ms() / 1_000 - max(self._since_s.values())
            is_early = waited_s < STANDBYS_WITHIN_S
            if is_early and all(hosts[peer.id].awaits_standbys for peer in engine.members.peers):
                raise _Waiting("workers are redialling the restarted nodes")
            await engine.transfer()  # The next leader restarts this node.
        else:
            await ask_members(self._peers, [member], RESTART_HOST, True)
        raise _Waiting(f"node {member} is restarting")

    def _voters(self) -> Founders:
        engine = self._replica.engine
        found = member_addresses(engine)
        return {member: found[member] for member in engine.members.voters}


def member_addresses(engine: Engine) -> dict[str, dict[str, str]]:
    """The addresses at which this node knows the members, by id and listener."""
    by_listener = {key: engine.members.addresses(key) for key in ("raft", "api", "http", "web")}
    return {
        member: {key: known[member] for key, known in by_listener.items() if member in known}
        for member in engine.members
    }


async def ask_members(
    peers: Peers, members: list[str], procedure: Procedure[_Request, _Response], request: _Request
) -> dict[str, _Response]:
    """Calls home's process on each member. Raises SHARD_REFUSED, naming one that fails."""

    async def ask(member: str) -> _Response | RequestError:
        try:
            return await peers.call(HOME, procedure, request, member=member)
        except RequestError as error:
            return error

    answers = {}
    for member, answer in zip(members, await asyncio.gather(*map(ask, members)), strict=True):
        if isinstance(answer, RequestError):
            is_silent = answer.reason == "SHARD_UNAVAILABLE"
            problem = " does not answer" if is_silent else f": {answer.message}"
            raise RequestError("SHARD_REFUSED", f"node {member}{problem}")
        answers[member] = answer
    return answers
