"""Plays seeds in which some handlers ignore their cancellation until their lease has ended."""

import asyncio
import contextlib

import pytest

from tests.product_sim import simulation
from tests.product_sim.checks import CHECKS
from tests.product_sim.checks.check import Check


async def hang_when_stopped(sim, worker, context):
    try:
        await asyncio.sleep(sim.duration())
    except asyncio.CancelledError:
        sim.hung[context.run, context.fencing_token] = worker
        end = sim.world.now + sim.lasting(45)
        while sim.world.now < end and not sim._closed:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)
        raise


class StuckHandlers(Check):
    """workers.md, "Stuck handlers"."""

    def ended(self, run):
        for attempt in run.shown.attempts:
            if (run.shown.name, attempt.token) in self.sim.hung and self.sim.is_calm:
                self.sim.stuck_count += 1
                assert attempt.error_kind == "stuck", f"{run} does not report its stuck handler"
                assert b"hang_when_stopped" in attempt.details, f"{run} has no stack"
                assert attempt.end_time_ms - attempt.start_time_ms >= 30_000, f"{run} ended early"

    def awaited(self):
        leader = self.sim.cluster.leader
        workers = leader.group.dispatcher.workers() if leader else ()
        return [f"{each.worker_id} still has stuck slots" for each in workers if each.stuck]


class Simulation(simulation.Simulation):
    def __init__(self, seed):
        super().__init__(seed, (*CHECKS, StuckHandlers), False, {"pending_runs": 1_000})
        self.hung, self.stuck_count = {}, 0
        self.behaviours += [hang_when_stopped] * 3


@pytest.mark.slow
def test_stuck_handlers_are_reported_and_break_no_other_promise():
    count = 0
    for seed in range(30):
        count += Simulation(seed).play().stuck_count
        if count >= 3:
            break
    assert count >= 3
