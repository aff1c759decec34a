"""Histories in which one worker fails every attempt, beside healthy ones that are often full."""

import asyncio
import functools
from collections import Counter
from datetime import timedelta

import pytest

from tests.scheduler_sim import prefetching
from tests.scheduler_sim.test_paces import call
from tests.scheduler_sim.workers import WorkerProcess
from tocsin.errors import AttemptFailed
from tocsin.types import RetryPolicy
from tocsin_node.leader.dispatch.failures import STREAK_MIN

RETRIES = RetryPolicy(max_attempts=3, initial_backoff=timedelta(seconds=0.5))


@pytest.mark.parametrize("seed", range(20))
def test_every_run_is_done_beside_a_broken_worker(seed):
    def script(sim):
        rng = sim.rng
        healthy = [WorkerProcess(sim, ("green",), slots=2) for _ in range(rng.randint(1, 2))]
        # With a second queue, it is ranked apart from the healthy workers.
        broken = WorkerProcess(sim, rng.choice((("green",), ("green", "grey"))))

        async def work(sim, worker, context):
            if worker is broken:
                raise AttemptFailed("this host is broken")
            await asyncio.sleep(rng.choice((0, 0.05, 0.3)))

        sim.behaviours = [work]
        job = functools.partial(prefetching.job, queue="green", retry_policy=RETRIES)
        for name in "abc":
            call(sim, sim.client.create_job(job(name, priority=rng.randrange(10))))
        names = []
        for _ in range(3):
            jobs = rng.choices(["default/a", "default/b", "default/c"], k=4 * STREAK_MIN)
            names += [run.name for run in call(sim, sim.client.trigger_many(jobs))]
        assert sim.run_until(lambda: all(sim.runs[name].end_index for name in names))

        done = Counter(start.run for start in sim.history.starts if start.worker in healthy)
        assert done == Counter(names), f"seed {seed}"
        listed = call(sim, sim.client.list_workers())
        failing = {each.worker_id for each in listed if each.failing_handlers}
        assert failing <= {broken.id}, f"seed {seed}"

    prefetching.play_prefetching(seed, script)
