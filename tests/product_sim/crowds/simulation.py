"""Twin seeds in which many teams are due in one second, while workers and leaders fail.

In the plain play, the leader's rules for crowds and `workers.proxy_standbys` are off. In the varied
play they are on, and lowered bounds make a dozen teams a crowd. Both must do the same work.
"""

import asyncio
import random
from dataclasses import replace
from datetime import timedelta
from unittest import mock

from tests.product_sim import site
from tests.product_sim.crowds import checks, network
from tests.product_sim.crowds.scenario import DUE, SETTLED, Scenario
from tests.product_sim.sharded import cluster
from tests.scheduler_sim import history, simulation, workers
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.pacing import crowded, never_crowded, paced, without_parking
from tests.scheduler_sim.process import START_MS, Loop
from tests.scheduler_sim.standbys import held_by
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin.schedule import Cron
from tocsin.types import Job, OverlapPolicy, RetryPolicy
from tocsin_node.config._sections import WorkersConfig
from tocsin_node.leader.dispatch import dispatcher, paces, standbys

NODE_DOWN_S = 12
PROBE_S = 5  # in which the load balancer notices a frozen node
SHORTCUT_S = 6  # in which a covered worker moves its session to the leader


def play(seed, *, verbose=False):
    """Returns the varied play, or raises Violation."""
    Play(seed, verbose, is_varied=False).play()
    return Play(seed, verbose, is_varied=True).play()


def _schedules(times):
    return [Cron(f"{','.join(map(str, times))} 0 0 * * *")] if times else []


class Process(workers.WorkerProcess):
    def __init__(self, sim, team, plan):
        super().__init__(sim, (team.name,), host=f"host{sim.number()}", slots=8)
        self.team = team
        self.plan = plan
        self.is_old = plan.is_old
        self.is_balanced = plan.is_balanced
        self.wants_all_standbys = sim.is_varied and not plan.is_old
        self.had_all_standbys = False  # when a node failed, and for a while before
        self.was_covered = False
        self.endpoint = network.Endpoint(sim, self, sim.tokens[team.name])
        sim.note(f"{self.id} serves {team.name} in shard {team.shard}: {plan}")

    def is_covered(self):
        nodes = self._sim.cluster.groups[self.team.shard].nodes.values()
        return all(self.id in held_by(node) for node in nodes)

    def meet_fate(self):
        self._sim.note(f"fault: {self.plan.fate} {self.id}")
        if self.plan.fate == "freeze":
            self.freeze_for(self.plan.back_time - self.plan.fate_time)
        else:
            self.kill(silent=self.plan.fate == "vanish")

    def _replace(self):
        self._sim.at(self.plan.back_time, Process, self._sim, self.team, self.plan)


class _History(history.History):
    def shard_applied(self, group, changes):
        time = (changes.state.time_ms - START_MS) / 1_000
        for run in filter(None, changes.runs_after):
            self._sim.note(f"shard {group.shard}: {run.name} {run.state} {run.reason}")
            if run.lease is not None and run.lease.token == changes.index:
                self._sim.check("granted", run.lease.worker_id, run.name, time)


class Play(simulation.Simulation):
    package = "tests.product_sim.crowds"
    history_type = _History

    def __init__(self, seed, verbose, *, is_varied):
        self.scenario = Scenario(seed)
        super().__init__(seed, checks.CHECKS, verbose)
        self.is_varied = is_varied
        setting = WorkersConfig(proxy_standbys="true" if is_varied else "false")
        self.config = replace(site.config({}), workers=setting)
        self._frozen_id = None  # a node
        self.tokens = {}  # of each team's workers
        self.done = set()  # the job, due time and payload of each handler call that has returned
        self._jobs = {job.name: job for team in self.scenario.teams for job in team.jobs}

    def at(self, time, callback, *args):
        self.later(time - self.world.now, callback, *args)

    def behaviour_for(self, context):
        payload = self.history.starts[-1].payload

        async def work(sim, worker, context):
            try:
                await asyncio.sleep(self._jobs[context.job].handler_s)
            except asyncio.CancelledError:
                self.check("interrupted", worker, context)
                raise
            self.done.add((context.job, checks.due_time(context), payload))

        return work

    @property
    def recovers_within(self):
        """A run that was granted to a dead worker waits for its lease, and then runs in full."""
        return super().recovers_within + max(job.handler_s for job in self._jobs.values())

    def play(self, script=None):
        rng = random.Random(f"bounds {self.seed}")
        with (
            cluster.stand_ins(self),
            without_parking(lambda link: link.stubs.channel._endpoint.worker.is_old),
            paced(interval_s=self.scenario.interval_s, return_s=1),
            mock.patch.object(paces, "INTERVAL_MS_MAX", 1_000 * self.scenario.interval_s),
            mock.patch.object(dispatcher, "AHEAD_MAX", self.scenario.granted_ahead_max),
            # A leader without spare time calls only the workers that it needs.
            mock.patch.object(standbys, "SPARE_BUSY_MAX", rng.choice((0, 0.5))),
            crowded(rng.choice((1, 2, 3))) if self.is_varied else never_crowded(),
        ):
            return super().play(script)

    def start(self):
        self.note("the varied play" if self.is_varied else "the plain play")
        self.cluster = cluster.ShardedCluster(self)
        self.endpoint = Endpoint(self, Loop(self), site.ROOT_TOKEN)
        self.client = AsyncClient(self.endpoint.pool(), timeout=simulation.RECOVER_WITHIN)
        assert self.run_until(self.endpoint.loop.spawn(self._onboard()).done)
        self.run_for(0)
        for team in self.scenario.teams:
            for plan in team.workers:
                Process(self, team, plan)
        self._tick()

    def random_steps(self):
        for worker in self.workers:
            if worker.plan.fate:
                self.at(worker.plan.fate_time, worker.meet_fate)
        for job in self._jobs.values():
            if job.change:
                self.at(job.change_time, self.act, _change, job)
        if self.scenario.has_node_fault:
            self.at(SETTLED - SHORTCUT_S, self._note_coverage)
            self.at(self.scenario.fault_time, self._fail_node)
        self.run_for(DUE + 10 - self.world.now)

    def _end_holds(self):
        """Paused jobs stay paused."""

    def _fail_node(self):
        """Strikes a whole machine, with its process in each shard."""
        fault = self.scenario.leader_fault or "freeze"
        chosen = self.cluster.groups[self.scenario.fault_shard]
        node_id = chosen.leader.id
        if self.scenario.follower_freezes:
            node_id = self.rng.choice([each for each in chosen.nodes if each != node_id])
        self.note(f"fault: {fault} {node_id}, while {chosen.leader.id} leads shard {chosen.shard}")
        if fault == "freeze":
            self._frozen_id = node_id
        for worker in self.workers:
            worker.had_all_standbys = worker.was_covered and worker.is_covered()
        for group in self.cluster.live:
            node = group.nodes[node_id]
            if fault == "freeze":
                node.loop.freeze_for(self.lasting(NODE_DOWN_S))
            if node is group.leader:
                group.change_leader(election=self.scenario.election_s)
            if fault in ("crash", "vanish"):
                group.kill(node, silent=fault == "vanish", restart_after=NODE_DOWN_S)

    def passes_probe(self, node):
        """network.md: the load balancer checks each node's probe, which a frozen one fails."""
        frozen_s = self.world.now - self.scenario.fault_time
        is_noticed = node.id == self._frozen_id and PROBE_S < frozen_s < NODE_DOWN_S
        return not (node.dead or is_noticed)

    def _note_coverage(self):
        for worker in self.workers:
            worker.was_covered = worker.is_covered()

    async def _onboard(self):
        client, teams = self.client, self.scenario.teams
        policies = [NamespacePolicy(team.name, [team.name]) for team in teams]
        await client.apply_access(AccessPolicy(namespaces=policies))
        await asyncio.gather(*map(self._onboard_team, teams))
        if self.scenario.shards > 1:
            await client.add_shard(port_offset=100)
        if moved := [team.name for team in teams if team.shard]:
            await client.wait_for_move(await client.move_namespaces(moved, to=1))

    async def _onboard_team(self, team):
        token = await self.client.create_token(f"{team.name}-worker", [f"worker:{team.name}"])
        self.tokens[team.name] = token.secret
        attempt_count = 5 if team.may_lose_attempts else 1 + self.scenario.may_miss_a_lease(team)
        retries = RetryPolicy(max_attempts=attempt_count)
        jobs = [
            Job(
                name=job.name,
                handler="one",
                queue=team.name,
                payload=b"first",
                schedules=_schedules(job.times),
                overlap_policy=OverlapPolicy.ALLOW,
                retry_policy=retries,
                lease_duration=timedelta(seconds=self.scenario.lease_s),
            )
            for job in team.jobs
        ]
        await asyncio.gather(*map(self.client.create_job, jobs))


async def _change(sim, job):
    if job.change == "pause":
        await sim.client.pause_job(job.name, hold=False)
    elif job.change == "delete":
        await sim.client.delete_job(job.name)
    elif job.change == "payload":
        await sim.client.update_job(job.name, payload=job.final_payload)
    else:
        await sim.client.update_job(job.name, schedule=_schedules(job.final_times))
