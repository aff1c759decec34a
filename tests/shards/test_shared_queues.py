"""Queues on a sharded cluster, through the API."""

import asyncio

import pytest

from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Job, Queue, QueueKind
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.errors import FailedPrecondition
from tocsin_node.admission import RequestError
from tocsin_node.core.command import (
    AdoptNamespace,
    CloseQueue,
    CreateJob,
    Plan,
    RequestKey,
    UseSchema,
)
from tocsin_node.core.model import EventKind, JobSpec, Notify, ScopeKind
from tocsin_node.core.sharding import Anchor, Ownership, Phase
from tocsin_node.leader import alarm_events
from tocsin_node.shards.control import queues

Q = ScopeKind.QUEUE, "q"
LIMITED = Queue(name="q", max_concurrent_runs=1)


@pytest.fixture
async def cluster(tmp_path):
    async with sharded(tmp_path, 3) as cluster:
        await cluster.place("a", 1)
        await cluster.place("x", 2)
        assert await (await cluster.leader()).shards.copies.behind(timeout_s=20) == []
        yield cluster


@pytest.fixture
async def clients(cluster):
    async with cluster.client(0) as home, cluster.client(1) as one, cluster.client(2) as two:
        yield home, one, two


def job(name):
    return Job(name=name, handler="h", queue="q")


async def refused(call, reason):
    with pytest.raises(FailedPrecondition) as caught:
        await call
    assert caught.value.reason == reason
    return str(caught.value)


async def gates(cluster):
    return [(await cluster.state(shard)).gates.get(Q) for shard in cluster.shards]


async def test_each_change_has_reached_every_shard_when_its_call_returns(cluster, clients):
    home = clients[0]
    paused = await home.pause_queue("q", "why")
    await cluster.add_shard()
    assert await (await cluster.leader()).shards.copies.behind(timeout_s=20) == []
    seen = [(gate.paused, gate.note, gate.version) for gate in await gates(cluster)]
    assert seen == [(True, "why", paused.etag)] * 4
    await home.resume_queue("q")
    assert [gate.paused for gate in await gates(cluster)] == [False] * 4
    await home.set_queue(LIMITED)
    assert [gate.max_held for gate in await gates(cluster)] == [1] * 4
    await home.delete_queue("q")
    assert await gates(cluster) == [None] * 4
    assert not (await cluster.state(1)).sharding.anchors


async def test_a_pause_names_the_shard_that_it_could_not_reach(cluster, clients, monkeypatch):
    home = clients[0]
    await cluster.stop_shard(2)
    with monkeypatch.context() as patched:
        patched.setattr(queues, "WAIT_S_MAX", 0.2)
        message = await refused(home.pause_queue("q"), "SHARDS_BEHIND")
        await refused(home.delete_queue("other"), "SHARDS_BEHIND")
    assert "2 ha" in message
    one = await cluster.state(1)
    await until(lambda: Q in one.gates and one.gates[Q].paused)
    await cluster.start_shard(2)
    two = await cluster.state(2)
    await until(lambda: Q in two.gates and two.gates[Q].paused)
    await home.pause_queue("q")


async def test_an_unused_limit_goes_to_the_shard_that_asks_first(clients):
    home, one, two = clients
    await home.set_queue(LIMITED)
    await two.create_job(job("x/job"), validate_only=True)
    await two.create_job(job("x/job"))
    await refused(one.create_job(job("a/job")), "SHARDS_TIED")
    await two.delete_job("x/job")
    await one.apply_jobs([job("a/job")])
    assert (await one.get_job("a/job")).queue == "q"


@pytest.mark.parametrize("step", ["before", "after"])
async def test_a_job_written_while_the_limit_is_decided_is_seen(
    cluster, clients, monkeypatch, step
):
    """The job arrives just before or just after the queue is closed."""
    home, one, two = clients
    await one.create_job(job("a/job"))
    shared = (await cluster.leader()).shards.queues
    survey, writes = shared._survey, []

    async def racing(queue, timeout_s):
        found = await survey(queue, timeout_s)
        is_closed = "q" in (await cluster.state(2)).sharding.anchors
        if not writes and is_closed == (step == "after"):
            writes.append(asyncio.ensure_future(two.create_job(job("x/job"))))
            if step == "before":
                await writes[0]
        return found

    monkeypatch.setattr(shared, "_survey", racing)
    if step == "before":
        await refused(home.set_queue(LIMITED), "SHARDS_TIED")
        state = await cluster.state(2)
        await until(lambda: not state.sharding.anchors)
    else:
        await home.set_queue(LIMITED)
        await refused(writes[0], "SHARDS_TIED")


async def test_two_shards_cannot_both_claim_a_limit(clients):
    home, one, two = clients
    await home.set_queue(LIMITED)
    writes = one.create_job(job("a/job")), two.create_job(job("x/job"))
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert sorted(getattr(each, "reason", "") for each in results) == ["", "SHARDS_TIED"]


async def test_no_limit_is_set_while_a_namespace_changes_shards(cluster, clients, monkeypatch):
    await clients[1].create_job(job("a/job"))
    shared, sharding = (await cluster.leader()).shards.queues, (await cluster.state(1)).sharding
    survey, changes = shared._survey, []

    async def then_moving(queue, timeout_s):
        found = await survey(queue, timeout_s)
        sharding.put(changes.pop(0) if changes else idle)
        return found

    monkeypatch.setattr(shared, "_survey", then_moving)
    idle = Ownership("m", 1_000, Phase.ACTIVE)
    for phase in Phase.SEALED, Phase.RECEIVING, Phase.RELEASED:
        for surveys_before in 0, 1:
            changes[:] = [*[idle] * surveys_before, Ownership("m", 1_000, phase, 2)]
            with pytest.raises(RequestError, match="is moving"):
                async with shared.limiting("q", 20):
                    pass


async def test_the_named_move_allows_the_limit_which_then_follows_its_users(cluster, clients):
    home = clients[0]
    for name in "a/job", "x/job":
        await home.create_job(job(name))
        await home.trigger(name)
    for validate_only in True, False:
        message = await refused(home.set_queue(LIMITED, validate_only=validate_only), "SHARDS_TIED")
        assert "`tocsin shard move x --to 1`" in message
    assert await gates(cluster) == [None] * 3
    await home.wait_for_move(await home.move_namespaces(["x"], to=1))
    assert (await home.set_queue(LIMITED)).waiting_run_count == 2
    move = await home.wait_for_move(await home.move_namespaces(["x"], to=2))
    assert sorted(move.namespaces) == ["a", "x"]
    await home.create_job(job("new/job"))
    assert "new/job" in (await cluster.state(2)).jobs
    await cluster.place("b", 1)
    assert "move b --to 2" in await refused(home.create_job(job("b/job")), "SHARDS_TIED")
    assert (await home.pause_queue("a", kind=QueueKind.NAMESPACE)).waiting_run_count == 1
    assert (await cluster.state(2)).gates[ScopeKind.NAMESPACE, "a"].paused


async def test_a_new_leader_opens_a_queue_that_was_left_closed(cluster, clients):
    await clients[1].create_job(job("a/job"))
    await clients[0].set_queue(LIMITED)
    for queue in "q", "other":
        await cluster.execute(0, CloseQueue(queue))
    await cluster.stop_shard(0)
    await cluster.start_shard(0)
    state = await cluster.state()
    await until(lambda: state.sharding.anchors == {"q": Anchor("q", "a")})


async def test_listeners_see_the_index_with_the_offset(cluster, clients):
    replica, seen = (await cluster.leader(1)).group.replica, []
    await cluster.execute(1, AdoptNamespace("far", 10**9))
    replica.subscribe(lambda changes: seen.append((changes.index, changes.edited)))
    created = await clients[1].create_job(job("a/job"))
    assert created.etag > 10**9
    assert (created.etag, ["a/job"]) in seen
    await cluster.execute(1, UseSchema(6))
    assert replica.state.log_index == replica.engine.applied_index < 10**6
    await cluster.stop_shard(1)
    await cluster.start_shard(1)
    assert (await cluster.state(1)).jobs["a/job"].version == created.etag


async def test_a_subscription_hears_the_alarms_of_other_shards(cluster, monkeypatch):
    monkeypatch.setattr(alarm_events, "LASTS_MS", 0)
    monkeypatch.setattr(alarm_events, "LOOK_MS", 20)
    (await cluster.leader(2)).group.replica.alarms.add("test", lambda: ["it is on fire"])
    spec = JobSpec("h", notify=Notify((EventKind.ALARM_RAISED,)))
    await cluster.execute(
        1, CreateJob(RequestKey("", b""), "a/alarms", spec, (), Plan(0, None, None))
    )
    state = await cluster.state(1)
    await until(lambda: "test" in state.alarms)
    assert "shard 2: it is on fire" in [run.event.error_message for run in state.runs.values()]


async def test_grants_on_a_secured_cluster_cannot_tie_two_shards(tmp_path):
    def policy(**prefixes):
        granted = [NamespacePolicy(name, ["q"], [prefix]) for name, prefix in prefixes.items()]
        return AccessPolicy(namespaces=granted)

    async with sharded(tmp_path, 2, secured=True) as cluster, cluster.client(1) as admin:
        await cluster.place("a", 1)
        await cluster.place("x", 0)
        await admin.apply_access(policy(a="db/", x="web/"))
        for validate_only in True, False:
            call = admin.apply_access(policy(x="db/eu"), validate_only=validate_only)
            assert "`tocsin shard move x --to 1`" in await refused(call, "SHARDS_TIED")
        await admin.set_queue(LIMITED)
        await admin.create_job(job("a/job"))
        await admin.trigger("a/job")
        assert (await admin.pause_queue("q")).waiting_run_count == 1
        await refused(admin.create_job(job("x/job")), "SHARDS_TIED")
