"""Workers that stall, restart or crash often, and the check that this costs no run an attempt."""

import random

from tests.product_sim.checks.check import Check

SHARE = 0.2  # of the seeds
CRASHING_SHARE = 0.25  # of those
# workers.md: the errors that a worker reports without calling the handler.
REPORTED = {"arguments-invalid", "payload-invalid", "handler-missing", "no-thread"}


def in_some_seeds(kind, seed):
    """Adds `UnsteadyWorkers` or `CrashingTasks` to a kind of simulation."""
    rng = random.Random(f"unsteady workers {seed}")
    if rng.random() >= SHARE:
        return kind
    fault = CrashingTasks if rng.random() < CRASHING_SHARE else UnsteadyWorkers
    return type(kind.__name__, (kind,), {"usual_checks": (*kind.usual_checks, fault)})


class UsedAttempts(Check):
    """guarantees.md: a used attempt was a handler call, a reported error or an expired lease.

    A restore shows as an expired lease. A move between shards also ends leases without knowing
    whether their handlers started. Conversely, only a snooze gives back a call's attempt.
    """

    def __init__(self, sim):
        super().__init__(sim)
        self._leases = {}  # by run
        self._retries = {}  # by run, at its assignment; a repair's restart gives back all attempts

    def assigned(self, run):
        if not run.is_parent:
            self._leases[run] = run.shown.lease
            self._retries[run] = run.shown.hand_retry_count

    def requeued(self, run):
        lease = self._leases.pop(run, None)
        if lease is None:
            return
        attempt = next((each for each in run.shown.attempts if each.token == lease.token), None)
        outcome = attempt.outcome if attempt else "withdrawn"
        is_used = run.shown.attempt_count >= lease.attempt
        if any(call.token == lease.token for call in run.calls):
            is_reset = outcome != "withdrawn" and run.shown.hand_retry_count > self._retries[run]
            assert is_used or is_reset or outcome == "SNOOZED", f"a call of {run} used no attempt"
        elif is_used or run.state == "FAILED":
            is_reported = outcome == "FAILED" and attempt.error_kind in REPORTED
            is_restarted = any(each.method == "repair_undone" for each in self.history.verbs)
            is_cancelled = outcome == "CANCELLED" and (run.state == "CANCELLED" or is_restarted)
            is_moved = outcome == "FAILED" and attempt.error_message.startswith("stopped to move")
            assert is_reported or is_cancelled or is_moved or outcome == "LEASE_EXPIRED", (
                f"{run} used an attempt that ended as {outcome}, without a call of its handler"
            )

    ended = requeued


def block_loop(worker, rng):
    seconds = rng.uniform(0.5, rng.choice((2, 2, 5)))
    worker.handler_loop.freeze_for(seconds)
    return seconds


def freeze(worker, rng):
    seconds = rng.uniform(1, 3)
    worker.freeze_for(seconds)
    return seconds


def restart(worker, rng):
    worker.away_for = rng.uniform(0, 0.3)
    worker.worker._drain_timeout = rng.choice((0, 0.3))
    worker.handler_loop.call_soon(worker.worker.drain)
    return 1


def restart_while_blocked(worker, rng):
    """A signal starts the drain without the handlers' loop."""
    worker.worker._drain_timeout = 0.1
    worker.session_loop.call_later(rng.uniform(0, 0.5), worker.worker.drain)
    return block_loop(worker, rng) + 1


FAULTS = (block_loop, freeze, restart, restart, restart_while_blocked)


class UnsteadyWorkers(Check):
    """A fault, which uses the hooks of a check to strike just as a worker is assigned a run."""

    def __init__(self, sim):
        super().__init__(sim)
        self._rng = rng = random.Random(f"worker faults {sim.seed}")
        self._chance = rng.choice((0.5, 0.9, 1))
        self._faults = rng.sample(FAULTS, rng.randint(1, 2))
        self._calm_time = 0.0

    def assigned(self, run):
        sim, lease = self.sim, run.shown.lease
        if not (lease and sim.faulty):
            return
        for worker in sim.workers:
            if worker.id == lease.worker_id and self._rng.random() < self._chance:
                fault = self._rng.choice(self._faults)
                sim.note(f"fault: {fault.__name__} {worker.id}")
                self._disturb(fault(worker, self._rng))

    def requeued(self, run):
        """workers.md: from its fourth release, a run waits for 1 s, doubling up to 30 s."""
        if run.releases >= 4:
            self._disturb(min(1.1 * 2 ** (run.releases - 4), 30))

    def _disturb(self, seconds):
        self._calm_time = max(self._calm_time, self.sim.world.now + self.sim.lasting(seconds))
        self.tick()

    def tick(self):
        self.sim._disturbed_time = max(self.sim._disturbed_time, self._calm_time)


class CrashingTasks(UnsteadyWorkers):
    """A fault in which some runs kill their worker in every call, so that retries start alone."""

    def __init__(self, sim):
        super().__init__(sim)
        self._crashes = {}  # by run

    def assigned(self, run):
        if run not in self._crashes:
            self._crashes[run] = self._rng.random() < self._chance / 2

    def called(self, run, call):
        if self.sim.faulty and self._crashes.get(run):
            self.sim.note(f"fault: {run} crashes {call.worker.id}")
            call.worker.away_for = self._rng.uniform(0, 0.3)
            call.worker.kill(silent=False)
            self._disturb(1)
