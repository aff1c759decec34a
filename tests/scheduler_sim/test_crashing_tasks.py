"""Histories in which a task crashes every worker that calls it, beside ordinary short runs."""

import asyncio
import itertools
from unittest import mock

import pytest

from tests.scheduler_sim import prefetching
from tests.scheduler_sim.test_paces import call, lasting
from tests.scheduler_sim.test_prefetch import burst, finish, job
from tests.scheduler_sim.workers import WorkerProcess
from tocsin_node.core.model import RunState
from tocsin_node.leader.dispatch import lone_starts, picking

CALM_S = lone_starts.CALM_MS / 1_000
SLOTS = 8  # the default


class DefaultWorker(WorkerProcess):
    def __init__(self, sim):
        super().__init__(sim, ("green",), slots=SLOTS)

    def _replace(self):
        self._sim.later(self._sim.rng.uniform(0, 2), DefaultWorker, self._sim)


@pytest.mark.parametrize("seed", range(40))
def test_a_crashing_task_makes_no_short_run_fail(seed):
    """The short backoff brings the runs of each crash together again.

    All runs are of one job. Another job's turn would come before any run is prefetched.
    """

    def script(sim):
        rng = sim.rng
        crash_after = rng.choice((0, 0, 0.004))

        async def work(sim, worker, context):
            if context.run in crashing:
                if crash_after:
                    await asyncio.sleep(rng.uniform(0, crash_after))
                worker.kill(silent=rng.random() < 0.5)
            await asyncio.sleep(prefetching.SHORT_S)

        sim.behaviours = [work]
        DefaultWorker(sim)
        DefaultWorker(sim)
        call(sim, sim.client.create_job(job("a")))
        call(sim, sim.client.pause_queue("green"))
        names = [run.name for run in call(sim, sim.client.trigger_many(["default/a"] * 200))]
        crashing = set(rng.sample(names[40:], 4))
        call(sim, sim.client.resume_queue("green"))

        runs = finish(sim, names)

        assert sim.prefetched, f"seed {seed}"
        called = {start.run for start in sim.history.starts}
        assert [run.name for run in runs if run.name not in called] == [], f"seed {seed}"
        failed = {run.name for run in runs if run.state is RunState.FAILED}
        assert failed == crashing, f"seed {seed}"

    prefetching.play_prefetching(seed, script)


def lose_leases(sim, count, times):
    """Starts runs of job `a`, and kills their worker that many times. Returns the runs' names."""
    sim.behaviours = lasting(60)
    call(sim, sim.client.create_job(job("a")))
    names = burst(sim, "a", count)
    for attempt in range(1, times + 1):
        worker = WorkerProcess(sim, ("green",), slots=count)
        assert sim.run_until(lambda attempt=attempt: len(sim.history.starts) == attempt * count)
        with mock.patch.object(worker, "_replace"):
            worker.kill(silent=False)
    return names


def start_times(sim, seconds):
    """Makes each further attempt last that long. Returns the growing list of runs and times."""
    started = []

    async def work(sim, worker, context):
        started.append((context.run, sim.world.now))
        await asyncio.sleep(seconds)

    sim.behaviours = [work]
    return started


def span(started):
    times = [time for _, time in started]
    return max(times) - min(times)


def test_a_run_that_has_lost_two_leases_starts_alone_on_a_busy_worker():
    def script(sim):
        names = lose_leases(sim, 3, times=2)
        started = start_times(sim, 0.3)
        call(sim, sim.client.create_job(job("b", handler="two")))
        WorkerProcess(sim, ("green",), slots=60)
        while not all(sim.runs[name].end_index for name in names):
            burst(sim, "b", 1)  # This never leaves the worker calm by itself.
            assert sim.world.now < 30

        gaps = [
            later_time - time
            for (run, time), (later_run, later_time) in itertools.pairwise(started)
            if run in names or later_run in names
        ]
        assert len(gaps) >= len(names) + 1
        assert min(gaps) > CALM_S / 2
        assert max(gaps) < 2 * CALM_S

    prefetching.play_prefetching(1, script)


@pytest.mark.parametrize("seed", range(20))
def test_a_trigger_waits_for_a_run_that_has_just_started_alone(seed):
    def script(sim):
        call(sim, sim.client.create_job(job("b", handler="two")))
        lose_leases(sim, 1, times=2)
        assert sim.run_until(lambda: not sim.history.state.leases)
        started = start_times(sim, 1)
        WorkerProcess(sim, ("green",), slots=SLOTS)
        assert sim.run_until(lambda: sim.history.state.leases)
        sim.run_for(sim.rng.uniform(0, 0.005))
        finish(sim, [call(sim, sim.client.trigger("default/b")).name])
        assert CALM_S / 2 < span(started) < 2 * CALM_S, f"seed {seed}"

    prefetching.play_prefetching(seed, script)


def test_older_runs_do_not_take_such_a_run_along():
    def script(sim):
        call(sim, sim.client.create_job(job("b", queue="grey")))  # No worker serves it.
        older = burst(sim, "b", 3)
        (name,) = lose_leases(sim, 1, times=1)
        # Each kind of retry waits apart, so the older runs must be on their last attempts too.
        call(sim, sim.client.apply_job(job("b", attempts=2)))
        worker = WorkerProcess(sim, ("green",), slots=4)
        assert sim.run_until(lambda: len(sim.history.starts) == 1 + 4)
        with mock.patch.object(worker, "_replace"):
            worker.kill(silent=False)
        sim.run_for(5)
        started = start_times(sim, 1)
        WorkerProcess(sim, ("green",), slots=200)
        finish(sim, [*older, name])
        assert [run in older for run, _ in started] == [True, False, True, True]
        assert span(started[:2]) > CALM_S / 2
        assert span(started[1:3]) > CALM_S / 2

    with mock.patch.object(picking, "BACKLOG_MIN", 1):  # A turn then takes several runs.
        prefetching.play_prefetching(1, script)


def test_runs_that_have_lost_one_lease_start_together():
    def script(sim):
        names = lose_leases(sim, SLOTS, times=1)
        sim.run_for(5)
        started = start_times(sim, 1)
        WorkerProcess(sim, ("green",), slots=SLOTS)
        finish(sim, names)
        assert span(started) < CALM_S / 2

    prefetching.play_prefetching(1, script)


def test_the_next_run_does_not_wait_once_the_worker_is_idle():
    def script(sim):
        names = lose_leases(sim, SLOTS, times=2)
        sim.run_for(5)
        started = start_times(sim, 0)
        WorkerProcess(sim, ("green",), slots=SLOTS)
        finish(sim, names)
        assert span(started) < (SLOTS - 1) * CALM_S / 2

    prefetching.play_prefetching(1, script)


def test_a_worker_starts_only_so_many_runs_alone():
    def script(sim):
        names = lose_leases(sim, 60, times=2)
        sim.run_for(5)
        started = start_times(sim, 2)
        WorkerProcess(sim, ("green",), slots=60)
        finish(sim, names)
        assert 4 * CALM_S < span(started) < 8 * CALM_S

    with mock.patch.object(lone_starts, "PER_MINUTE_MAX", 5):
        prefetching.play_prefetching(1, script)
