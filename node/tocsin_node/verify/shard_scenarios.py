"""The scenarios with shards: growing from one to three under faults, and freezing a whole shard."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing
from itertools import pairwise

from tocsin import Job
from tocsin.shards import Move, MoveState, ShardState
from tocsin_node.core.model import namespace_of
from tocsin_node.core.sharding import HOME
from tocsin_node.shards.moving.survey import STEPS
from tocsin_node.verify.checker import accepted_attempts
from tocsin_node.verify.cluster import DrillFailed
from tocsin_node.verify.drill import Drill, Planned, Scenario
from tocsin_node.verify.history import Answer, Execution, History, Overlap
from tocsin_node.verify.shard_drill import BalancedShardDrill, ShardDrill
from tocsin_node.verify.target import Target
from tocsin_node.verify.worker import HANDLER

NAMESPACES = ("red", "green", "blue")
TICK, SOLO = "tick", "solo"
JOBS = tuple(
    job
    for namespace in NAMESPACES
    for job in (
        Planned(f"{namespace}/{TICK}", overlap=Overlap.ALLOW),
        Planned(f"{namespace}/{SOLO}", work={"work_ms": 600, "stubborn": True}),
    )
)
IDLE_JOBS = 300  # in each namespace, so that copying and installing take long enough to interrupt
MOVE_TRIES = 3
FROZEN_S = 60.0
GAP_MAX_MS = 3000  # between two starts of a job that runs every second, while a shard is frozen
PROGRESS_RUNS = 3

Kill = Callable[[], Awaitable[None]]


# ---- steps


async def aim(drill: ShardDrill, shard: int, *, whole_node: bool = False) -> Kill:
    """Finds a shard's leader now, so that killing it later takes no time."""
    cluster = drill.cluster
    leader = await cluster.shard_leader(shard)
    pid = 0 if whole_node else cluster.pids(leader)[shard]

    async def kill() -> None:
        start_ms = drill.now_ms()
        if whole_node:
            drill.say(f"killing node {leader}, which leads shard {shard}")
            await cluster.kill_nodes([leader], down_s=1, kind="node killed")
        else:
            drill.say(f"killing the leader of shard {shard} on {leader}")
            os.kill(pid, signal.SIGKILL)

            async def is_restarted() -> bool:
                return cluster.pids(leader).get(shard, pid) != pid

            await cluster.until(f"{leader} has restarted shard {shard}", is_restarted)
        await cluster.until_whole(drill.shards)
        if not whole_node:
            cluster.record_fault("shard leader killed", f"{leader}, shard {shard}", start_ms)

    return kill


async def add_shard(drill: ShardDrill, kill: Kill | None = None) -> None:
    """Adds a shard. The kill comes while it is being founded."""
    cluster, client, start_ms = drill.cluster, drill.cluster.client, drill.now_ms()
    shard, offset = len(drill.shards), cluster.free_offset()
    drill.say(f"adding shard {shard}")

    async def is_recorded() -> bool:
        if len(await client.list_shards()) <= shard:
            await client.add_shard(port_offset=offset, wait_s=0)
        return True

    async def is_active() -> bool:
        return (await client.list_shards())[shard].state is ShardState.ACTIVE

    await cluster.until(f"shard {shard} is recorded", is_recorded)
    if kill is not None:
        await drill.rest(drill.random.uniform(0, 1))
        await kill()
    await cluster.until(f"shard {shard} is active", is_active, patience_s=180, every_s=0.5)
    drill.shards.append(shard)
    await cluster.until_whole(drill.shards)
    cluster.record_fault("shard added", f"shard {shard}", start_ms)


async def move(drill: ShardDrill, namespace: str, to: int, kill: Kill | None = None) -> None:
    """Moves a namespace, and waits until it runs there. The kill comes at a random step."""
    drill.say(f"moving {namespace} from shard {drill.owners[namespace]} to {to}")
    start_ms = drill.now_ms()
    for _ in range(MOVE_TRIES):
        ended = await _try_move(drill, namespace, to, kill)
        if ended.state is MoveState.DONE:
            break
        drill.say(f"move {ended.id} was aborted: {ended.detail}")
        kill = None
    else:
        raise DrillFailed(f"{MOVE_TRIES} moves of {namespace} were aborted: {ended.detail}")
    drill.owners[namespace] = to
    drill.cluster.record_fault("move", f"{namespace} to shard {to}", start_ms)
    await until_executed(
        drill,
        f"{namespace} writes to the target from shard {to}",
        lambda done: any(each.job == f"{namespace}/{SOLO}" for each in done),
    )


async def _try_move(drill: ShardDrill, namespace: str, to: int, kill: Kill | None) -> Move:
    cluster, client = drill.cluster, drill.cluster.client
    steps = STEPS[drill.random.randrange(3) :]
    seen: list[Move] = []

    async def has_started() -> bool:
        seen.append(await client.move_namespaces([namespace], to=to))
        return True

    async def has_ended() -> bool:
        seen.extend(each for each in await client.list_moves() if each.id == seen[0].id)
        return seen[-1].state is not MoveState.RUNNING

    async def is_at_step() -> bool:
        return await has_ended() or seen[-1].detail.startswith(steps)

    await cluster.until(f"the move of {namespace} has started", has_started)
    if kill is not None:
        await cluster.until(f"the move is at {steps[0]!r}", is_at_step, every_s=0.005)
        drill.say(f"move {seen[-1].id}: {seen[-1].detail or seen[-1].state.lower()}")
        await kill()
    await cluster.until(f"the move of {namespace} has ended", has_ended)
    return seen[-1]


async def until_executed(
    drill: ShardDrill, what: str, is_enough: Callable[[list[Execution]], bool]
) -> None:
    """Waits until the handlers that start from now on, and finish, satisfy a condition."""
    since_ms = drill.now_ms()
    with closing(Target(drill.cluster.target_file)) as target:

        async def holds() -> bool:
            return is_enough([each for each in target.executions(since_ms=since_ms) if each.end_ms])

        await drill.cluster.until(what, holds)


async def until_workers_serve(drill: ShardDrill, namespaces: Iterable[str]) -> None:
    wanted = {(worker, namespace) for worker in drill.workers for namespace in namespaces}
    await until_executed(
        drill,
        "every worker runs jobs of every shard that is up",
        lambda done: wanted <= {(each.worker, namespace_of(each.job)) for each in done},
    )


# ---- shards


def _idle_jobs() -> list[str]:
    return [f"{namespace}/idle-{n}" for namespace in NAMESPACES for n in range(IDLE_JOBS)]


async def grow_and_move(drill: Drill) -> None:
    assert isinstance(drill, ShardDrill)
    await drill.cluster.client.apply_jobs([Job(name=n, handler=HANDLER) for n in _idle_jobs()])
    await add_shard(drill, await aim(drill, HOME, whole_node=True))
    await add_shard(drill, await aim(drill, HOME))
    red, green, blue = drill.random.sample(NAMESPACES, 3)
    # Home's leader is killed in a move between two other shards, where it has no other role.
    first = drill.random.sample(["source", "target", "node"], 3)
    second = drill.random.sample(["source", "home"], 2)
    moves = (red, 1), (green, 2), (blue, 1), (red, 2), (green, 1), (blue, HOME)
    for (namespace, to), victim in zip(moves, [*first, *second, "target"], strict=True):
        shard = {"target": to, "home": HOME}.get(victim, drill.owners[namespace])
        await move(drill, namespace, to, await aim(drill, shard, whole_node=victim == "node"))
    await until_workers_serve(drill, NAMESPACES)


def nobody_notices(drill: Drill, history: History) -> Iterator[str]:
    """Checks that no worker died, no call failed unexpectedly, and no valid attempt was fenced."""
    yield from (f"{each.target} ended" for each in history.faults if each.kind == "worker died")
    yield from unexpected_refusals(history)
    yield from current_attempts_refused(history)


def unexpected_refusals(history: History) -> Iterator[str]:
    """Describes each refused call, with the faults that were in effect when it began."""
    for op in history.operations:
        if op.answer is Answer.REFUSED and op.reason not in ("JOB_NOT_FOUND", "JOB_EXISTS"):
            during = "".join(
                f"; it began {op.start_ms - fault.start_ms} ms into {fault.kind} ({fault.target})"
                for fault in history.faults
                if fault.start_ms <= op.start_ms <= fault.end_ms
            )
            yield f"{op.verb} of {op.job} was refused: {op.reason}{during}"


def current_attempts_refused(history: History) -> Iterator[str]:
    """An attempt whose report was accepted held its lease throughout, so its token was current."""
    current = accepted_attempts(history)
    for write in history.writes:
        if not write.accepted and (write.run, write.token) in current:
            yield f"{write.resource} refused token {write.token} of {write.run}, which was current"


def moves_keep_everything(drill: Drill, history: History) -> Iterator[str]:
    yield from nobody_notices(drill, history)
    if missing := sorted(set(_idle_jobs()) - history.stored.keys()):
        yield f"{len(missing)} jobs are missing, such as {missing[0]}"


# ---- frozen-shard


async def freeze_shards(
    drill: Drill, *, for_s: float = FROZEN_S, gap_max_ms: int | None = GAP_MAX_MS
) -> None:
    assert isinstance(drill, ShardDrill)
    for namespace in NAMESPACES[1:]:
        await add_shard(drill)
        await move(drill, namespace, drill.shards[-1])
    for shard in drill.random.sample([HOME, drill.random.choice(drill.shards[1:])], 2):
        await until_workers_serve(drill, NAMESPACES)
        await _freeze(drill, shard, for_s, gap_max_ms)
    await until_workers_serve(drill, NAMESPACES)


async def _freeze(drill: ShardDrill, shard: int, for_s: float, gap_max_ms: int | None) -> None:
    others = [namespace for namespace, owner in drill.owners.items() if owner != shard]
    ticks = [f"{namespace}/{TICK}" for namespace in others]

    def ticks_ran(done: list[Execution]) -> bool:
        return all(sum(each.job == job for each in done) >= PROGRESS_RUNS for job in ticks)

    async def clients_write() -> bool:
        written = (op for load in drill.loads for op in load.operations if op.log_index)
        return {namespace_of(op.job) for op in written if op.start_ms > start_ms} >= {*others}

    drill.say(f"freezing every process of shard {shard} for {for_s:g} s")
    async with drill.cluster.frozen(shard):
        start_ms = drill.now_ms()
        await drill.rest(for_s)
        await asyncio.gather(
            until_executed(drill, "the other shards' jobs run every second", ticks_ran),
            until_workers_serve(drill, others),
        )
        await drill.cluster.until("clients write to the other shards", clients_write)
        end_ms = drill.now_ms()
    with closing(Target(drill.cluster.target_file)) as target:
        executions = target.executions()
    gap_ms = max(longest_gap_ms(executions, job, start_ms, end_ms) for job in ticks)
    said = f"with shard {shard} frozen, the longest gap between runs elsewhere was {gap_ms} ms"
    drill.say(f"{said} (load average {os.getloadavg()[0]:.1f})")
    drill.expect(gap_max_ms is None or gap_ms <= gap_max_ms, f"{said}; the limit is {gap_max_ms}")


def longest_gap_ms(executions: Iterable[Execution], job: str, from_ms: int, to_ms: int) -> int:
    """The longest time in a period in which no run of the job started."""
    starts = (each.start_ms for each in executions if each.job == job)
    times = [from_ms, *sorted(ms for ms in starts if from_ms < ms < to_ms), to_ms]
    return max(later - earlier for earlier, later in pairwise(times))


SHARDS = Scenario(
    "shards",
    "a secured cluster grows to three shards and moves every namespace while leaders are killed",
    grow_and_move,
    JOBS,
    check=moves_keep_everything,
    seconds=75,
    drill=BalancedShardDrill,
)
FROZEN_SHARD = Scenario(
    "frozen-shard",
    "every process of one shard is frozen for a minute, and so is every process of home",
    freeze_shards,
    JOBS,
    check=nobody_notices,
    seconds=170,
    drill=ShardDrill,
)
