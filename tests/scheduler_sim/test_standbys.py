"""A new leader calls the workers that stand by on it. `make chaos STAGE=standbys` plays more."""

import asyncio
from unittest import mock

import pytest

from tests.scheduler_sim import faults, standbys
from tests.scheduler_sim.simulation import Violation
from tests.scheduler_sim.standbys import (
    LONE,
    PROBES,
    SHARED,
    Process,
    held_by,
    play,
    working_on_standbys,
)
from tocsin_node.leader.dispatch import paces
from tocsin_node.leader.dispatch.standbys import Standbys
from tocsin_node.service.access.streams import OpenStreams

pytestmark = pytest.mark.slow

UNSHARDED, SHARDED = 0, 3  # seeds


@pytest.mark.parametrize("seed", range(40))
def test_random_histories_with_standbys(seed):
    play(seed)


def run(script, seed=UNSHARDED, *, parks=True):
    """No idle worker returns by itself for 20 s, and the leader makes no spare calls."""

    def without_spare_time(sim):
        with mock.patch.object(standbys.standbys, "SPARE_BUSY_MAX", 0):
            script(sim)

    with mock.patch.object(paces, "_return_ms", return_value=20_000):
        return play(seed, script=without_spare_time, parks=parks)


def freeze(sim):
    sim.cluster.leader.loop.freeze_for(sim.lasting(10))
    sim.cluster.change_leader(election=1.0, noticed_after=10)


def served_after(sim, fault):
    """Who has run the jobs that were triggered after the election, within 1.5 s of it."""
    sim.inject(fault)
    assert sim.run_until(lambda: sim.cluster.leader)
    count = len(sim.history.starts)
    sim.run_for(1.5)
    return {each.context.queue: each.worker for each in sim.history.starts[count:]}


def kill(sim):
    leader = sim.cluster.leader
    sim.cluster.change_leader(election=0.5)
    sim.cluster.kill(leader, silent=True, restart_after=10)


def partition(sim):
    leader = sim.cluster.leader
    standbys.partition_leader(sim)
    sim.cluster.focus.unelectable = {leader.id}


def elect_twice(sim):
    kill(sim)
    assert sim.run_until(lambda: sim.cluster.leader and sim.cluster.leader.group.leadership.serves)
    faults.hand_over(sim)


twins = pytest.mark.parametrize("parks", [True, False], ids=["parked", "new stream"])


@twins
@pytest.mark.parametrize("kind", [UNSHARDED, SHARDED])
@pytest.mark.parametrize("fault", [kill, freeze, partition, elect_twice])
def test_ready_runs_start_at_once_and_a_long_attempt_survives(fault, kind, parks):
    def script(sim):
        name = sim.call(sim.client.trigger("default/long")).name
        sim.run_for(3)
        assert served_after(sim, fault).keys() == {*PROBES}
        assert sim.run_until(lambda: sim.history.state.runs[name].end_index)
        assert sim.history.state.runs[name].state == "SUCCEEDED"

    run(script, kind, parks=parks)


@pytest.mark.parametrize("kind", [UNSHARDED, SHARDED])
@pytest.mark.parametrize("fault", [kill, freeze, partition, elect_twice, faults.hand_over])
def test_a_failover_opens_no_stream_for_a_session(fault, kind):
    def script(sim):
        sim.call(sim.client.trigger("default/long"))
        sim.run_for(3)
        served = served_after(sim, fault)
        assert served.keys() == {*PROBES}
        assert {each.id for each in served.values()} <= working_on_standbys(sim.cluster.leader)

    run(script, kind)


def test_a_shard_without_credit_gets_the_only_slot_of_a_worker_that_was_blocked():
    async def block(sim, worker, context):
        worker.handler_loop.freeze_for(sim.lasting(3))
        await asyncio.sleep(0)

    def script(sim):
        worker = sim.probes[LONE]
        worker.session.sharing._seed = 0  # A single slot goes to the shard that joined first.
        with mock.patch.object(sim, "behaviour_for", return_value=block):
            sim.call(sim.client.trigger("default/lone"))
            sim.run_for(10)
        assert sim.cluster.leader.group.dispatcher.sessions.get(worker.instance_id).free() == 0

        name = sim.call(sim.client.trigger("default/lone")).name
        assert sim.run_until(lambda: sim.history.starts[-1].context.run == name, 0.5)

    run(script, SHARDED)


def test_dead_standbys_get_no_run_and_are_then_absent(monkeypatch):
    def script(sim):
        sim._ping_s = 15
        for _ in range(10):
            Process(sim, (SHARED,))
        assert sim.run_until(lambda: not sim.coverage_gaps())
        sim.workers.insert(0, sim.probes[SHARED])
        alive = sim.probes[SHARED] = sim.workers.pop()
        standbys.leave_dead_standbys(sim)
        assert served_after(sim, kill)[SHARED] is alive
        assert len(sim.history.grants) == len(PROBES)
        leader = sim.cluster.leader
        count = len(leader.group.dispatcher.sessions)
        sim.run_for(11)
        assert len(leader.group.dispatcher.sessions) < count == len(held_by(leader))

    monkeypatch.setattr(Process, "_replace", lambda _: None)
    run(script)


@twins
def test_every_node_ends_the_standbys_of_a_revoked_token(parks):
    def script(sim):
        for worker in sim.workers:
            worker.freeze_for(sim.lasting(5))
        assert sim.run_until(standbys.revoke_token(sim).done)
        sim.run_for(1)
        kept = {each.id for each in sim.probes.values()}
        assert [held_by(node) for node in sim.cluster.nodes.values()] == [kept] * 3

    run(script, parks=parks)
    run(script, SHARDED, parks=parks)


def revoke_before_a_failover(kind=UNSHARDED, *, parks=True):
    """The nodes have yet to end the token's streams when the next leader calls its workers."""

    def script(sim):
        sim.workers.append(probe := sim.probes.pop(SHARED))
        with mock.patch.object(Process, "_replace"):
            probe.kill(silent=False)  # The others on its queue are about to lose their token.
        with mock.patch.object(OpenStreams, "check"):
            assert sim.run_until(standbys.revoke_token(sim).done)
            sim.run_for(0.6)
            served = served_after(sim, kill)
        assert LONE in served
        assert not sim.revoked & {sim.token_of[each.id] for each in served.values()}

    checks = [each for each in standbys.CHECKS if each is not standbys.RevocationEndsStandbys]
    with mock.patch.object(standbys, "CHECKS", checks):
        run(script, kind, parks=parks)


@twins
@pytest.mark.parametrize("kind", [UNSHARDED, SHARDED])
def test_a_revoked_token_gets_no_run_from_the_next_leader(kind, parks):
    revoke_before_a_failover(kind, parks=parks)


def test_a_new_member_calls_workers_that_were_not_configured_with_it():
    def script(sim):
        sim.cluster.add_member()
        sim.cluster.remove_member(sim.followers()[0])
        assert sim.run_until(lambda: not sim.coverage_gaps(), 10)
        sim.cluster.focus.unelectable = {"n1", "n2", "n3"}
        assert served_after(sim, kill).keys() == {*PROBES}
        assert sim.cluster.leader.id == "n4"

    run(script)


def test_the_check_notices_a_leader_that_does_not_call():
    def script(sim):
        with mock.patch.object(Standbys, "attach"):
            kill(sim)
            sim.run_for(5)

    with pytest.raises(Violation, match="CoveredWorkersGetRuns"):
        run(script)
