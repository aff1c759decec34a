"""Histories in which workers prefetch, and what must hold in them."""

import asyncio
from datetime import timedelta
from unittest import mock

from tests.scheduler_sim import actions, faults, workers
from tests.scheduler_sim.checks import CHECKS, Check
from tests.scheduler_sim.simulation import play
from tocsin.types import Job, OverlapPolicy, RetryPolicy
from tocsin.worker._link import _prefetch
from tocsin.worker._link._session import Session
from tocsin_node.core.model import RunState
from tocsin_node.service.workers.stream import SessionStream

SHORT_S = 0.002


class PrefetchesOnlyPlainRuns(Check):
    def prefetched(self, run):
        spec = run.template
        assert run.attempt_count == 1, f"{run.name} is a retry"
        assert run.max_attempts >= 3, f"{run.name} has too few attempts to spare"
        assert not spec.concurrency_key, f"{run.name} has a concurrency key"
        assert spec.start_deadline_ms is None, f"{run.name} has a start deadline"


class NoRunFailsUnstarted(Check):
    """Unless its last attempt had a free slot, and was lost between confirmation and start."""

    def __init__(self, sim):
        super().__init__(sim)
        self._started, self._waited = set(), set()

    def started(self, start):
        self._started.add(start.run)

    def waits(self, session):
        unstarted = session.unstarted
        self._waited.update(each[0].key for each in (*unstarted.prefetched, *unstarted.waiting))

    def run_changed(self, run):
        if run.state is RunState.FAILED and run.name not in self._started:
            assert (run.name, run.last_token) not in self._waited, f"{run.name} never started"


class FewWait(Check):
    def waits(self, session):
        assert not session.unstarted.waiting, "a run that was sent for a free slot has none"
        assert len(session.unstarted.prefetched) <= _prefetch.RUNS_MAX


OWN_CHECKS = PrefetchesOnlyPlainRuns, NoRunFailsUnstarted, FewWait


def play_prefetching(seed, script=None, checks=(*CHECKS, *OWN_CHECKS)):
    """Plays a seed, and returns the runs that were prefetched, as leased."""
    sims, prefetched = [], []
    assign, start_waiting = SessionStream.assign, Session._start_waiting

    class Hooks(Check):
        def __init__(self, sim):
            super().__init__(sim)
            sims.append(sim)
            sim.prefetched, sim.runs = prefetched, {}  # the state soon evicts finished runs

        def run_changed(self, run):
            self.sim.runs[run.name] = run

    def tell(hook, subject):
        for check in sims[0]._checks:
            try:
                getattr(check, hook, id)(subject)
            except AssertionError as error:
                sims[0].fail(f"{type(check).__name__}: {error}", error)

    def on_assign(stream, seq, runs, **options):
        for run, _, _ in runs if options["prefetched"] else ():
            prefetched.append(run)
            tell("prefetched", run)
        assign(stream, seq, runs, **options)

    def on_start_waiting(session):
        start_waiting(session)
        tell("waits", session)

    with (
        mock.patch.object(SessionStream, "assign", on_assign),
        mock.patch.object(Session, "_start_waiting", on_start_waiting),
    ):
        play(seed, script=script or random_steps, checks=(Hooks, *checks))
    return prefetched


def job(name, attempts=3, **fields):
    retry = RetryPolicy(max_attempts=attempts, initial_backoff=timedelta(seconds=0.1))
    usual = {"handler": "one", "queue": "red", "retry_policy": retry}
    usual |= {"overlap_policy": OverlapPolicy.ALLOW, "lease_duration": timedelta(seconds=3)}
    return Job(name=f"default/{name}", **usual | fields)


async def short(sim, worker, context):
    await asyncio.sleep(SHORT_S)


def die(sim, worker):
    worker.kill(silent=sim.rng.random() < 0.5)


def freeze(sim, worker):
    worker.freeze_for(sim.lasting())


def drain(sim, worker):
    worker.handler_loop.call_soon(worker.worker.drain)


def slow_down(sim, worker):
    sim.behaviours = [workers.take_time]
    sim.later(sim.rng.uniform(0.001, 0.05), setattr, sim, "behaviours", [short])


def lose_leader(sim, worker):
    sim.rng.choice((faults.kill_leader, faults.isolate_leader, faults.hand_over))(sim)


def cancel(sim, worker):
    sim.act(actions.cancel_all, "default/a")


def queue_of(worker):
    return worker.session.home.unstarted.prefetched if worker.session else ()


def random_steps(sim):
    """Bursts of mostly plain runs. Each fault strikes a worker that holds prefetched runs."""

    async def define(sim, _):
        await sim.client.apply_job(job("a"))
        await sim.client.apply_job(job("b", 4, handler="two"))
        odd = sim.rng.choice(
            (
                {"concurrency_key": "k"},
                {"start_deadline": timedelta(seconds=2)},
                {"attempts": 1},
                {"attempts": 2},
            )
        )
        await sim.client.apply_job(job("c", **odd))

    async def burst(sim, _):
        await sim.client.trigger_many(sim.rng.choices(actions.JOBS, (12, 6, 1), k=60), check=False)

    sim.behaviours = [short]
    sim.run_until(sim.act(define, "").done)
    for _ in range(4):
        sim.act(burst, "")
        if sim.run_until(lambda: any(map(queue_of, sim.workers)), 3):
            fault = sim.rng.choice((die, die, freeze, drain, slow_down, lose_leader, cancel))
            sim.note(f"fault: {fault.__name__}")
            fault(sim, next(filter(queue_of, sim.workers)))
        sim.run_for(sim.duration())
