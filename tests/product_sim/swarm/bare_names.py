"""The twin in which teams and their workers leave out their own namespace and only queue.

The same handlers must be called. While a credential has a second namespace, it must be refused.
"""

import contextlib
from dataclasses import replace
from unittest import mock

from tests.product_sim import site
from tests.product_sim.swarm import sign_on
from tests.product_sim.swarm.twins import Variation
from tests.scheduler_sim import workers
from tocsin import Calendar, Job, Worker
from tocsin.access import AccessPolicy, Principal
from tocsin.errors import NotAllowed


class BareNames(Variation):
    def __init__(self, rng, *, is_varied):
        super().__init__(rng, is_varied=is_varied)
        self.signs_on = rng.random() < 0.3

    @contextlib.contextmanager
    def patches(self):
        with sign_on.provider(), mock.patch.object(workers, "Worker", self._worker):
            yield

    async def prepare(self, sim):
        for team in site.TEAMS:
            if self.signs_on:
                token = await sign_on.replace_token(sim.clients["admin"], team)
                sim.clients[team] = sim.client_with(token)
            if self.is_varied:
                sim.clients[team] = _Client(team, sim.clients[team])

    async def between(self, sim, team):
        if not self.is_varied or self.signs_on or self.rng.random() < 0.8:
            return
        sim.note(f"{team} gets a second namespace")
        await _set_roles(sim, team, [f"editor:{each}" for each in site.TEAMS])
        with contextlib.suppress(NotAllowed):
            await sim.clients[team].delete_job("ops")
            sim.fail(f"BareNames: {team} deleted a job by a name that had two meanings")
        await _set_roles(sim, team, [f"editor:{team}"])

    def _worker(self, *, queues, **options):
        is_implied = self.is_varied and list(queues) == site.queues_of(queues[0]) == [queues[0]]
        return Worker(**options) if is_implied else Worker(queues=queues, **options)


async def _set_roles(sim, team, roles):
    await sim.clients["admin"].apply_access(AccessPolicy([Principal(f"{team}-editor", roles)]))


class _Client:
    """A team's client, which takes the team out of each request."""

    def __init__(self, team, own):
        self._team = team
        self._own = own

    def __getattr__(self, method):
        call = getattr(self._own, method)
        return lambda *args, **kwargs: call(*map(self._bare, args), **kwargs)

    def retry_matching(self, terms, job, **options):
        """A parent without a slash is a namespace, so the job's name goes into the filter."""
        terms = f"job={self._bare(job)} {terms.removeprefix('*')}"
        return self._own.retry_matching(terms, self._team, **options)

    def _bare(self, value):
        if isinstance(value, str):
            return value.removeprefix(f"{self._team}/")
        if isinstance(value, Calendar):
            return replace(value, name=self._bare(value.name))
        if not isinstance(value, Job):
            return value
        return replace(
            value,
            name=self._bare(value.name),
            queue="" if site.queues_of(self._team) == [value.queue] else value.queue,
            after=[replace(each, job=self._bare(each.job)) for each in value.after],
            needs=[replace(each, job=self._bare(each.job)) for each in value.needs],
            exclusions=list(map(self._bare, value.exclusions)),
        )
