"""Twin seeds: one history of requests is played twice, plain and with a variation.

Both plays must do the same work in the end, as handlers and subscriptions see it. Timing and
merging may differ. To add a variation, subclass `Variation` and list it in `seeds.VARIATIONS`.
"""

import asyncio
import contextlib
import random
from collections import Counter

from tests.product_sim import site
from tests.product_sim.swarm import episodes
from tests.product_sim.swarm.on_call import OnCall, short_scale
from tests.product_sim.workers import HostProcess
from tests.scheduler_sim import history, simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.simulation import RECOVER_WITHIN, Violation
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin.types import Job, Notify

EPISODE_WITHIN = 600  # seconds


class Variation:
    """How two plays differ. Each play has its own instance, with the same random numbers."""

    def __init__(self, rng, *, is_varied):
        self.rng = rng
        self.is_varied = is_varied  # False in the plain play

    def patches(self):
        """Returns a context manager that surrounds the play."""
        return contextlib.nullcontext()

    async def prepare(self, sim):
        """Runs once the teams have their tokens, before workers start."""

    async def between(self, sim, team):
        """Runs after each request of a team. The next request waits for it, but runs do not."""

    def finish(self, sim):
        """Runs once all work has ended, for checks of its own."""

    def may_refuse(self, reason):
        """Whether the variation explains a refusal. The episode may then do less, but not more."""
        return False


def play(seed, variation_type, *, verbose=False):
    """Returns the varied play, or raises Violation."""
    plain = Play(seed, variation_type, verbose, is_varied=False).play()
    varied = Play(seed, variation_type, verbose, is_varied=True).play()
    for one, other in zip(plain.episodes, varied.episodes, strict=True):
        extra = other.work - one.work
        missing = Counter() if other.was_refused else one.work - other.work
        if extra or missing:
            violation = Violation(
                f"seed {seed}: Twins: with {variation_type.__name__}, {other.name} "
                f"lacks {dict(missing)} and adds {dict(extra)}\n"
                f"replay: python -m {Play.package} --replay {seed}"
            )
            violation.trace = plain.trace + varied.trace
            raise violation
    return varied


class _History(history.History):
    @property
    def index(self):
        return self._index

    def applied(self, changes):
        if changes.index > self._index:
            super().applied(changes)
            self._sim.on_call.applied(changes.state)


class Play(simulation.Simulation):
    """A secured cluster with the teams and hosts of site.py. Each team has a subscription."""

    package = "tests.product_sim.swarm"
    history_type = _History
    expected_errors = ("alarm:", "alert:")

    def __init__(self, seed, variation_type, verbose, *, is_varied):
        super().__init__(seed, (), verbose)
        self.variation = variation_type(random.Random(f"variation {seed}"), is_varied=is_varied)
        self.config = site.config({"pending_runs": 1_000})
        self.slots = self.rng.choice((1, 4, 64))
        self.clients = {}  # of the admin and of each team
        self.tokens = {}  # of each team's workers
        self.on_call = OnCall(self, short_scale(seed), lambda _: self.history.state)
        self.episodes = [episodes.Episode(self, number) for number in range(2)]

    def behaviour_for(self, context):
        payload = self.history.starts[-1].payload

        async def handle(sim, worker, context):
            if context.event:
                self._episode_of(context.event.job).receive(context.event)
            else:
                await self._episode_of(context.job).handle(context, payload)

        return handle

    async def settle(self):
        """Waits until every run has ended, and every event is delivered."""
        deadline = self.world.now + 2 * RECOVER_WITHIN
        while True:
            await asyncio.sleep(0.25)
            state = self.history.state
            unfinished = [*state.waiting, *state.leases, *state.families.started]
            if not (unfinished or state.wide_active):
                return
            if self.world.now > deadline - RECOVER_WITHIN:
                await self._cancel_refused(unfinished)
            if self.world.now > deadline:
                self.fail(f"Twins: work does not end: {unfinished or state.wide_active}")

    async def _cancel_refused(self, names):
        """A run whose input the ledger has dropped waits for a person. An incident must say so."""
        for incident in list(self.on_call.open.values()):
            runs = [name for name in names if name.rpartition("/")[0] in incident.jobs]
            if runs and incident.message.endswith("is no longer known"):
                self._episode_of(runs[0]).refused("UNKNOWN_TIMES")
                await self.clients["admin"].cancel_runs(runs, check=False)

    def client_with(self, token):
        return AsyncClient(self.endpoint.pool(token), timeout=RECOVER_WITHIN)

    def play(self, script=None):
        with self.variation.patches(), self.on_call.scale.applied():
            return super().play(script)

    def start(self):
        self.note("the varied play" if self.variation.is_varied else "the plain play")
        self.cluster = site.SecuredCluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self._do(self._onboard())
        self._do(self.on_call.subscribe(self.clients["admin"]))
        self.on_call.keep_judging()
        self._do(self.variation.prepare(self))
        for node in self.cluster.nodes.values():
            self.cluster.catch_up(node)
        for host in site.HOSTS:
            HostProcess(self, host)
        self.run_until(
            lambda: len(self.cluster.leader.group.dispatcher.workers()) == len(site.HOSTS)
        )

    def random_steps(self):
        for episode in self.episodes:
            self._do(episode.play())

    def recover(self):
        """Each episode has waited for its work."""
        self.variation.finish(self)

    def _do(self, work):
        task = self.endpoint.loop.spawn(work)
        if not self.run_until(task.done, EPISODE_WITHIN):
            self.fail(f"{work.__qualname__} did not end")
        elif error := task.exception():  # Its loop may report that only after the play has ended.
            self.crashed(error)
        self.run_for(0)

    def _episode_of(self, job):
        return next(each for each in self.episodes if job.startswith(each.name))

    async def _onboard(self):
        admin = self.clients["admin"] = self.client_with(site.ROOT_TOKEN)
        teams = [NamespacePolicy(team, site.queues_of(team)) for team in site.TEAMS]
        await admin.apply_access(AccessPolicy(namespaces=teams))
        for team in site.TEAMS:
            editor = await admin.create_token(f"{team}-editor", [f"editor:{team}"])
            self.clients[team] = self.client_with(editor.secret)
            roles = [f"worker:{queue}" for queue in site.queues_of(team)]
            self.tokens[team] = (await admin.create_token(f"{team}-worker", roles)).secret
            notify = Notify(["DEAD_LETTER"])
            await admin.create_job(
                Job(name=f"{team}/ops", handler="two", queue=team, notify=notify)
            )
