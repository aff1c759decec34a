"""Adds rollouts and bursts to the usual histories, on one group or on shards.

Every seed has rollouts. In odd seeds, the workers have few slots and get bursts of short runs,
which they prefetch. Two of every four seeds have shards.
"""

import asyncio
import contextlib
import math
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from unittest import mock

from tests.product_sim import definitions, simulation, site
from tests.product_sim.actions import ACTIONS, FAULTS
from tests.product_sim.checks import CHECKS
from tests.product_sim.checks.check import Check
from tests.product_sim.checks.progress import Progress
from tests.product_sim.sharded import busy
from tests.product_sim.workers import HostProcess
from tests.scheduler_sim.__main__ import main
from tests.scheduler_sim.prefetching import short
from tests.scheduler_sim.workers import take_time
from tocsin.errors import Draining
from tocsin.types import OverlapPolicy
from tocsin_node.service.workers.stream import SessionStream

BURSTS, BURST = 3, 40  # in a history, and the runs of each
FEW_SLOTS = 2
REPORTS_WITHIN = 0.3  # seconds in which a healthy leader logs a drain
FAULTS_END_WITHIN = 10.0


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    has_shards = seed % 4 >= 2
    usual = busy.CHECKS if has_shards else CHECKS
    checks = [ProgressWithFewSlots if each is Progress else each for each in usual]
    sim = (_Sharded if has_shards else _Rollouts)(seed, (*checks, Attempts), verbose)
    assign = SessionStream.assign

    def on_assign(stream, seq, runs, **options):
        if options["prefetched"]:
            sim.prefetched.update((run.name, run.last_token) for run, _, _ in runs)
        assign(stream, seq, runs, **options)

    with (
        mock.patch.dict(definitions.FEATURES_BY_NAME, drains=drains),
        mock.patch.object(SessionStream, "assign", on_assign),
        busy.stand_ins(sim) if has_shards else contextlib.nullcontext(),
    ):
        return sim.play()


def drains(sim, job):
    """The feature that all these seeds have. Only overlapping runs of 3 attempts are prefetched."""
    choice = sim.rng.choice
    attempts = choice((1, 2, 3, 3, 3, 4) if sim.has_bursts else (1, 1, 2))
    overlap = OverlapPolicy.ALLOW if sim.has_bursts else job.overlap_policy
    return {
        "uncounted_drains": choice((0, 1, 1, 2)),
        "retry_policy": replace(job.retry_policy, max_attempts=attempts),
        "overlap_policy": overlap,
    }


async def roll_out(sim, job):
    """Stops some workers, one after another, preferably while they are busy."""
    await sim.users["admin"].trigger_many([job] * 2)
    for _ in range(sim.rng.randint(1, 3)):
        await asyncio.sleep(sim.rng.uniform(0.05, 1))
        sim.stop_worker()


async def burst(sim, job):
    """Triggers many short runs. Once some are prefetched, something else happens."""
    if not sim.bursts_left:
        return
    sim.bursts_left -= 1
    rng, before = sim.rng, len(sim.prefetched)
    if job not in sim.history.jobs or not _is_plain(sim.history.jobs[job]) or rng.random() < 0.3:
        plain = definitions.plain(sim, job)
        await sim.user_of(job).apply_job(
            definitions.written(sim, replace(plain, **drains(sim, plain)))
        )
    if not sim.bursts:
        sim.usual, sim.behaviours = sim.behaviours, [short]
    sim.bursts += 1
    try:
        await sim.users["admin"].trigger_many([job] * BURST)
        for _ in range(200):
            if len(sim.prefetched) > before:
                break
            await asyncio.sleep(0.005)
        kind = rng.choice(("action", "action", "drain", "fault", "crash", "slow"))
        if kind == "action":
            sim.act(rng.choice(ACTIONS), job)
        elif kind == "drain":
            sim.stop_worker()
        elif kind == "fault":
            sim.later(0, sim.inject, rng.choice(FAULTS))
        elif kind == "crash":
            sim.later(0, sim.inject, crash_busy_worker)
        else:
            sim.behaviours = [take_time]
            await asyncio.sleep(0.02)
            sim.behaviours = [short]
        await asyncio.sleep(0.5)
    finally:
        sim.bursts -= 1
        if not sim.bursts:
            sim.behaviours = sim.usual


def crash_busy_worker(sim):
    if workers := list(filter(sim.calls_on, sim.workers)):
        sim.rng.choice(workers).kill(silent=False)


def _is_plain(life):
    job = life.definition
    has_retries = job.retry_policy.max_attempts >= 3
    return job.overlap_policy == "ALLOW" and has_retries and not job.each_host


class _Process(HostProcess):
    is_draining = False

    def __init__(self, sim, host):
        super().__init__(sim, host, **{"slots": FEW_SLOTS} if sim.has_bursts else {})


class _Rollouts(simulation.Simulation):
    package = "tests.product_sim.rollouts"
    process_type = _Process

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, checks, verbose)
        self.has_bursts = seed % 2 == 1
        self.features.append("drains")
        self.actions += [roll_out, burst, burst] if self.has_bursts else [roll_out, roll_out]
        self.behaviours += [] if self.has_bursts else [take_time] * 3
        if self.has_bursts:
            self.limits["pending_runs"] = 1_000
            self.config = site.config(self.limits)
        self.bursts_left = BURSTS
        self.bursts = 0  # that are under way
        self.prefetched = set()  # leases, each a run's name and a token
        self.killed = set()  # leases of workers that were killed after a leader knew of their drain
        self.seen = Counter()  # how often each rule applied
        self._fault_time = -math.inf

    def inject(self, fault):
        self._fault_time = self.world.now
        super().inject(fault)

    def calls_on(self, worker):
        return [call for call in self.history.starts if call.worker is worker and not call.ended]

    def stop_worker(self):
        """SIGTERM. Either the drain timeout or SIGKILL comes first."""
        ready = [each for each in self.workers if each.session and not each.is_draining]
        if not ready:
            return
        worker = self.rng.choice(list(filter(self.calls_on, ready)) or ready)
        seconds, is_killed = self.rng.uniform(REPORTS_WITHIN, 1), self.rng.random() < 0.5
        self.note(f"{worker.id} drains, and {'dies' if is_killed else 'stops'} in {seconds:.3f} s")
        worker.is_draining, self._disturbed_time = True, self.world.now + 1
        worker.worker._drain_timeout = 20 if is_killed else self.lasting(seconds)
        worker.handler_loop.call_soon(worker.worker.drain)
        if is_killed:
            self.later(seconds, self._kill, worker)

    def _kill(self, worker):
        if not worker.dead and self.world.now > self._fault_time + FAULTS_END_WITHIN:
            self.killed.update((call.run, call.token) for call in self.calls_on(worker))
        worker.kill(silent=False)

    def _tick(self):
        if any(worker.is_draining for worker in self.workers):
            self._disturbed_time = max(self._disturbed_time, self.world.now)
        super()._tick()


class _Sharded(_Rollouts, busy.Simulation):
    pass


class ProgressWithFewSlots(Progress):
    def tick(self):
        """A run may wait while a worker of its queue is full."""
        if self.sim.has_bursts:
            full = [each for each in self.sim.workers if len(self.sim.calls_on(each)) >= FEW_SLOTS]
            queues = {queue for worker in full for queue in worker.queues}
            for life in self.history.jobs.values():
                if any(run.definition.queue in queues for run in life.unfinished.values()):
                    self._ticks[life] = 0
        super().tick()


@dataclass
class _Account:
    """A run's attempts since its last manual retry."""

    allowed: int = 0  # the highest `max_attempts` of its definitions
    starts: int = 0
    used: int = 0
    uncounted: int = 0


class Attempts(Check):
    """guarantees.md, and "Draining" and "Prefetch short runs" in the two pages on workers."""

    def __init__(self, sim):
        super().__init__(sim)
        self._accounts = defaultdict(_Account)  # by run
        self._leased = {}  # by run: the record of its grant
        self._ended = set()

    def retried(self, run, before, previous_definition):
        self._accounts.pop(run, None)

    def ended(self, run):
        self._ended.add(run)

    def assigned(self, run):
        if run in self._ended:  # also a child, which is retried with its parent
            self._ended.remove(run)
            self._accounts.pop(run, None)
        if not run.is_parent:
            account, self._leased[run] = self._accounts[run], run.shown
            account.allowed = max(account.allowed, run.definition.retry_policy.max_attempts)

    def called(self, run, call):
        account = self._accounts[run]
        account.starts += 1
        assert account.starts <= account.allowed + account.uncounted, f"{run} started too often"

    def entry_applied(self):
        for run in [run for run in self._leased if run.shown.lease is None]:
            self._lease_ended(run, self._leased.pop(run))

    def _lease_ended(self, run, granted):
        shown, account, token = run.shown, self._accounts[run], granted.last_token
        attempt = next((each for each in shown.attempts if each.token == token), None)
        call = next((each for each in run.calls if each.token == token), None)
        most = run.definition.retry_policy.max_attempts
        is_prefetched = (run.name, token) in self.sim.prefetched
        if is_prefetched:
            self.sim.seen["prefetched"] += 1
            assert not account.used, f"a retry of {run} was prefetched"
            assert most >= 3, f"{run} was prefetched although it has {most} attempts"
            assert not run.definition.start_deadline, f"{run} was prefetched despite its deadline"
        if shown.cancel_requested or run.state == "SUCCEEDED":
            return
        is_cancelled = attempt is not None and attempt.outcome == "CANCELLED"
        if is_cancelled and shown.hand_retry_count > granted.hand_retry_count:
            return  # A retry in the same entry has cleared `cancel_requested`.
        if attempt is None or attempt.outcome == "RELEASED":
            assert call is None, f"{run} went back after it had started"
            self.sim.seen["prefetched and returned"] += is_prefetched
            assert shown.attempt_count < granted.attempt_count, f"{run} lost an attempt"
            return
        if self._is_drain(run, attempt, call) and (
            account.uncounted < run.definition.uncounted_drains
        ):
            account.uncounted += 1
            self.sim.seen[f"uncounted {attempt.outcome}"] += 1
            assert run.state == "RETRY_WAIT", f"{run} is {run.state} after an uncounted drain"
            assert shown.ready_time_ms <= self.history.time_ms, f"{run} is not retried at once"
            return
        account.used += 1
        self.sim.seen["counted drain"] += attempt.error_kind == "draining"
        self.sim.seen["prefetched and lost"] += is_prefetched and call is None
        if run.state != "FAILED":
            assert account.used < most, f"{run} is retried after {account.used} attempts"
        elif not shown.reason.endswith("not retryable"):
            assert account.used >= most, f"{run} failed after {account.used} of {most} attempts"
        if run.state == "FAILED" and not account.starts:
            is_lost = attempt.outcome == "LEASE_EXPIRED" and not is_prefetched
            assert is_lost, f"{run} failed without having started"

    def _is_drain(self, run, attempt, call):
        is_drain = attempt.error_kind == "draining"
        if attempt.outcome == "LEASE_EXPIRED":
            is_due = (run.name, attempt.token) in self.sim.killed
            self.sim.seen["killed during a drain"] += is_due
        else:
            is_due = call is not None and isinstance(call.context.control.stopped(), Draining)
        assert is_drain or not is_due, f"a drain ended {run} as {attempt.error_kind!r}"
        return is_drain


if __name__ == "__main__":
    sys.exit(main(play, _Rollouts.package, __doc__))
