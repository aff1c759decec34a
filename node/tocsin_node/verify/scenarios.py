"""The fault scenarios, and the checks that they add to the common rules."""

import asyncio
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress

from tocsin import ApiError, AsyncClient, Job, OverlapPolicy
from tocsin.types import OccurrenceOutcome
from tocsin_node.verify import busy_workers, faulty_worker, host_faults, postings, shard_scenarios
from tocsin_node.verify.checker import lateness_ms, nominal_times, outcome_at
from tocsin_node.verify.cluster import api_addresses
from tocsin_node.verify.drill import DONE_MS, Drill, Planned, Scenario
from tocsin_node.verify.history import Bounds, Execution, History, Misfire, Overlap
from tocsin_node.verify.load import CALL_WITHIN_S
from tocsin_node.verify.target import Target

TICK = Planned("tick", overlap=Overlap.ALLOW)
SOLO = Planned("solo", work={"work_ms": 300})
SLOW = Planned("slow", work={"work_ms": 2500, "stubborn": True})
MIXED = (TICK, SOLO, SLOW)
# An execution that began this recently is still running, because the jobs used take longer.
JUST_BEGUN_MS = 1000
DOWN_S = 25.0
MISFIRE_GRACE_S = 5.0
# The default leases (30 s) and retries (10 s), with a longer history and smaller disk files.
SHIPPED = """\
limits: {runs_per_job: 100000}
raft: {segment: 4MiB, disk_reserve: 1MiB}
"""


async def kill_leader(drill: Drill, *, down_s: float, why: str = "") -> None:
    leader = await drill.cluster.leader()
    drill.say(f"killing leader {leader}{why}")
    await drill.cluster.kill_nodes([leader], down_s=down_s, kind="leader killed")


async def at_work(drill: Drill, target: Target, worker: str, job: str) -> Execution:
    """Waits until a worker is seen to have just begun a run of a job."""
    found: list[Execution] = []

    async def has_begun() -> bool:
        found.extend(
            each
            for each in target.executions(since_ms=drill.now_ms() - JUST_BEGUN_MS)
            if (each.worker, each.job, each.end_ms) == (worker, job, None)
        )
        return bool(found)

    await drill.cluster.until(f"{worker} starts a run of {job}", has_begun)
    return found[0]


async def freeze_at_work(drill: Drill, worker: str, job: str = SLOW.name) -> None:
    """Freezes a worker during a run, until a later attempt has finished that run's work.

    When it resumes, a handler that ignores its lost lease writes and reports with a stale token.
    """
    with closing(Target(drill.cluster.target_file)) as target:
        held = await at_work(drill, target, worker, f"{drill.namespace}/{job}")

        async def is_done_by_another() -> bool:
            return any(
                each.run == held.run and each.token > held.token and each.end_ms is not None
                for each in target.executions(since_ms=held.start_ms)
            )

        drill.say(f"freezing {worker} during {held.run} until its leases expire")
        for_s = drill.random.uniform(5, 8)
        await drill.cluster.freeze(worker, for_s=for_s, until=is_done_by_another)


async def brief(drill: Drill) -> None:
    await kill_leader(drill, down_s=1)
    await freeze_at_work(drill, drill.random.choice(drill.workers))
    await drill.rest(3)


async def leader_churn(drill: Drill) -> None:
    for _ in range(4):
        await kill_leader(drill, down_s=drill.random.uniform(0, 4))
        await drill.rest(drill.random.uniform(4, 8))


async def leader_kills(drill: Drill) -> None:
    for number in range(17):
        began = time.monotonic()
        await kill_leader(drill, down_s=drill.random.uniform(0, 5), why=f", {number + 1} of 17")
        await drill.rest(max(began + 12 - time.monotonic(), drill.random.uniform(1, 2)))


async def follower_killed(drill: Drill) -> None:
    leader = await drill.cluster.leader()
    followers = [node for node in drill.cluster.node_ids if node != leader]
    for follower in followers:
        drill.say(f"killing follower {follower}")
        await drill.cluster.kill_nodes([follower], down_s=drill.random.uniform(1, 5))
        await drill.rest(3)


async def all_down(drill: Drill) -> None:
    drill.say(f"killing all nodes; restarting them in {DOWN_S:g} s")
    await drill.cluster.kill_nodes(drill.cluster.node_ids, down_s=DOWN_S, kind="all killed")
    await drill.settle()
    await drill.rest(5)


def misfires_as_configured(drill: Drill, history: History) -> Iterator[str]:
    """Checks the outage's occurrences: run for `all`, missed for `skip`, coalesced for `latest`."""
    killed_ms = history.faults[0].start_ms + history.utc_offset_ms
    # Occurrences before this are certain to be misfires, and none of them is the latest one.
    until_ms = killed_ms + round((DOWN_S - MISFIRE_GRACE_S) * 1000)
    for job in history.jobs:
        inside = [t for t in nominal_times(job) if killed_ms + 1000 <= t < until_ms]
        outcomes = {outcome_at(job, time_ms) for time_ms in inside}
        wanted = {
            Misfire.ALL: {OccurrenceOutcome.RUN},
            Misfire.SKIP: {OccurrenceOutcome.MISSED},
            Misfire.LATEST: {OccurrenceOutcome.COALESCED},
        }[job.misfire]
        if outcomes != wanted:
            yield (
                f"{job.name}: occurrences during the outage ({inside}) had outcomes {outcomes},"
                f" expected {wanted}"
            )


async def worker_frozen(drill: Drill) -> None:
    for worker in drill.workers:
        await freeze_at_work(drill, worker)
        await drill.rest(5)


def something_stale_was_refused(drill: Drill, history: History) -> Iterator[str]:
    """Checks that the scenario produced at least as many stale reports and writes as workers."""
    asked = len(drill.workers)
    reports = sum(run.refused_report_count for run in history.runs)
    writes = sum(not write.accepted for write in history.writes)
    if reports < asked or writes < asked:
        yield f"saw {reports} stale reports and {writes} stale writes, expected {asked} of each"


async def worker_killed(drill: Drill) -> None:
    for _ in range(4):
        worker = drill.random.choice(drill.workers)
        with closing(Target(drill.cluster.target_file)) as target:
            held = await at_work(drill, target, worker, f"{drill.namespace}/{SLOW.name}")
        drill.say(f"killing {worker} during {held.run}")
        drill.cluster.processes[worker].kill()
        await drill.rest(drill.random.uniform(5, 8))


async def leader_cut_off(drill: Drill) -> None:
    leader = await drill.cluster.leader()
    others = [node for node in drill.cluster.node_ids if node != leader]
    drill.say(f"isolating leader {leader} for 15 s")
    ways = [(leader, other) for other in others] + [(other, leader) for other in others]
    await drill.cluster.cut(ways, for_s=15, name=leader)
    await drill.rest(6)


async def one_way_cuts(drill: Drill) -> None:
    for outwards in (True, False):
        leader = await drill.cluster.leader()
        others = [node for node in drill.cluster.node_ids if node != leader]
        drill.say(f"blocking {'outgoing' if outwards else 'incoming'} traffic of leader {leader}")
        ways = [(leader, other) if outwards else (other, leader) for other in others]
        await drill.cluster.cut(ways, for_s=8, name=leader)
        await drill.rest(6)


async def slow_network(drill: Drill) -> None:
    relay = drill.cluster.relay
    assert relay is not None, "this scenario has links"
    drill.say("adding 20 ms latency and 2% packet loss between nodes")
    await relay.set_conditions(delay_ms=20, jitter_ms=15, loss=0.02)
    await drill.rest(10)
    await kill_leader(drill, down_s=2)
    await drill.rest(10)
    await relay.set_conditions()


async def rolling_restart(drill: Drill) -> None:
    for node_id in drill.cluster.node_ids:
        drill.say(f"restarting {node_id}")
        await drill.cluster.stop_node(node_id)
        await drill.rest(3)


async def leader_frozen(drill: Drill) -> None:
    for _ in range(2):
        leader = await drill.cluster.leader()
        drill.say(f"freezing leader {leader}")
        await drill.cluster.freeze(leader, for_s=drill.random.uniform(5, 8), kind="leader frozen")
        await drill.rest(5)


async def host_frozen(drill: Drill) -> None:
    drill.say("freezing all nodes and workers for 40 s")
    everything = [*drill.cluster.node_ids, *drill.workers]
    await asyncio.gather(
        *(drill.cluster.freeze(name, for_s=40, kind="host frozen") for name in everything)
    )
    await drill.rest(6)


async def two_of_five_gone(drill: Drill) -> None:
    leader = await drill.cluster.leader()
    others = [node for node in drill.cluster.node_ids if node != leader]
    for node_id in (leader, others[0]):
        drill.say(f"killing {node_id} permanently")
        drill.cluster.kill(node_id)
    start_ms = drill.now_ms()
    await drill.cluster.leader()
    drill.cluster.record_fault("two killed", f"{leader},{others[0]}", start_ms)
    await drill.rest(15)


async def no_worker(drill: Drill) -> None:
    drill.say("freezing all workers for 20 s")
    await asyncio.gather(
        *(drill.cluster.freeze(name, for_s=20, kind="no worker") for name in drill.workers)
    )
    await drill.rest(6)


async def repeated_reports(drill: Drill) -> None:
    """Sends duplicate, late and misattributed reports, also after failover, and drops a run."""
    client, job = drill.cluster.client, "default/rude"
    await client.create_job(
        Job(name=job, handler=faulty_worker.HANDLER, overlap_policy=OverlapPolicy.ALLOW)
    )
    nodes, target = api_addresses(drill.cluster), Target(drill.cluster.target_file)
    done: list[faulty_worker.Assignment] = []
    stale: list[faulty_worker.Assignment] = []

    async def once(worker: faulty_worker.FaultyWorker, other: faulty_worker.FaultyWorker) -> None:
        await drill.load.trigger("rude", client, job)
        item = await worker.take()
        worker.work(target, item)
        await _expect_answer(drill, worker, item, "APPLIED")
        for again in (worker, other):
            await _expect_answer(drill, again, item, "ALREADY_APPLIED")
        await _expect_answer(drill, worker, item, "FENCED", error="after the success")
        done.append(item)

    async def after_lease_loss(worker: faulty_worker.FaultyWorker) -> None:
        await drill.load.trigger("rude", client, job)
        old = await worker.take()
        await drill.rest(1)  # let heartbeats confirm the lease before dropping it
        worker.forget(old)
        new = await worker.take()
        drill.expect(new.lease.run == old.lease.run, f"{old.lease.run} was not reassigned")
        drill.expect(
            new.lease.fencing_token > old.lease.fencing_token,
            "the reassigned run has no newer token",
        )
        await _expect_answer(drill, worker, old, "FENCED", current=new.lease.fencing_token)
        worker.work(target, new)
        await _expect_answer(drill, worker, new, "APPLIED")
        await _expect_answer(drill, worker, old, "FENCED", current=new.lease.fencing_token)
        done.append(new)
        stale.append(old)

    try:
        drill.say("sending reports twice, and from another worker")
        async with faulty_worker.FaultyWorker(nodes, drill.reports) as worker:
            async with faulty_worker.FaultyWorker(nodes, drill.reports, slots=0) as idle:
                for _ in range(5):
                    await once(worker, idle)
            drill.say("sending reports after their leases expired")
            for _ in range(3):
                await after_lease_loss(worker)
        drill.say("disconnecting a worker before it acknowledges a run")
        await drill.load.trigger("rude", client, job)
        async with faulty_worker.FaultyWorker(nodes, drill.reports, silent=True) as worker:
            dropped = await worker.take()
        async with faulty_worker.FaultyWorker(nodes, drill.reports) as worker:
            again = await worker.take()
            drill.expect(again.lease.run == dropped.lease.run, "the dropped run was not reassigned")
            drill.expect(again.lease.attempt == 1, f"{again.lease.run} used up an attempt")
            worker.work(target, again)
            await _expect_answer(drill, worker, again, "APPLIED")
            await _expect_answer(
                drill, worker, dropped, "FENCED", current=again.lease.fencing_token
            )
            done.append(again)
            stale.append(dropped)
        await kill_leader(drill, down_s=1, why=" and resending all reports to the next leader")
        async with faulty_worker.FaultyWorker(nodes, drill.reports) as worker:
            for item in done:
                await _expect_answer(drill, worker, item, "ALREADY_APPLIED")
            for item in stale:
                await _expect_answer(drill, worker, item, "FENCED")
    finally:
        target.close()


async def _expect_answer(
    drill: Drill,
    worker: faulty_worker.FaultyWorker,
    item: faulty_worker.Assignment,
    wanted: str,
    *,
    current: int = 0,
    error: str = "",
) -> None:
    """Sends one report, and checks the leader's answer."""
    told = await worker.report(item, error=error)
    outcome = drill.reports[-1].outcome
    lease = item.lease
    drill.expect(
        outcome == wanted,
        f"{lease.run} with token {lease.fencing_token}: got {outcome}, expected {wanted}",
    )
    if current:
        drill.expect(
            told.current_token == current, f"{lease.run}: wrong current token {told.current_token}"
        )


async def retried_triggers(drill: Drill) -> None:
    """Sends each request id to every node during a leader kill, and again afterwards."""
    nodes = list(api_addresses(drill.cluster).values())
    clients = [AsyncClient(address, timeout=CALL_WITHIN_S, credentials="") for address in nodes]
    names: dict[str, set[str]] = {}

    async def ask(client: AsyncClient, request_id: str) -> None:
        run = await drill.load.try_trigger(client, request_id)
        if run:
            names.setdefault(request_id, set()).add(run)

    async def everywhere(request_ids: Iterable[str]) -> None:
        asked = [ask(client, each) for each in request_ids for client in clients]
        await asyncio.gather(*asked)

    try:
        for kill in range(4):
            ids = [f"again-{kill}-{number}" for number in range(40)]
            dying = asyncio.create_task(
                kill_leader(drill, down_s=1, why=" during repeated triggers")
            )
            for number in range(0, len(ids), 4):
                await everywhere(ids[number : number + 4])
            await dying
            await drill.settle()
            await everywhere(ids)
            drill.expect(names.keys() >= set(ids), "some request ids never got a response")
        for request_id, found in names.items():
            drill.expect(len(found) == 1, f"request {request_id} created several runs: {found}")
    finally:
        for client in clients:
            await client.close()


async def policies_at_work(drill: Drill) -> None:
    await drill.rest(15)
    await kill_leader(drill, down_s=1)
    await drill.rest(10)


async def limits_under_churn(drill: Drill) -> None:
    for _ in range(2):
        await kill_leader(drill, down_s=1, why=" while runs are blocked by limits")
        await drill.rest(4)
    await freeze_at_work(drill, drill.random.choice(drill.workers), "two-at-once")
    await drill.rest(4)


async def dying_handlers(drill: Drill) -> None:
    drill.say("handlers kill their process before or after their effect")
    await drill.rest(25)


async def failing_handlers(drill: Drill) -> None:
    await drill.rest(10)
    await kill_leader(drill, down_s=1, why=" while handlers fail twice each")
    await drill.rest(10)


async def flood(drill: Drill) -> None:
    async def storm() -> None:
        async with asyncio.TaskGroup() as all_at_once:
            for number in range(300):
                all_at_once.create_task(drill.load.trigger(f"flood-{number}", drill.cluster.client))

    drill.say("leases expire while 3,000 triggers arrive")
    frozen = asyncio.create_task(freeze_at_work(drill, drill.workers[0]))
    for _ in range(10):
        await storm()
    await frozen
    await drill.rest(6)


async def repeated_transfers(drill: Drill) -> None:
    drill.say("transferring leadership 100 times")
    leader = await drill.cluster.leader()
    for _ in range(100):
        others = [node for node in drill.cluster.node_ids if node != leader]
        successor = drill.random.choice(others)
        with suppress(ApiError):  # a lagging successor is refused; try another
            await drill.cluster.client.transfer_leadership(successor)
        leader = await drill.cluster.leader()
        await drill.rest(drill.random.uniform(0.3, 1.2))


def every_second_ran_soon(drill: Drill, history: History) -> Iterator[str]:
    """Checks that every run of the one-second job started within three seconds."""
    late = [ms for ms in lateness_ms(history, "default/tick") if ms > 3000]
    if late:
        yield f"{len(late)} runs of default/tick started more than 3 s late, up to {max(late)} ms"


async def clocks_stepped(drill: Drill) -> None:
    for ahead, hours in ((True, 6), (False, -6), (False, 6), (True, -6)):
        leader = await drill.cluster.leader()
        others = [node for node in drill.cluster.node_ids if node != leader]
        node = leader if ahead else drill.random.choice(others)
        start_ms = drill.now_ms()
        drill.say(f"stepping the wall clock of {node} by {hours:+} h{' (the leader)' * ahead}")
        drill.cluster.controls[node].step_clock(hours * 3600)
        await drill.rest(6)
        drill.cluster.controls[node].step_clock(0)
        await drill.rest(3)
        drill.cluster.record_fault("clock stepped", node, start_ms)


async def as_shipped(drill: Drill) -> None:
    worker = drill.random.choice(drill.workers)
    drill.say(f"killing {worker}, then the leader, with default settings")
    drill.cluster.processes[worker].kill()
    await drill.rest(3)
    await kill_leader(drill, down_s=2)
    await drill.rest(50)


SCENARIOS: Mapping[str, Scenario] = {
    each.name: each
    for each in (
        Scenario("brief", "the leader is killed and a worker is frozen", brief, MIXED),
        Scenario(
            "leader-churn",
            "the leader is killed repeatedly",
            leader_churn,
            MIXED,
            seconds=60,
        ),
        Scenario(
            "leader-kills",
            "the leader is killed every 12 s, 17 times",
            leader_kills,
            MIXED,
            seconds=230,
        ),
        Scenario("follower-killed", "each follower is killed once", follower_killed, MIXED),
        Scenario(
            "all-down",
            "all nodes are killed for 25 s, under each misfire policy",
            all_down,
            [
                Planned("latest", misfire_grace_s=MISFIRE_GRACE_S, work={"work_ms": 10}),
                Planned(
                    "all",
                    misfire=Misfire.ALL,
                    misfire_grace_s=MISFIRE_GRACE_S,
                    overlap=Overlap.QUEUE_ALL,
                    work={"work_ms": 10},
                ),
                Planned(
                    "skip",
                    misfire=Misfire.SKIP,
                    misfire_grace_s=MISFIRE_GRACE_S,
                    overlap=Overlap.QUEUE_ALL,
                ),
            ],
            check=misfires_as_configured,
            seconds=50,
        ),
        Scenario(
            "worker-frozen",
            "each worker is frozen until its leases expire",
            worker_frozen,
            MIXED,
            check=something_stale_was_refused,
        ),
        Scenario("worker-killed", "workers are killed during a run", worker_killed, MIXED),
        Scenario(
            "leader-cut-off", "the leader is isolated for 15 s", leader_cut_off, MIXED, relayed=True
        ),
        Scenario(
            "one-way-cuts",
            "the leader's traffic is blocked in one direction, then the other",
            one_way_cuts,
            MIXED,
            relayed=True,
        ),
        Scenario(
            "bad-weather",
            "the network is slow and drops packets",
            slow_network,
            MIXED,
            relayed=True,
        ),
        Scenario("rolling-restart", "each node is restarted in turn", rolling_restart, MIXED),
        Scenario("leader-frozen", "the leader is frozen twice", leader_frozen, MIXED),
        Scenario(
            "host-frozen",
            "all nodes and workers are frozen for 40 s",
            host_frozen,
            MIXED,
            seconds=60,
        ),
        Scenario(
            "two-of-five-gone",
            "two of five nodes fail permanently",
            two_of_five_gone,
            MIXED,
            nodes=5,
        ),
        Scenario(
            "repeated-reports",
            "reports are sent twice, after lease expiry, and by workers that disconnected",
            repeated_reports,
            [TICK],
        ),
        Scenario(
            "retried-triggers",
            "triggers are repeated on every node while leaders are killed",
            retried_triggers,
            [TICK],
        ),
        Scenario(
            "full-disk",
            "the leader cannot allocate disk space",
            host_faults.full_disk,
            MIXED,
            injectable=("n1", "n2", "n3"),
        ),
        Scenario(
            "full-file-system",
            "the leader's file system fills up",
            host_faults.full_file_system,
            MIXED,
            small_disks=True,
            missing=host_faults.no_small_disk,
        ),
        Scenario(
            "few-descriptors",
            "the leader runs out of file descriptors while 40 clients connect",
            host_faults.few_descriptors,
            MIXED,
        ),
        Scenario("little-cpu", "the leader is limited to 20% CPU", host_faults.little_cpu, MIXED),
        Scenario(
            "damaged-files",
            "one journal has a torn write, another a flipped bit",
            host_faults.damaged_files,
            MIXED,
        ),
        Scenario("no-worker", "no worker responds for 20 s", no_worker, MIXED),
        Scenario(
            "policies",
            "runs take longer than their interval, under each overlap policy",
            policies_at_work,
            [
                Planned("one", work={"work_ms": 2500}),
                Planned("all", schedule="4s", overlap=Overlap.QUEUE_ALL, work={"work_ms": 3000}),
                Planned("skip", overlap=Overlap.SKIP, work={"work_ms": 2500}),
                Planned("allow", overlap=Overlap.ALLOW, work={"work_ms": 2500}),
                Planned(
                    "cancel",
                    schedule="3s",
                    overlap=Overlap.CANCEL_RUNNING,
                    work={"work_ms": 4000},
                    refused_ok=True,
                ),
            ],
        ),
        Scenario(
            "limits",
            "the leader is killed and a worker frozen while runs are blocked by limits",
            limits_under_churn,
            [
                Planned(
                    "two-at-once",
                    overlap=Overlap.ALLOW,
                    limit=2,
                    schedule="2s",
                    work={"work_ms": 3000},
                ),
                Planned(
                    "red",
                    overlap=Overlap.ALLOW,
                    limit=1,
                    group="colour",
                    schedule="2s",
                    work={"work_ms": 600},
                ),
                Planned(
                    "blue",
                    overlap=Overlap.ALLOW,
                    limit=1,
                    group="colour",
                    schedule="2s",
                    work={"work_ms": 600},
                ),
            ],
            bounds=Bounds(done_ms=3 * DONE_MS),
        ),
        Scenario(
            "dying-handlers",
            "handlers kill their process before or after their effect",
            dying_handlers,
            [
                TICK,
                Planned("at-once", schedule="7s", work={"die": "at_once"}),
                Planned("after-effect", schedule="7s", work={"die": "after_effect"}),
            ],
            workers=3,
        ),
        Scenario(
            "failing-handlers",
            "handlers fail twice before they succeed",
            failing_handlers,
            [TICK, Planned("third-time", schedule="3s", work={"fail": 2})],
        ),
        Scenario(
            "busy-workers",
            "async handlers of 200 runs block default workers for up to 5 s",
            busy_workers.block_handlers,
            [TICK],
            workers=1,
            settings=SHIPPED,
            load=False,
            check=busy_workers.each_ran_once,
            seconds=80,
        ),
        Scenario(
            "in-order",
            "200 accounts get 20 postings each, while leaders and a worker are killed",
            postings.post_through_kills,
            [],
            load=False,
            check=postings.each_posted_once_in_order,
        ),
        Scenario(
            "flood",
            "3,000 triggers arrive while leases expire",
            flood,
            MIXED,
        ),
        Scenario(
            "slow-disk",
            "the leader's disk takes 2 s for each sync",
            host_faults.slow_disk,
            MIXED,
            injectable=("n1", "n2", "n3"),
        ),
        Scenario(
            "handed-round",
            "leadership is transferred 100 times",
            repeated_transfers,
            MIXED,
            check=every_second_ran_soon,
            seconds=95,
        ),
        Scenario(
            "clocks-stepped",
            "leader and follower wall clocks jump six hours forward and back",
            clocks_stepped,
            MIXED,
            injectable=("n1", "n2", "n3"),
            seconds=55,
        ),
        Scenario(
            "as-shipped",
            "a worker and the leader are killed, with default settings",
            as_shipped,
            MIXED,
            settings=SHIPPED,
            bounds=Bounds(done_ms=80_000),
            seconds=75,
        ),
        Scenario(
            "failing-disk",
            "the leader's disk fails",
            host_faults.failing_disk,
            MIXED,
            injectable=("n1", "n2", "n3"),
        ),
        shard_scenarios.SHARDS,
        shard_scenarios.FROZEN_SHARD,
    )
}
