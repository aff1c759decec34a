"""A history of the five rules in which handlers trigger work, and followers read their upstream.

The team does all that it does in the other histories. It also starts chains and waits for them.
"""

import contextlib
import random
from collections import defaultdict
from dataclasses import asdict, replace
from datetime import timedelta

from tests.product_sim.rules import actions, releases, simulation
from tests.product_sim.rules.following import application, handlers
from tests.product_sim.rules.following.application import JOBS, METER, PUBLISH, SCAN, TOTAL
from tests.product_sim.rules.following.model import Chains, Triggered
from tests.product_sim.rules.releases import QUEUE
from tests.product_sim.undone.actions import strike_soon
from tests.product_sim.undone.simulation import IDLE
from tocsin import Worker
from tocsin.errors import NotFound


def play(seed, *, rules=simulation.RULES, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    is_late = random.Random(f"late {seed}").random() < 0.3
    return Play(seed, rules, verbose, is_late=is_late).play()


def start_chains(sim, rng):
    for _ in range(rng.randint(1, 3)):
        sim.start_chain(rng.choice((SCAN, METER)))
    if rng.random() < 0.3:
        strike_soon(sim)


def pause_a_step(sim, rng):
    """Its upstream runs can leave the history meanwhile."""
    if paused := sorted(sim.model.paused.intersection(JOBS)):
        sim.resume(paused[0])
    else:
        sim.pause(rng.choice([job for job in JOBS if job not in sim.release.absent]))
        start_chains(sim, rng)


def remove_a_follower(sim, rng):
    job = rng.choice((PUBLISH, TOTAL))
    if sim.release.absent:
        sim.deploy(replace(sim.release, absent=frozenset()))
    elif job not in sim.model.paused:  # A deploy leaves a job that a person has paused.
        sim.deploy(replace(sim.release, absent=frozenset({job})))


def edit_defaults_and_repair(sim, rng):
    actions.edit_input(sim, rng)
    actions.repair(sim, rng)


def fail_over_during_the_fan_out(sim, rng):
    sim.wait((2 - sim.now().hour) % 24)
    due = sim.now().replace(minute=0, second=0, microsecond=0) + timedelta(hours=1)
    sim.pass_until(due - timedelta(seconds=1))
    sim.run_for((due - sim.now()).total_seconds() + rng.uniform(0, 0.05))
    actions.fail_over(sim, rng)


STEPS = (
    *(start_chains, pause_a_step, remove_a_follower),
    *(edit_defaults_and_repair, fail_over_during_the_fan_out),
)


class Play(simulation.Play):
    """One history.

    Attributes:
        functions: the declared functions of the newest release, by job.
    """

    worker_type = handlers.TeamWorker

    def _draw(self, rng):
        super()._draw(rng)
        self.steps += [actions.repair, *rng.sample(STEPS, 2)]
        self.release = application.Release(**asdict(self.release), is_inferred=self.is_synced)
        self._request_count = 0  # of the handlers that are making requests
        self._waits = []
        self._end_times = defaultdict(dict)  # by job and run, of its last call
        self._last_calls = {}  # by run and part
        self._removal_times = {}  # by job

    # For handlers and the model

    def started(self, call, run):
        if call.job in JOBS:
            self.history.starts.append(call)
            self._running.add(run)
        else:
            super().started(call, run)
        self.chains.started(call)

    def ended(self, call, run):
        self._end_times[call.job][call.run] = self.now()
        self._last_calls[call.run, call.part] = call
        self.chains.ended(call)
        if call.job in JOBS:
            self._running.discard(run)
        else:
            super().ended(call, run)

    @contextlib.contextmanager
    def making_requests(self):
        """The clock must not jump while a handler waits for an answer."""
        self._request_count += 1
        try:
            yield
        finally:
            self._request_count -= 1

    def _may_be_evicted(self, calls):
        """Whether a limit of the history can have removed the run that made these calls."""
        job, since = calls[0].job, calls[0].time
        if self.now() - since >= timedelta(days=self.retention_days):
            return True
        if "dropped" in self._count_kinds or self._removal_times.get(job, since) > since:
            return True
        since -= timedelta(seconds=1)  # Two workers' reports can overtake each other.
        rivals = {name: self._rival_count(name, since) for name in self._end_times}
        if sum(rivals.values()) > self.limits["finished_runs"]:
            return True
        return rivals[job] > min(self.release.keep_runs or 100, self.limits["runs_per_job"])

    def _rival_count(self, job, since):
        """A job's runs that have ended since a time, and its failures, which outlast successes."""
        ended = {run for run, time in self._end_times[job].items() if time >= since}
        calls = self._last_calls.values()
        failed = {call.run for call in calls if call.job == job and call.result != "succeeded"}
        listed_count = sum(row.job == job and row.run not in failed for row in self.rows)
        return len(ended | failed) + listed_count

    # For actions

    def deploy(self, release):
        jobs = release.jobs()
        for job in self.release.jobs().keys() - jobs.keys():
            self._removal_times[job] = self.now()
        returning = self.release.absent - release.absent
        worker = Worker(queues=[QUEUE])
        self.functions = releases.declare(worker, jobs, release.functions(None))
        for job in returning:
            self.chains.returns(job, self.now())
        super().deploy(release)

    def start_chain(self, job):
        work = Triggered(job, self.next_order(), "a person's")
        self.chains.sending(work, names_itself=True)
        run = self.complete(self.functions[job].using(self._admin).trigger_async(work.order))
        self.note(f"{run.name} is {work}")
        self.chains.accepted(work, run.name, self.now())
        self._waits.append(self.endpoint.loop.spawn(self._wait_for_chain(run)))

    async def _wait_for_chain(self, run):
        try:
            last = await run.wait(downstream=True)
        except NotFound as error:
            self.note(f"the wait for {run.name} fails: {error}")
            if not self.chains.may_be_incomplete(run.name):
                self.report(2, f"the wait for {run.name} has lost its chain: {error}")
            return
        self.note(f"the wait for {run.name} returns {last.name}, which is {last.state}")
        if last.state == "SUCCEEDED":
            for unfinished in self.chains.unfinished_chain(run.name):
                self.report(2, f"the wait for {run.name} has succeeded before {unfinished}")

    # Time

    def review(self):
        super().review()
        self.chains.check_keys()
        if not any(self.chains.unexplained(self.rows, self.now())):
            return
        self._settle(IDLE)
        super().review()
        for work in self.chains.unexplained(self.rows, self.now()):
            self.report(2, f"{work} is owed, but it neither runs nor is listed")
        self.run_for(0)

    def _is_at_rest(self):
        return not self._request_count and super()._is_at_rest()

    # Phases

    def _create_models(self):
        super()._create_models()
        self.chains = Chains(self.model, self.report, self._may_be_evicted)

    def recover(self):
        super().recover()
        self.review()
        for work in self.chains.owed(self.now()):
            self.report(2, f"no repair finishes {work}")
        self._expect(lambda: all(each.done() for each in self._waits), "a wait never ends")
        self.run_for(0)
