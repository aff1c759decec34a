"""What a shard's leader reports about its shard, for listing, founding and leader placement."""

import asyncio
from collections import deque
from collections.abc import Iterable

import msgspec

from tocsin._platform import cpu
from tocsin_node.admission import RequestError
from tocsin_node.monitoring.coverage import redial_window_s
from tocsin_node.raft.engine import Engine
from tocsin_node.replica import Replica
from tocsin_node.shards.procedures import Peers, Procedure

SURVEY_TIMEOUT_S = 2.0
LOAD_WINDOW_S = 10.0
LAG_MAX = 1_000  # most log entries that a member may lag and still take over


class ShardReport(msgspec.Struct, frozen=True):
    """A leader's report on its shard.

    Attributes:
        members: for each one, why it is not a voter yet; empty if it is.
        heirs: the members that could lead, including the leader.
        is_held: an operator chose this leader recently.
    """

    leader_id: str
    term: int
    members: dict[str, str]
    voters: tuple[str, ...]
    heirs: tuple[str, ...]
    is_held: bool = False
    namespace_count: int = 0
    job_count: int = 0
    active_run_count: int = 0
    cpu_load: float = 0.0
    unreachable: tuple[str, ...] = ()
    redial_window_s: float = 0.0


SURVEY = Procedure("survey", bool, ShardReport)  # the request: whether to count namespaces
HOLD = Procedure("hold_leader", str, bool)  # the id of the leader that an operator chose
HOLD_S = 3_600.0


class ShardReporter:
    """Answers surveys in every process."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._samples = deque([self._sample()])
        self._held_term, self._held_until_s = 0, 0.0

    async def survey(self, count_namespaces: bool) -> ShardReport:
        engine, state = self._replica.engine, self._replica.state
        await engine.confirm_leadership(timeout=SURVEY_TIMEOUT_S)
        now_s, _ = self._sample()
        return ShardReport(
            leader_id=engine.node_id,
            term=engine.term,
            members={engine.node_id: ""} | {p.id: p.join_progress for p in engine.peer_status()},
            voters=engine.members.voters,
            heirs=(engine.node_id, *heirs(engine)),
            is_held=engine.term == self._held_term and now_s < self._held_until_s,
            namespace_count=len(self._namespaces()) if count_namespaces else 0,
            job_count=len(state.jobs),
            active_run_count=len(state.waiting) + len(state.leases),
            cpu_load=self._load(),
            unreachable=tuple(sorted(p.id for p in engine.peer_status() if not p.reachable)),
            redial_window_s=redial_window_s(engine),
        )

    async def hold(self, leader_id: str) -> bool:
        if leader_id == self._replica.engine.node_id:
            self._held_term = self._replica.engine.term
            self._held_until_s = self._sample()[0] + HOLD_S
        return True

    def _namespaces(self) -> list[str]:
        state = self._replica.state
        with_jobs = (name for name, count in state.jobs_by_namespace.items() if count)
        return list(filter(state.sharding.owns, {*with_jobs, *state.sharding.ownership}))

    def _sample(self) -> tuple[float, float]:
        return self._replica.clock.elapsed_ms() / 1_000, cpu.used_s()

    def _load(self) -> float:
        (now_s, used_s), samples = self._sample(), self._samples
        if now_s - samples[-1][0] >= 1:
            samples.append((now_s, used_s))
        while len(samples) > 1 and now_s - samples[1][0] >= LOAD_WINDOW_S:
            samples.popleft()
        return (used_s - samples[0][1]) / max(now_s - samples[0][0], 1)


def heirs(engine: Engine) -> list[str]:
    """On a leader, the other voters that are connected, fit and nearly up to date."""
    return [
        peer.id
        for peer in engine.peer_status()
        if peer.reachable
        and not peer.join_progress
        and (peer.fitness is None or peer.fitness.fit)
        and peer.match_index
        and engine.last_index - peer.match_index <= LAG_MAX
    ]


async def survey_all(
    peers: Peers,
    shards: Iterable[int],
    *,
    timeout_s: float = SURVEY_TIMEOUT_S,
    count_namespaces: bool = False,
) -> dict[int, ShardReport | str]:
    """Asks the shards at once. One that does not answer gets the reason instead of a survey."""

    async def ask(shard: int) -> tuple[int, ShardReport | str]:
        try:
            return shard, await peers.call(shard, SURVEY, count_namespaces, timeout_s=timeout_s)
        except RequestError as error:
            return shard, error.message

    return dict(await asyncio.gather(*map(ask, shards)))
