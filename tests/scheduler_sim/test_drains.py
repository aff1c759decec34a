"""Workers that are stopped as in a rollout: SIGTERM, perhaps a drain timeout, and SIGKILL."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

from tests.scheduler_sim import faults, simulation
from tests.scheduler_sim.simulation import play
from tests.scheduler_sim.test_paces import call, create, fail_over, fleet, trigger
from tocsin_node.core.model import RunState


async def never_stops(sim, worker, context):
    while not (worker.dead or sim._closed):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1)


async def waits(sim, worker, context):
    await asyncio.Event().wait()


def ends(script, behaviour=never_stops, **fields):
    """Returns the state and error kinds of a run of one attempt, whose worker gets the script."""
    found = []

    def whole(sim):
        (worker,) = fleet(sim, 1)
        create(sim, **{"uncounted_drains": 1, "lease_duration": timedelta(seconds=6)} | fields)
        usual, sim.behaviours = sim.behaviours, [behaviour]
        start, _ = trigger(sim)
        sim.behaviours = usual
        script(sim, worker, start)
        assert sim.run_until(lambda: sim.history.state.runs[start.run].end_index)
        run = sim.history.state.runs[start.run]
        found.append((run.state, [each.error_kind for each in run.attempts]))

    play(1, script=whole)
    return found[0]


def drain(sim, worker, seconds, timeout=None):
    worker.worker._drain_timeout = timeout
    worker.handler_loop.call_soon(worker.worker.drain)
    sim.run_for(seconds)


RETRIED = RunState.SUCCEEDED, ["draining", ""]


def drain_and_kill(sim, worker, start):
    drain(sim, worker, 0.1)
    worker.kill(silent=False)


@pytest.mark.parametrize("leader_fails", ["never", "before", "between", "after"])
def test_a_kill_during_a_drain_is_a_drain_for_any_leader(leader_fails):
    def script(sim, worker, start):
        if leader_fails == "before":
            fail_over(sim, silent=False)
        drain(sim, worker, 2 if leader_fails == "before" else 0.1)
        if leader_fails == "between":
            fail_over(sim, silent=False)
        worker.kill(silent=True)
        if leader_fails == "after":
            fail_over(sim, silent=False)

    assert ends(script) == RETRIED


def test_it_uses_an_attempt_without_uncounted_drains():
    assert ends(drain_and_kill, uncounted_drains=0) == (RunState.FAILED, ["draining"])


def test_a_kill_without_a_drain_is_a_crash():
    assert ends(lambda sim, worker, _: worker.kill(silent=False)) == (RunState.FAILED, [""])


@pytest.mark.parametrize("behaviour", [waits, never_stops])
def test_the_timeout_ends_the_attempt_and_the_worker(behaviour):
    def script(sim, worker, start):
        drain(sim, worker, 24.5, timeout=25)
        assert start.context.stopped is None
        assert sim.run_until(lambda: worker.dead, 1 if behaviour is waits else 9.5)

    assert ends(script, behaviour) == RETRIED


def test_without_a_timeout_a_drain_waits():
    def script(sim, worker, start):
        drain(sim, worker, 120)
        assert (start.context.stopped, worker.dead) == (None, False)
        worker.kill(silent=False)

    assert ends(script, waits) == RETRIED


def test_only_the_workers_own_shutdown_has_the_timeout():
    def script(sim, worker, start):
        worker.worker._drain_timeout = 1
        call(sim, sim.client.drain_worker(worker.id))
        sim.run_for(10)
        assert start.context.stopped is None
        drain(sim, worker, 2, timeout=1)
        assert worker.dead

    assert ends(script, waits) == RETRIED


def test_a_lease_that_the_worker_gives_up_during_a_drain_is_a_drain():
    def script(sim, worker, start):
        drain(sim, worker, 0.1)
        for connection in worker.endpoint.connections():
            connection.down.frames_left = 0
        worker.endpoint.cut_off = True
        sim.run_for(2)
        sim.cluster.change_leader(election=5)
        assert sim.run_until(lambda: start.ended)
        worker.endpoint.cut_off = False
        assert sim.run_until(lambda: sim.history.state.runs[start.run].attempts)
        assert sim.history.state.runs[start.run].attempts[0].outcome == "FAILED"

    assert ends(script, waits) == RETRIED


@pytest.mark.parametrize(("before", "after"), [(0, 2.5), (2.5, 0.1), (8, 0.1)])
def test_a_timeout_is_no_drain(before, after):
    def script(sim, worker, start):
        sim.run_for(before)
        drain(sim, worker, after, timeout=2.3)
        worker.kill(silent=False)

    assert ends(script, attempt_timeout=timedelta(seconds=2)) == (RunState.FAILED, ["stuck"])


def test_a_cancellation_is_no_drain():
    def script(sim, worker, start):
        drain_and_kill(sim, worker, start)
        call(sim, sim.client.cancel_runs([start.run]))

    assert ends(script) == (RunState.CANCELLED, [""])


@pytest.mark.parametrize("seed", range(40))
def test_random_histories_with_drains(seed, monkeypatch):
    some = (faults.stop_worker,) * 4 + (faults.kill_leader, faults.cut_off_worker)
    monkeypatch.setattr(simulation, "FAULTS", some)
    play(seed)
