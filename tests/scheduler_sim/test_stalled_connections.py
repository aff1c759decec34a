"""A worker's open connections stop passing data, as behind a faulty proxy, but new ones work."""

import asyncio
import contextlib
from datetime import timedelta
from unittest import mock

import pytest

from tests.scheduler_sim.pacing import paced, without_standbys
from tests.scheduler_sim.simulation import play
from tests.scheduler_sim.test_paces import create, fail_over, fleet, lasting, trigger
from tocsin_node.leader.dispatch import paces
from tocsin_node.service.workers.stream import SessionStream

pytestmark = pytest.mark.slow


def run(script, seed, kind="standbys"):
    with contextlib.ExitStack() as stack:
        if kind != "unpaced":
            stack.enter_context(paced(interval_s=1, return_s=0.1))
        if kind == "paced":
            stack.enter_context(without_standbys())
        play(seed, script=script, checks=())


def begin_attempt(sim, lease_s):
    """Returns a call that outlasts its lease, once its worker has had time to open standbys."""
    sim.behaviours = lasting(lease_s + 15)
    create(sim, lease_duration=timedelta(seconds=lease_s))
    fleet(sim, 1)
    call, _ = trigger(sim)
    sim.run_for(sim.rng.uniform(5, 8))
    return call


def outcome(sim, call):
    assert sim.run_until(lambda: sim.history.state.runs[call.run].end_index, 120)
    return sim.history.state.runs[call.run].state


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("lease_s", [6, 10, 20, 30])
@pytest.mark.parametrize("kind", ["standbys", "paced", "unpaced"])
def test_stalled_connections_cost_no_lease(kind, lease_s, seed):
    def script(sim):
        call = begin_attempt(sim, lease_s)
        call.worker.endpoint.stall()
        assert outcome(sim, call) == "SUCCEEDED"

    run(script, seed, kind)


@pytest.mark.parametrize("seed", range(4))
def test_a_stall_just_after_the_new_leaders_call_costs_no_lease(seed):
    def script(sim):
        call = begin_attempt(sim, 30)
        sim.cluster.change_leader(election=2)
        assert sim.run_until(call.worker.session.home._connection._policy.is_called)
        call.worker.endpoint.stall()
        assert outcome(sim, call) == "SUCCEEDED"

    run(script, seed)


@pytest.mark.parametrize("seed", range(4))
def test_an_idle_worker_returns_after_two_dials(seed):
    def script(sim):
        (worker,) = fleet(sim, 1)
        assert sim.run_until(worker.session.home._connection.standbys.are_complete)
        worker.endpoint.stall()
        assert sim.run_until(lambda: worker.session.welcomes == 2, 31)

    run(script, seed)


@pytest.mark.parametrize("seed", range(4))
def test_stalled_standbys_are_replaced_for_the_next_failover(seed):
    def script(sim):
        call = begin_attempt(sim, 30)
        call.worker.endpoint.stall()
        sim.run_for(30)
        fail_over(sim, silent=True)
        assert sim.run_until(lambda: call.worker.session.welcomes == 3, 1)

    run(script, seed)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize(("lease_s", "delays"), [(20, [9.5]), (30, [11, 5])])
def test_a_slow_new_leader_gets_no_new_connection(lease_s, delays, silent, seed):
    """A fleet's TLS handshakes would slow it further."""
    greet, delays = SessionStream._greet, list(delays)

    def script(sim):
        async def greet_slowly(stream, frame):
            if frame.hello.held and delays:
                await asyncio.sleep(delays.pop(0))
            return await greet(stream, frame)

        call = begin_attempt(sim, lease_s)
        connection = call.worker.session.home._connection
        standbys = set(connection.standbys.nodes)
        with mock.patch.object(SessionStream, "_greet", greet_slowly):
            fail_over(sim, silent=silent)
            assert outcome(sim, call) == "SUCCEEDED"
        assert connection._policy.link in standbys
        assert not delays

    with mock.patch.object(paces, "_return_ms", return_value=5_000):
        run(script, seed)
