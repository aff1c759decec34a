"""Swarm seeds of the 400-day histories: few kinds of incident, few slots, and changing options."""

import copy
import pickle
import random
from dataclasses import replace
from unittest import mock

from tests.product_sim import definitions, snoozes
from tests.product_sim.long import actions, cluster, history, simulation
from tests.product_sim.swarm.lists import Lists
from tests.product_sim.swarm.on_call import QUEUE, OnCall, Scale
from tests.product_sim.swarm.oracles import IDLE_MS_MAX, would_grant
from tests.support.bounds import lowered


def play(seed, *, verbose=False):
    with lowered(random.Random(seed).choice((simulation.BOUNDS, simulation.OTHER_BOUNDS))):
        sim = Simulation(seed, (*simulation.CHECKS, *simulation.VIEWS, ListedParts), verbose)
        with (
            mock.patch.object(cluster, "TeamWorker", sim.snoozes.worker_type(cluster.TeamWorker)),
            sim.lists.in_workers(lambda context: context.job in sim.failure_rates),
        ):
            return sim.play()


def _concurrency(sim, job):
    return {
        "overlap_policy": sim.rng.choice(("ALLOW", "QUEUE_ALL")),
        "max_concurrent_runs": sim.rng.randint(0, 2),
    }


OPTIONS = (_concurrency, definitions.concurrency_key, definitions.priority, definitions.retries)


def change_option(sim, job):
    sim.jobs[job] = replace(sim.jobs[job], **sim.rng.choice(sim.options)(sim, sim.jobs[job]))
    actions.deploy(sim, job)


class History(history.History):
    """A restore also takes the lists, the due work and the open incidents back to the backup."""

    def backup(self):
        on_call = self._sim.on_call
        parents = pickle.dumps(self._sim.lists.parents)
        return (
            *super().backup(),
            parents,
            copy.deepcopy((on_call.work, on_call.excuses, on_call.open)),
        )

    def restore(self, backup):
        super().restore(backup)
        self._sim.lists.parents = pickle.loads(backup[-2])  # noqa: S301 -- its own
        on_call = self._sim.on_call
        on_call.work, on_call.excuses, on_call.open = backup[-1]

    def _apply(self, entry):
        super()._apply(entry)
        self._sim.on_call.applied(self.state)
        for name, record in self._stored:
            if record is not None and name.count("/") == 2:
                self._sim.check("stored", record)


class ListedParts:
    """Passes a history to the oracle."""

    def __init__(self, sim):
        self._sim = sim

    def stored(self, record):
        self._sim.lists.stored(record)

    def called(self, run, context):
        self._sim.lists.called(context)

    def reviewed(self):
        self._sim.lists.recount(self._sim.history.state)


class Simulation(simulation.Simulation):
    package = "tests.product_sim.swarm"
    history_type = History

    def __init__(self, *args):
        super().__init__(*args)
        rng = self.rng
        self.slots = rng.choice((1, 2, 64))
        self.options = rng.sample(OPTIONS, 2)
        self.snoozes = snoozes.Sleepers(self.seed, rng.choice((0, 0.1)))
        self.stages = [
            {action: rng.choice((1, 2, 4)) for action in rng.sample(list(kinds), 2)}
            for kinds in self.stages
        ]
        self.stages[1][change_option] = 4
        self.on_call = OnCall(self, Scale(), lambda _: self.history.state)
        self.lists = Lists(self.seed)
        self._draw_listed_jobs()

    def _draw_listed_jobs(self):
        rng = random.Random(f"listed jobs {self.seed}")
        for name in rng.sample(list(self.jobs), rng.choice((0, 2, 4))):
            self.jobs[name] = replace(self.jobs[name], parts=(definitions.LISTING,))

    def start(self):
        super().start()
        self._complete(self.on_call.subscribe(self.users["admin"].client))

    def call(self, job, method, *args, **kwargs):
        # A restore has paused the subscription's queue too, and either call ends a team's pause.
        if method == "resume_queue" or (method == "pause_queue" and "until" in kwargs):
            super().call(None, "resume_queue", QUEUE)
        return super().call(job, method, *args, **kwargs)

    def _jump(self, to_ms):
        self.on_call.judge()
        super()._jump(min(to_ms, self.on_call.next_ms))

    def recover(self):
        self.snoozes.share = 0
        super().recover()
        for fault in self.snoozes.early_wakes(self.restarts):
            self.fail(fault)
        self.run_for(0)

    def _settle(self):
        """As `NoIdleWorker`: at rest, no run waits that the rules would grant to a free worker."""
        since_ms = super()._settle()
        if runs := self._startable():
            self.run_until(lambda: runs.isdisjoint(self._startable()), 2 * IDLE_MS_MAX / 1_000)
            if left := runs & self._startable():
                self.fail(f"NoIdleWorker: {min(left)} waits beside a free worker")
            return self._settle()
        return since_ms

    def _startable(self):
        state, now_ms = self.history.state, self.history.now_ms
        holders = [state.runs[name].lease.worker_id for name in state.leases]
        free = {each.queues[0] for each in self.workers if holders.count(each.id) < self.slots}
        runs = (run for run in map(state.runs.get, state.waiting) if run.template.queue in free)
        return {run.name for run in runs if would_grant(state, run, now_ms)}
