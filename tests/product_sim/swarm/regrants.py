"""The twin in which an unchanged team's grant is withdrawn and returned.

The same handlers must be called, and each run that starts must raise the same events.
"""

import asyncio
import contextlib

from tests.product_sim import site
from tests.product_sim.swarm import sign_on
from tests.product_sim.swarm.twins import Variation
from tocsin.access import AccessPolicy, NamespacePolicy

WORK_WITHOUT_GRANT = ("trigger", "cancel_by_key")
NEED_HISTORY = ("retry_matching", "repair_undone", "resume_job")  # which only --reinstate returns


class Regrants(Variation):
    def __init__(self, rng, *, is_varied):
        super().__init__(rng, is_varied=is_varied)
        self.signs_on = rng.random() < 0.4
        self.reinstates = self.signs_on or rng.random() < 0.5
        self._gaps = {}  # by team: the task that will return its grant, and an event to hurry it

    def patches(self):
        return sign_on.provider()

    async def prepare(self, sim):
        admin = sim.clients["admin"]
        for team in site.TEAMS:
            if self.signs_on:
                sim.clients[team] = sim.client_with(await sign_on.replace_token(admin, team))
            sim.clients[team] = _Client(self, team, sim.clients[team], admin)

    async def between(self, sim, team):
        if not self.is_varied or team in self._gaps or self.rng.random() < 0.5:
            return
        sim.note(f"{team} loses its grant")
        await sim.clients["admin"].apply_access(AccessPolicy(namespaces=[NamespacePolicy(team)]))
        needed = asyncio.Event()
        self._gaps[team] = sim.endpoint.loop.spawn(self._return_grant(sim, team, needed)), needed

    async def end_gap(self, team):
        if team in self._gaps:
            returning, needed = self._gaps[team]
            needed.set()
            await returning

    async def _return_grant(self, sim, team, needed):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(needed.wait(), self.rng.choice((0.01, 0.1, 2, 6)))
        policy = AccessPolicy(namespaces=[NamespacePolicy(team, site.queues_of(team))])
        sim.note(str(await sim.clients["admin"].apply_access(policy, reinstate=self.reinstates)))
        del self._gaps[team]


class _Client:
    """A team's client. Before a request that needs the grant, the admin returns it."""

    def __init__(self, variation, team, own, admin):
        self._variation = variation
        self._team = team
        self._own = own
        self._admin = admin

    def __getattr__(self, method):
        needs_admin = method in NEED_HISTORY and not self._variation.reinstates
        client = self._admin if needs_admin else self._own

        async def call(*args, **kwargs):
            if method not in WORK_WITHOUT_GRANT:
                await self._variation.end_gap(self._team)
            return await getattr(client, method)(*args, **kwargs)

        return call
