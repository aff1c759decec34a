"""Plays one seed: two teams and an admin use a secured cluster, and the checks judge the result.

Each seed enables only a few features and actions, so that those meet each other often.
"""

import contextlib
from unittest import mock

from tests.product_sim import definitions, site
from tests.product_sim.actions import ACTIONS, FAULTS, jobs, notifications, reads
from tests.product_sim.checks import CHECKS
from tests.product_sim.history import History
from tests.product_sim.replicas import Replicas
from tests.product_sim.users import User
from tests.product_sim.workers import SLOTS, HostProcess
from tests.scheduler_sim import simulation, workers
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.errors import ApiError
from tocsin_node.core.rules.pauses import silence

STEPS = 10
CATCH_UP_MS = 2_000  # after a silent pause; a minute would outlast most histories
SETTLES_WITHIN = 2.0  # seconds in which a new leader and its workers have caught up
AWAITS_WORKERS_FOR = 10  # seconds in which a new leader lets a retry wait for them
# worker-protocol.md: the seconds of a heartbeat's interval, of silence, and of a wait for a call.
UNCALLED_RETURN_WITHIN = 1 + 3 + 3
DEAD_DIAL_WITHIN = 10  # on a standby whose node went silent in an earlier term


def play(seed, *, checks=CHECKS, script=None, limits=None, verbose=False):
    """Returns the finished simulation, or raises Violation.

    Args:
        script: takes the place of the random steps; it gets the simulation when workers are ready.
        limits: take the place of the random ones.
        verbose: print the trace, with the log lines of nodes and workers.
    """
    return Simulation(seed, checks, verbose, limits).play(script)


class Simulation(simulation.Simulation):
    package = "tests.product_sim"
    history_type = History
    cluster_type = site.SecuredCluster
    replicas_type = Replicas
    process_type = HostProcess
    expected_errors = ("alarm:", "alert:")  # a full limit raises both
    slots = SLOTS  # of each worker
    limits_payloads = False  # whether an action sets a quota on them
    withdraws_grants = False
    periods = (0, 1, 2, 2, 2, 3, 4)  # of schedules, in seconds; 0 for no schedule

    def __init__(self, seed, checks, verbose, limits=None):
        super().__init__(seed, checks, verbose)
        rng = self.rng
        self.actions = rng.sample(ACTIONS, rng.randint(2, 5))
        features = set(rng.sample(definitions.FEATURES, rng.randint(1, 3)))
        for action in self.actions:
            features.update(rng.choice(getattr(action, "features", [()])))
        self.features = [name for name in definitions.FEATURES if name in features]
        self.crosses_midnight = seed % 4 == 3 and "needs" in features
        if self.crosses_midnight:
            self.world.now = definitions.DAY_MS / 1_000 - 4
        chosen = rng.sample(site.JOBS, rng.choice((2, 3, 3, 4)))
        self.jobs = [name for name in site.JOBS if name in chosen]
        self.limits = limits or site.limits(rng)
        self.config = site.config(self.limits)
        self.definitions = {}  # every one that a user wrote, by name and description
        self.users = {}
        self.tokens = {}  # of each team's workers
        self.subscriptions = {}  # the `Notify` of each
        self._disturbed_time = 0.0
        self._uncalled_until = 0.0
        self._killed_ids = set()  # of former leaders
        self._silent_ids = set()  # of leaders that died without closing their connections

    # For actions and checks

    def user_of(self, job):
        """Somebody who may change the job."""
        return self.users["admin" if self.rng.random() < 0.2 else site.team_of(job)]

    def usual_overlap(self):
        """The policy of a new definition, unless one of its features sets another."""
        return "QUEUE_ONE"

    def quota_of(self, team):
        """Its `max_pending_runs`."""
        return self.replicas.state_of(team).access.policy(team).max_pending_runs

    def is_earlier(self, run):
        """Whether a run is from before an offboarding. Only handover.py has one."""
        return False

    def is_hidden(self, run):
        """Whether its namespace has been without a policy since the run was created."""
        return self.is_earlier(run)

    def hides(self, run, user):
        return user.name != "admin" and self.is_hidden(run)

    def hid_during(self, run, request):
        """access.md: a run may have been hidden for a request, and reinstated before the answer."""
        was_hidden = run.root.shown.create_time_ms <= getattr(request, "hidden_until_ms", 0)
        return was_hidden or self.hides(run, request.user)

    @property
    def is_calm(self):
        """Whether the same node has led, and every worker has been up, for a while."""
        return self.world.now > self._disturbed_time + SETTLES_WITHIN

    @property
    def may_have_new_leader(self):
        """Whether the leader may still be waiting for the workers of its predecessor."""
        until = self._disturbed_time + SETTLES_WITHIN + AWAITS_WORKERS_FOR
        return self._disturbed_time > 0 and self.world.now <= until

    def act(self, action, job):
        async def request():
            with contextlib.suppress(ApiError):  # `Refusals` has judged it
                await action(self, job)

        self._actions.append(self.endpoint.loop.spawn(request()))
        return self._actions[-1]

    def do(self, action, job=None):
        """Runs an action to its end."""
        if not self.run_until(self.act(action, job).done):
            self.fail(f"{action.__name__} did not end")
            self.run_for(0)

    def inject(self, fault):
        self._disturbed_time = self.world.now + 1
        leader = self.cluster.leader
        super().inject(fault)
        if leader and leader.dead:
            dials = DEAD_DIAL_WITHIN * len(self._silent_ids - {leader.id})
            self._uncalled_until = self.world.now + UNCALLED_RETURN_WITHIN + dials
            self._killed_ids.add(leader.id)
            if leader.silent:
                self._silent_ids.add(leader.id)

    # Phases

    def play(self, script=None):
        with mock.patch.object(silence, "CATCH_UP_MS", CATCH_UP_MS):
            return super().play(script)

    def start(self):
        self.note(f"features {self.features}, limits {self.limits}")
        self.cluster = self.cluster_type(self)
        self.replicas = self.replicas_type(self)
        self.endpoint = Endpoint(self, Loop(self))
        self.users["admin"] = User(self, "admin", site.ROOT_TOKEN)
        self.do(_onboard)
        for node in self.cluster.nodes.values():
            self.cluster.catch_up(node)
        for host in site.HOSTS:
            self.process_type(self, host)
        self._tick()
        self.run_until(
            lambda: len(self.cluster.leader.group.dispatcher.workers()) == len(site.HOSTS)
        )
        self.run_for(1)

    def random_steps(self):
        rng = self.rng
        faults = rng.sample(FAULTS, rng.randint(0, 2))
        self.behaviours += rng.choices((workers.succeed, workers.take_time, workers.fail), k=3)
        # Deliveries count toward the limit on pending runs, which the oracle does not model.
        if self.seed % 4 == 2 and self.limits["pending_runs"] == 1_000:
            self.do(notifications.subscribe)
            self.behaviours.append(workers.fail)
        self.do(jobs.create_all)
        self.run_for(rng.choice((0, 3)))
        for _ in range(STEPS):
            job = rng.choice(self.jobs)
            for action in rng.choices(self.actions, k=rng.randint(1, 2)):
                self.act(action, job if rng.random() < 0.7 else rng.choice(self.jobs))
            if self.subscriptions and rng.random() < 0.6:
                self.act(rng.choice(notifications.ACTIONS), job)
            if faults and rng.random() < 0.2:
                self.run_for(rng.choice((0, 0.01, 0.1)) * rng.random())
                self.inject(rng.choice(faults))
            # Some steps meet the jobs that fire on the next second.
            to_second = max(0, 1 - self.world.now % 1 - rng.random() * 0.02)
            self.run_for(rng.choice((rng.random() * 0.1, rng.random() * 3, to_second)))

    def recover(self):
        super().recover()
        self.run_until(self._actions_done)
        for job in self.jobs:
            self.do(reads.audit, job)
        self.check("finished")
        self.replicas.compare_all()
        self.run_for(0)

    def _end_holds(self):
        """Releases what is held, and stops each schedule once it has caught up, so all runs end."""
        if self._actions_done():
            for name in sorted(self.history.paused_subscriptions):
                self.act(_resume, name)
            for life in self.history.jobs.values():
                if held := [run.name for run in life.unfinished.values() if run.shown.stage.misfit]:
                    self.act(_cancel, held)
                if life.hold_index:
                    self.act(_resume, life.name)
                elif not life.paused and not life.overdue(self.history.now_ms - 1_000):
                    self.act(_pause, life.name)

    def _awaits_uncalled_workers(self, leader):
        """network.md: a worker may not yet have replaced its standby on a node that was killed."""
        may_wait = leader.id in self._killed_ids and self.world.now < self._uncalled_until
        return may_wait and len(leader.group.dispatcher.workers()) < len(self.workers)

    def _tick(self):
        leader = self.cluster.leader
        if (
            leader is None
            or len(self.workers) < len(site.HOSTS)
            or self._awaits_uncalled_workers(leader)
        ):
            self._disturbed_time = self.world.now
        if not self._closed:
            self.replicas.tick()
        super()._tick()


async def _onboard(sim, _):
    admin = sim.users["admin"].client
    teams = [NamespacePolicy(team, site.queues_of(team)) for team in site.TEAMS]
    await admin.apply_access(AccessPolicy(namespaces=teams))
    for team in site.TEAMS:
        editor = await admin.create_token(f"{team}-editor", [f"editor:{team}"])
        sim.users[team] = User(sim, team, editor.secret)
        served = {queue for host in site.hosts_of(team) for queue in site.HOSTS[host]}
        roles = [f"worker:{queue}" for queue in sorted(served)]
        sim.tokens[team] = (await admin.create_token(f"{team}-worker", roles)).secret


async def _cancel(sim, names):
    """Gives up the runs that cannot take their job's definition."""
    await sim.users["admin"].cancel_runs(names)


async def _resume(sim, job):
    await sim.users["admin"].resume_job(job)


async def _pause(sim, job):
    await sim.users["admin"].pause_job(job, hold=False)
