"""Leaders, workers and clients that ignore moves, so that only the rules keep them apart."""

import itertools

from msgspec.structs import replace

from tests.shards.move_sim.cluster import SHARDS
from tests.support import following
from tocsin_node.core import command as c
from tocsin_node.core.model import (
    After,
    AttemptOutcome,
    JobSpec,
    Overlap,
    RetryPolicy,
    Schedule,
    ScheduleKind,
)
from tocsin_node.core.rules.sharding import halts, ties
from tocsin_node.planning import planner

NAMESPACES = ("a", "b", "c")
TICK_S = 1.0


class Workload:
    def __init__(self, sim):
        self.sim, self.rng = sim, sim.rng
        self.is_firing = True
        self.stuck_namespace = ""  # its runs do not end
        self._numbers = itertools.count()

    def start(self):
        """Namespace a predates the shards. The others are placed, and adopted possibly late."""
        home = self.sim.groups[0]
        self.create(home, "a")
        for namespace in NAMESPACES[1:]:
            placing = c.PlaceNamespace(namespace, self.rng.choice(SHARDS))
            home.propose(placing).add_done_callback(self._placed)
        for group in self.sim.groups:
            self.sim.later(self.rng.random(), self._tick, group)

    def _placed(self, placing):
        placement = placing.result().value
        self.sim.later(self.rng.choice((0, 0, 0, 5)), self._adopt, placement)
        self.sim.later(0.2, self.create, self.sim.groups[placement.shard], placement.namespace)

    def _adopt(self, placement):
        """Repeated until it has arrived, as by each write to the namespace."""
        adopting = c.AdoptNamespace(placement.namespace, placement.epoch)
        self.sim.network.send(0, placement.shard, adopting)
        if placement.namespace not in self.sim.groups[placement.shard].state.sharding.ownership:
            self.sim.later(1, self._adopt, placement)

    def _propose(self, group, command):
        if group.leader is not None:
            group.propose(command)

    def _key(self):
        return c.RequestKey(f"r{next(self._numbers)}", b"")

    def _tick(self, group):
        self.sim.later(TICK_S * self.rng.uniform(0.5, 1.5), self._tick, group)
        state, now_ms = group.state, group.now_ms()
        for job in state.jobs.values() if self.is_firing else ():
            if job.due_time_ms is not None and job.due_time_ms <= now_ms:
                answer = planner.due(halts.with_grace(state, job, now_ms), now_ms)
                self._propose(
                    group, c.Fire(job.name, job.uid, job.version, job.mark_time_ms, *answer)
                )
        for name in state.updates:
            self._propose(group, following.next_step(state, name))
        for name in state.waiting:
            self._propose(group, c.Grant(name, "w", "w"))
        if self.sim.is_faulty and self.rng.random() < 0.15:
            self.rng.choice((self.create, self.edit, self.edit, self.trigger))(group)

    def granted(self, group, name, token):
        """A worker reports to the shard that granted the run, until the lease has ended."""
        is_slow = self.sim.is_faulty and self.rng.random() < self.sim.slow_share
        seconds = self.rng.uniform(8, 80) if is_slow else self.rng.uniform(0, 1.5)
        outcome = AttemptOutcome.FAILED if self.rng.random() < 0.1 else AttemptOutcome.SUCCEEDED
        self.sim.later(seconds, self._report, group, c.Complete(name, token, outcome))

    def _report(self, group, report):
        if group.state.leases.get(report.run) == report.token:
            self.sim.later(1, self._report, group, report)
        if not report.run.startswith(f"{self.stuck_namespace}/"):
            self._propose(group, report)

    def create(self, group, namespace=None, *, may_tie=True):
        namespace = namespace or self.rng.choice(NAMESPACES)
        if group.state.jobs_by_namespace[namespace] >= 2:
            return
        every = Schedule(ScheduleKind.EVERY, every_ms=self.rng.randint(3, 9) * 1_000)
        spec = JobSpec(
            handler="h",
            schedules=(every,),
            overlap=self.rng.choice((Overlap.SKIP, Overlap.QUEUE_ONE, Overlap.ALLOW)),
            retry=RetryPolicy(2, 1_000),
        )
        if may_tie and group.state.jobs and self.rng.random() < 0.2:  # often ties two namespaces
            upstream = After(self.rng.choice(sorted(group.state.jobs)))
            spec = replace(spec, schedules=(), after=(upstream,))
        name = f"{namespace}/j{next(self._numbers)}"
        planned = planner.first(name, spec, group.now_ms())
        self._propose(group, c.CreateJob(self._key(), name, spec, *planned))

    def edit(self, group):
        if job := self._some_job(group):
            spec = replace(job.spec, payload=b"%d" % next(self._numbers))
            planned = planner.settle(job, group.now_ms())
            seen = job.name, job.uid, job.version, job.mark_time_ms
            self._propose(group, c.UpdateJob(self._key(), *seen, spec, *planned))

    def trigger(self, group):
        if job := self._some_job(group):
            self._propose(group, c.TriggerJob(self._key(), job.name, None))

    def _some_job(self, group):
        return group.state.jobs and group.state.jobs[self.rng.choice(sorted(group.state.jobs))]

    def move(self, *, force):
        """As MoveNamespaces does it."""
        home, namespace = self.sim.groups[0], self.rng.choice(NAMESPACES)
        placement = home.state.sharding.directory.get(namespace)
        source = placement.shard if placement else 0
        tied = tuple(sorted(ties.Ties.scanned(self.sim.groups[source].state).tied([namespace])))
        target = self.rng.choice([shard for shard in SHARDS if shard != source])
        self._propose(home, c.BeginMove(tied, source, target, force))
