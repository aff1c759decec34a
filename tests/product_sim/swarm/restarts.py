"""Seeds in which every node restarts, and no majority of the wall clocks agrees for a while.

These nodes keep real cluster time. The other simulations give all nodes the true time.
"""

import random
from operator import attrgetter
from unittest import mock

from tests.product_sim import checks, site
from tests.product_sim.history import History
from tests.scheduler_sim import nodes
from tests.scheduler_sim.clocks import WithClocks
from tests.scheduler_sim.consensus import SlowEngine

ERRORS_MS = (5_000, 9 * 3_600_000)


class SteppingEngine(SlowEngine):
    """Gives the step an entry of its own, because the checks know one time for each entry."""

    def _append(self):
        if not self.replica.state.is_time_provisional:
            super()._append()
            return
        for proposal in list(self._queued):
            self._queued = [proposal]
            super()._append()


class ClockedCluster(WithClocks, site.SecuredCluster):
    def _build(self, node_id):
        with mock.patch.object(nodes.Node, "engine_type", SteppingEngine):
            return super()._build(node_id)


class SteppedHistory(History):
    """The entry that ends provisional time moves runs without a request. `NoEarlyEnd` judges it."""

    _was_provisional = False

    def may_count_from(self, request, start_ms):
        """A leader that is about to step to the majority's time counts a delay from that time."""
        stamp_ms, _ = self._sim.cluster.log.entries[request.sent_index - 1]
        if stamp_ms - 1 <= start_ms <= self.time_ms + 1:
            return True
        return bool(request.delay) and request.sent_ms - 1 <= start_ms <= self.now_ms + 1

    def _apply(self):
        self._was_provisional = self._sim.replicas.witness.is_time_provisional
        super()._apply()

    def _run_stored(self, name, shown):
        run = self.runs.get(name)
        is_step = self._was_provisional and not self._sim.replicas.witness.is_time_provisional
        if not (is_step and run and shown and _is_only_moved(run.shown, shown)):
            super()._run_stored(name, shown)
            return
        if run.cause == "TRIGGER" and not run.set_index:
            run.set_index = run.create_index
            run.is_set_for_now = run.shown.due_time_ms <= run.shown.create_time_ms
        run.shown = shown


def _is_only_moved(before, after):
    facts = attrgetter("state", "version", "origin.set_index", "awaits_needs")
    is_later = after.due_time_ms > before.due_time_ms or after.ready_time_ms > before.ready_time_ms
    return is_later and facts(before) == facts(after)


class Restarting:
    """Adds the restarts to a swarm seed. No majority ever agrees on a wrong time."""

    cluster_type = ClockedCluster
    history_type = SteppedHistory

    def __init__(self, seed, usual, verbose):
        super().__init__(seed, [*map(_changed, usual)], verbose)
        self._clock_rng = random.Random(f"clocks {seed}")
        self._agreed_time = 0.0

    def act(self, action, job):
        is_possible = self.faulty and self.history.jobs and self.world.now > self._agreed_time
        is_whole = self.cluster.leader and len(self.cluster.log.up) == len(self.cluster.nodes)
        if is_possible and is_whole and self._clock_rng.random() < 0.15:
            self._restart_without_a_time()
        return super().act(action, job)

    def _restart_without_a_time(self):
        rng, cluster = self._clock_rng, self.cluster
        right, wrong, third = rng.sample(list(cluster.nodes), 3)
        error_ms = rng.choice(ERRORS_MS) * rng.choice((-1, 1))
        outage_ms = rng.choice((0, 8_000, 8_000, 40_000))
        unknown_for = rng.uniform(5, 10)
        self.note(f"fault: all restart after {outage_ms} ms; {wrong} is off by {error_ms} ms")
        self._agreed_time = self.world.now + unknown_for + 1
        cluster.change_leader(election=0.3)
        for node in list(cluster.nodes.values()):
            is_late = node.id == third and rng.random() < 0.5
            cluster.kill(node, silent=False, restart_after=unknown_for if is_late else 0.1)
        self.world.skipped_ms += outage_ms
        cluster.hosts[right].error_ms = 0
        cluster.hosts[wrong].error_ms = error_ms
        cluster.hosts[third].error_ms = -error_ms
        self.later(unknown_for, self._correct, rng.choice((wrong, third)))
        self.later(unknown_for + 1, self._correct, wrong, third)
        self.run_for(3)  # The new leader first waits for a time.

    def _correct(self, *node_ids):
        for node_id in node_ids:
            self.note(f"the clock of {node_id} is right")
            self.cluster.hosts[node_id].error_ms = 0

    @property
    def is_calm(self):
        return super().is_calm and self.world.now > self._agreed_time + 3


class _WithoutTime:
    """While cluster time is unknown, no job can be scheduled, and recent times seem to be ahead."""

    def answered(self, request):
        error = request.error
        is_unknown = error and (error.reason == "CLOCK_UNKNOWN" or "in the future" in error.message)
        if not is_unknown or self.sim.is_calm:
            super().answered(request)


def _changed(check):
    if issubclass(check, checks.Refusals):
        return type("Refusals", (_WithoutTime, check), {})
    return check
