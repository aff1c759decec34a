"""A majority of wall clocks jumps by days while leaders change and nodes restart.

The date is either wrong and gets corrected, or right, as after the pause of virtual machines, and
gets confirmed. Handler calls are judged on the true clock.
"""

from datetime import timedelta
from itertools import pairwise
from typing import NamedTuple

import pytest

from tests.scheduler_sim import nodes, simulation
from tests.scheduler_sim.clocks import MAX_SKEW_MS, WithClocks
from tests.scheduler_sim.test_paces import call, create, fleet
from tocsin.schedule import Cron, Every
from tocsin_node.fitness import CLOCKS_JUMPED

DAY_MS = 86_400_000
SKEW = timedelta(milliseconds=MAX_SKEW_MS)
TICK_GAP_S_MAX = 10  # for an election and the return of the workers
SHORT_DELAY_S = 40


class Call(NamedTuple):
    job: str
    elapsed_s: float
    lateness: timedelta | None  # against its scheduled time


class Cluster(WithClocks, nodes.SchedulerSimCluster):
    def _elect(self):
        self.exchange_times()  # Real nodes ping as soon as they connect, before they vote.
        super()._elect()


class Site:
    """Has a frequent job, a nightly one, and two that only timers run."""

    def __init__(self, sim):
        self.sim, self.cluster, self.calls = sim, sim.cluster, []
        sim.behaviours = [self._record]
        fleet(sim, 1)
        create(sim, "tick", schedules=[Every(timedelta(seconds=2))])
        create(sim, "nightly", schedules=[Cron("0 1 * * *")])
        create(sim, "soon")
        create(sim, "distant")
        sim.run_for(5)

    async def _record(self, sim, worker, context):
        lateness = context.nominal_time and sim.now() - context.nominal_time
        self.calls.append(Call(context.job.removeprefix("default/"), sim.world.now, lateness))

    def of(self, job):
        return [each for each in self.calls if each.job == job]

    def alarms(self):
        return list(call(self.sim, self.sim.client.cluster_status(self.cluster.leader.id)).alarms)

    def set_timer(self, job, delay):
        call(self.sim, self.sim.client.trigger(f"default/{job}", delay=delay))

    def set_clocks(self, node_ids, error_ms):
        for node_id in node_ids:
            self.cluster.hosts[node_id].error_ms = error_ms
            self.sim.run_for(self.sim.rng.choice((0, 0, 0.1, 1)))

    def change_leader(self):
        self.cluster.change_leader(election=0.3)

    def restart_follower(self):
        followers = [node for node in self.cluster.nodes.values() if node != self.cluster.leader]
        self.cluster.kill(self.sim.rng.choice(followers), silent=False, restart_after=0.5)

    def restart_leader(self):
        """It is elected again, so it gets no heartbeat."""
        leader = self.cluster.leader
        self.cluster.unelectable = set(self.cluster.nodes) - {leader.id}
        self.cluster.change_leader(election=0.3)
        self.cluster.kill(leader, silent=False, restart_after=0.1)
        self.sim.run_for(0.4)
        self.cluster.unelectable = ()

    def restart_all(self):
        self.cluster.change_leader(election=1.3)
        for node in list(self.cluster.nodes.values()):
            self.cluster.kill(node, silent=False, restart_after=1)

    def disturb(self):
        """The first fault can come before the leader has noticed the jump."""
        rng, partial = (
            self.sim.rng,
            (self.change_leader, self.restart_follower, self.restart_leader),
        )
        self.sim.run_for(rng.choice((0, 0, 0.3, 2)))
        for fault in rng.choice(partial), *rng.choices((*partial, self.restart_all), k=2):
            self.sim.note(f"fault: {fault.__name__}")
            fault()
            self.sim.run_for(6)

    def check_calls(self, timer_set_s):
        ticks = self.of("tick")
        times_s = [*(each.elapsed_s for each in ticks), self.sim.world.now]
        assert max(later - earlier for earlier, later in pairwise(times_s)) < TICK_GAP_S_MAX
        assert min(each.lateness for each in ticks) >= -SKEW
        assert ticks[-1].lateness < timedelta(seconds=1)
        (soon,) = self.of("soon")
        # A full restart during the jump does not count toward the delay.
        assert -SKEW.total_seconds() <= soon.elapsed_s - timer_set_s - SHORT_DELAY_S < 3
        assert self.of("distant") == []
        assert self.alarms() == []


def wrong_date(sim):
    site = Site(sim)
    site.set_timer("distant", timedelta(hours=20))
    wrong = sim.rng.sample(list(sim.cluster.nodes), sim.rng.choice((2, 3)))
    site.set_clocks(wrong, sim.rng.choice((1, 24, 400)) * DAY_MS)
    site.disturb()
    assert site.alarms() == [CLOCKS_JUMPED]
    set_s = sim.world.now
    site.set_timer("soon", timedelta(seconds=SHORT_DELAY_S))
    site.set_clocks(wrong, 0)
    site.disturb()
    sim.run_for(SHORT_DELAY_S)
    site.check_calls(set_s)
    assert site.of("nightly") == []


def paused_machines(sim):
    site = Site(sim)
    sim.world.skipped_ms += sim.rng.choice((1, 3)) * DAY_MS
    site.disturb()
    assert site.alarms() == [CLOCKS_JUMPED]
    set_s = sim.world.now
    site.set_timer("soon", timedelta(seconds=SHORT_DELAY_S))
    site.set_timer("distant", timedelta(hours=20))
    assert site.of("nightly") == []
    call(sim, sim.client.trust_clock(sim.rng.choice(list(sim.cluster.nodes))))
    site.disturb()
    sim.run_for(SHORT_DELAY_S)
    site.check_calls(set_s)
    assert site.of("nightly")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_schedules_continue_through_a_jump_and_nothing_runs_early(seed, monkeypatch):
    monkeypatch.setattr(simulation, "SchedulerSimCluster", Cluster)
    simulation.play(seed, checks=(), script=paused_machines if seed % 2 else wrong_date)
