"""Seeds in which paced workers hold standbys, in a secured cluster that has many elections.

One seed in four keeps its jobs in a second shard. The others can change their members.
Most seeds park sessions on the standbys. One in five parks on only some nodes, and one on none.
"""

import asyncio
import contextlib
import functools
import random
import sys
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from unittest import mock

from msgspec import structs

from tests.product_sim import site
from tests.product_sim.sharded import cluster
from tests.scheduler_sim import checks, faults, simulation, workers
from tests.scheduler_sim.__main__ import main
from tests.scheduler_sim.history import History
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.pacing import paced, without_parking
from tests.scheduler_sim.process import Loop
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin.errors import ApiError, NotAllowed
from tocsin.types import Job, OverlapPolicy, RetryPolicy
from tocsin_node.leader import self_check
from tocsin_node.leader.dispatch import paces, standbys

# Each is a queue and a job, with one worker that no fault strikes. The second has others too.
PROBES = LONE, SHARED = "lone", "shared"
TICKS_MAX = 3
UNPARKED_SHARES = 0, 0, 0, 0.5, 1  # of the nodes, on which workers call `Standby` and not `Park`


def play(seed, *, script=None, verbose=False, parks=None):
    """`parks` turns parking on or off for all nodes, whatever the seed says."""
    sim = Simulation(seed, CHECKS, verbose)
    share = UNPARKED_SHARES[seed % len(UNPARKED_SHARES)] if parks is None else float(not parks)
    with (
        without_parking(lambda link: random.Random(f"{seed} {link.address}").random() < share),
        cluster.stand_ins(sim),
        paced(interval_s=sim.rng.choice((0.3, 1)), return_s=3),
        mock.patch.object(self_check, "PAUSE_S", checks.SELF_CHECK_PAUSE),
        # A leader without spare time calls only the workers that it needs.
        mock.patch.object(standbys, "SPARE_BUSY_MAX", sim.rng.choice((0, 0, 0.5))),
    ):
        return sim.play(script)


def held_by(node):
    """The ids of the workers that stand by on a node."""
    return {each.worker.worker_id for each in node.group.dispatcher.standbys._all.values()}


def working_on_standbys(node):
    """The ids of the workers whose sessions with a node are on their standbys."""
    sessions = (each for each in node.group.dispatcher.sessions if not each.is_away)
    return {each.worker_id for each in sessions if each.stream._context.action == "Park"}


class Process(workers.WorkerProcess):
    def __init__(self, sim, queues):
        super().__init__(sim, queues, token=sim.token.secret)
        sim.token_of[self.id] = sim.token.token.id

    @property
    def instance_id(self):
        """As the nodes know it, which is together with its principal."""
        sessions = self._sim.cluster.leader.group.dispatcher.sessions
        return next((each.instance_id for each in sessions if each.worker_id == self.id), "")

    def _replace(self):
        self._sim.later(self._sim.rng.uniform(0, 2), Process, self._sim, self.queues)

    async def _serve(self):
        try:
            await super()._serve()
        except NotAllowed:
            assert self.endpoint.token != self._sim.token.secret, "a valid token was refused"
            self.kill(silent=False)


class Group(cluster.Group):
    members = None  # after a change

    def add_member(self):
        number = len(self._ids) + 1
        addresses = {"raft": f"127.0.0.1:70{number}0", "api": f"127.0.0.1:70{number}1"}
        fields = {f"{listener}_address": address for listener, address in addresses.items()}
        node = self.config.nodes[0].model_copy(update={"id": f"n{number}", **fields})
        self.config = replace(self.config, nodes=(*self.config.nodes, node))
        self.addresses = self.addresses | {node.id: node.api_address}  # unknown to the workers
        self._ids[node.api_address] = node.id
        self._change(lambda members: members.with_learner(node.id, addresses).promoted())
        self._restart(node.id)

    def remove_member(self, node):
        self.kill(node, silent=False, restart_after=None)
        self._change(lambda members: members.without(node.id))

    def _change(self, change):
        members = change(self.members or self.leader.group.engine.members.configuration)
        self.members = structs.replace(members, index=members.index + 1)
        self.log.node_ids = self.members.voters
        for engine in self.log.up.values():
            engine.members.use(self.members)

    def _build(self, node_id):
        node = super()._build(node_id)
        if self.members:
            node.group.engine.members.use(self.members)
        return node


class Cluster(cluster.ShardedCluster):
    group_type = Group


class ShardHistory(History):
    def shard_applied(self, group, changes):
        if group.shard == self._sim.shard:
            self.applied(changes)


# Faults


def elect_twice(sim):
    """The second leader is lost while it calls the workers."""
    term = sim.cluster.log.term
    sim.inject(sim.rng.choice(ELECTIONS))
    sim.run_until(lambda: sim.cluster.log.term > term, 2)
    sim.run_for(sim.rng.choice((0.02, 0.1, 0.5)) * sim.rng.random())
    sim.inject(sim.rng.choice(ELECTIONS))


def partition_leader(sim):
    """Its open connections fall silent too, unlike those of an isolated leader."""
    for each in sim.connections:
        if each.node is sim.cluster.leader and each in sim.streams:
            each.up.frames_left = each.down.frames_left = 0
    faults.isolate_leader(sim)


def kill_follower(sim):
    if followers := sim.followers():
        silent = sim.rng.random() < 0.5
        sim.cluster.kill(sim.rng.choice(followers), silent=silent, restart_after=sim.duration())


def leave_dead_standbys(sim):
    for worker in [each for each in sim.workers if SHARED in each.queues]:
        worker.kill(silent=True)


def stall_connections(sim):
    """New connections still work."""
    for worker in sim.workers:
        if sim.rng.random() < 0.5:
            worker.endpoint.stall()


def revoke_token(sim):
    async def revoke(sim, _):
        new = await sim.new_token()
        old, sim.token = sim.token, new
        await sim.client.revoke_token(old.token.id)
        sim.revoked.add(old.token.id)

    return sim.act(revoke, "")


def change_members(sim):
    """One founder stays, because simulated clients do not poll for members."""
    group = sim.cluster.home
    if sim.shard or not group.leader:
        return
    if len(group.log.node_ids) > 3 and sim.followers() and sim.rng.random() < 0.5:
        group.remove_member(sim.rng.choice(sim.followers()))
    elif len(group.nodes) < 5:
        group.add_member()


def elect_at_home(sim):
    focus, sim.cluster.focus = sim.cluster.focus, sim.cluster.home
    sim.inject(sim.rng.choice(ELECTIONS))
    sim.cluster.focus = focus


ELECTIONS = (
    *(faults.kill_leader, faults.freeze_leader, partition_leader),
    *(faults.isolate_leader, faults.hand_over),
)
OTHERS = (
    *(elect_twice, elect_at_home, kill_follower),
    *(leave_dead_standbys, stall_connections, revoke_token, change_members),
)


# Checks


class Prompt(checks.Check):
    """Nothing may stay `pending` under a leader that has not been disturbed in its term."""

    def __init__(self, sim):
        super().__init__(sim)
        self._ticks = Counter()

    def tick(self):
        sim, pending = self.sim, []
        if (leader := sim.cluster.leader) and sim.term == sim.cluster.log.term:
            disturbed_time = max(leader.loop._thaw_time, sim.cluster.log.stalled_until)
            pending = self.pending(leader) if disturbed_time < sim.term_time else []
        keys = [(sim.term, each) for each in pending]
        self._ticks = Counter({key: self._ticks[key] + 1 for key in keys})
        assert max(self._ticks.values(), default=0) <= TICKS_MAX, self._ticks.most_common(1)


class CoveredWorkersGetRuns(Prompt):
    def pending(self, leader):
        state = self.history.state
        for run in map(state.runs.get, (*state.waiting, *state.leases)):
            worker = self.sim.probes.get(run.template.queue)
            if worker and self.sim.is_covered(worker, leader):
                is_own = run.lease is None or run.lease.worker_id == worker.id
                if is_own and run.ready_time_ms <= state.time_ms and run.job != "default/long":
                    yield f"{run.name} waits for {worker.id}, which stands by on {leader.id}"


class RevocationEndsStandbys(Prompt):
    def pending(self, leader):
        return [
            f"{node.id} holds a standby of {each}"
            for node in self.sim.cluster.home.nodes.values()
            for each in held_by(node)
            if self.sim.token_of[each] in self.sim.revoked and not node.loop.frozen
        ]


class RevokedTokensGetNoRun(checks.Check):
    """A standby outlasts its term, but a token that was revoked in one gets no run in the next."""

    def __init__(self, sim):
        super().__init__(sim)
        self._revoked_terms = {}  # by token id

    def run_changed(self, run):
        state = self.history.state
        if run.lease is not None and run.lease.token == state.index:
            token_id = self.sim.token_of[run.lease.worker_id]
            message = f"{run.lease.worker_id} got {run.name} with a revoked token"
            assert self._revoked_terms.get(token_id, state.term) == state.term, message

    def tick(self):
        state = self.history.state
        for token_id in self.sim.revoked:
            if token_id in state.access.tokens and state.access.tokens[token_id].revoked:
                self._revoked_terms.setdefault(token_id, state.term)


class CoverageReturns(checks.Check):
    def awaited(self):
        return self.sim.coverage_gaps()


CHECKS = (
    *checks.CHECKS,
    *(CoveredWorkersGetRuns, RevocationEndsStandbys, RevokedTokensGetNoRun, CoverageReturns),
)


class Simulation(simulation.Simulation):
    package = "tests.scheduler_sim.standbys"
    history_type = ShardHistory

    def __init__(self, seed, *args):
        super().__init__(seed, *args)
        self.config = site.config({})
        self.shard = int(seed % 4 == 3)
        self.probes = {}  # workers, by queue
        self.revoked = set()  # token ids
        self.token_of = {}  # by worker id
        self.term, self.term_time = 0, 0.0
        self._ping_s = self.rng.choice((3, 15))  # either side of the leader's wait for an answer
        self._broken_since = {}
        self.streams = {}  # including those that only one end has left

    @property
    def recovers_within(self):
        """A worker returns later if the shard had no jobs for it at its last heartbeat.

        The runs that come due meanwhile can take as long again.
        """
        late_s = paces.INTERVAL_MS_MAX / 1000 if self.shard else 0
        return super().recovers_within + 2 * late_s

    def opened_stream(self, connection):
        self.streams[connection] = None

    def followers(self):
        return [n for n in self.cluster.nodes.values() if not (n.dead or n is self.cluster.leader)]

    def is_covered(self, worker, node):
        is_broken = any(
            each.node is node and each.is_broken for each in worker.endpoint.connections()
        )
        return worker.id in held_by(node) and not is_broken

    def coverage_gaps(self):
        """Each voter must hold a standby of just those live workers that its shard can use.

        A standby that is no longer wanted stays for as long as it carries a session.
        """
        used = self.history.state.links.queue_jobs.keys()
        everyone = *self.workers, *self.probes.values()
        wanted = {each.id for each in everyone if not self.shard or used & {*each.queues}}
        return [
            f"{node.id} holds standbys of {sorted(held_by(node))}, not {sorted(wanted)}"
            for node in map(self.cluster.nodes.get, self.cluster.log.node_ids)
            if held_by(node) != wanted | working_on_standbys(node)
        ]

    def behaviour_for(self, context):
        if context.job == "default/long":
            return lambda *_: asyncio.sleep(25)
        return workers.succeed if context.queue in PROBES else super().behaviour_for(context)

    async def new_token(self):
        roles = [f"worker:{queue}" for queue in (*workers.QUEUES, *PROBES)]
        return await self.client.create_token("workers", roles)

    def call(self, request):
        task = self.endpoint.loop.spawn(request)
        assert self.run_until(task.done)
        return task.result()

    def start(self):
        self.cluster = Cluster(self)
        self.endpoint = Endpoint(self, Loop(self), site.ROOT_TOKEN)
        self.client = AsyncClient(self.endpoint.pool(), timeout=simulation.RECOVER_WITHIN)
        self.call(self._set_up())
        self.cluster.focus = self.cluster.groups[self.shard]
        self.token = self.call(self.new_token())
        self.probes = {queue: Process(self, (queue,)) for queue in PROBES}
        self.workers.clear()
        self.token = self.call(self.new_token())
        for queue in (*workers.QUEUES, SHARED, SHARED):
            Process(self, (queue,))
        self.term = self.cluster.log.term
        self._tick()
        assert self.run_until(lambda: len(self.cluster.leader.group.dispatcher.standbys) >= 4)
        assert self.run_until(lambda: not self.coverage_gaps())

    def draw_faults(self):
        sample = self.rng.sample
        return [*sample(ELECTIONS, 2), *sample(OTHERS, 2), *sample(faults.FAULTS, 1)]

    async def _set_up(self):
        policy = NamespacePolicy("default", [*workers.QUEUES, *PROBES])
        await self.client.apply_access(AccessPolicy(namespaces=[policy]))
        job = functools.partial(
            Job,
            handler="one",
            overlap_policy=OverlapPolicy.ALLOW,
            retry_policy=RetryPolicy(max_attempts=1),
            lease_duration=timedelta(seconds=20),
        )
        for name, queue in ((LONE, LONE), (SHARED, SHARED), ("long", LONE)):
            await self.client.create_job(job(name=f"default/{name}", queue=queue))
        if self.shard:
            await self.client.add_shard(port_offset=100)
            await self.client.wait_for_move(await self.client.move_namespaces(["default"], to=1))

    def _tick(self):
        if self._closed:
            return
        if (leader := self.cluster.leader) and self.cluster.log.term > self.term:
            self.term, self.term_time = self.cluster.log.term, self.world.now - simulation.TICK
            self._actions.append(self.endpoint.loop.spawn(self._trigger_probes(leader)))
        self._ping()
        super()._tick()

    async def _trigger_probes(self, leader):
        """Uses a client that need not search for the leader."""
        pool = self.endpoint.pool(addresses={leader.id: leader.server.node.api_address})
        with contextlib.suppress(ApiError):  # another election
            await AsyncClient(pool, timeout=2).trigger_many(
                [f"default/{each}" for each in PROBES], check=False
            )

    def _ping(self):
        """Stands in for gRPC's pings, which alone end a standby whose other end is gone."""
        now, before = self.world.now, self._broken_since
        self._broken_since = {c: before.get(c, now) for c in self.streams if c.is_broken}
        for connection, since in self._broken_since.items():
            if now - since >= self._ping_s:
                connection.reset()
                del self.streams[connection]


if __name__ == "__main__":
    sys.exit(main(play, Simulation.package, __doc__, seeds=500))
