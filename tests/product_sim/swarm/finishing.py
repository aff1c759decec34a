"""Ordinary swarm seeds in which teams use `job repair` and `job dismiss` on their undone work.

The two verbs meet every other option here, under the usual checks and two of their own. The exact
oracles are in `tests/product_sim/undone`, whose histories have fewer options.
"""

import asyncio
import random
from collections import defaultdict

from tests.product_sim import site
from tests.product_sim.actions import backfills
from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms
from tests.product_sim.swarm.watched import fail_for_good
from tests.scheduler_sim.workers import take_time

SHARE = 0.2  # of the ordinary seeds


def in_some_seeds(kind, seed):
    if random.Random(f"has verbs {seed}").random() >= SHARE:
        return kind
    checks = *kind.usual_checks, StaysListed, RepeatsNothing
    return type(kind.__name__, (Finishing, kind), {"usual_checks": checks})


class Finishing:
    """A mixin for `Swarm`."""

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, checks, verbose)
        rng = random.Random(f"verbs {seed}")
        self.periods = rng.choice((self.periods, (2, 3, 4)))
        self.features = list(dict.fromkeys([*self.features, "latest_only"]))
        self.behaviours += rng.choices((fail_for_good, take_time), k=len(self.behaviours))
        # These checks cannot tell a repair's runs from a backfill's. product_sim/rules plays both.
        others = (*backfills.ACTIONS, backfills.repair)
        self.actions = [each for each in self.actions if each not in others]
        verbs = rng.sample((repair_job, repair_namespace, repair_run, dismiss_run, dismiss_part), 3)
        self.actions += [keep_using(verbs), *verbs] * 2


def keep_using(verbs):
    async def use_verbs(sim, job):
        """Leaves time between requests, in which their runs can fail again."""
        for _ in range(3):
            await asyncio.sleep(sim.rng.uniform(1, 3))
            await sim.rng.choice(verbs)(sim, job)

    return use_verbs


async def repair_job(sim, job):
    await sim.user_of(job).repair_undone(job, gap=sim.rng.random() < 0.5)


async def repair_namespace(sim, job):
    await sim.user_of(job).repair_undone(f"{site.team_of(job)}/", gap=sim.rng.random() < 0.5)


async def repair_run(sim, job):
    if rows := await _rows_with_runs(sim, job):
        await sim.user_of(job).repair_undone(job, run=sim.rng.choice(rows).run)


async def dismiss_run(sim, job):
    if rows := await _rows_with_runs(sim, job):
        await sim.user_of(job).dismiss(job, run=sim.rng.choice(rows).run)


async def dismiss_part(sim, job):
    if rows := [row for row in await _rows_with_runs(sim, job) if row.parts]:
        row = sim.rng.choice(rows)
        run = sim.rng.choice(("", row.run))
        await sim.user_of(job).dismiss(job, run=run, part=sim.rng.choice(row.parts))


async def _rows_with_runs(sim, job):
    return [row for row in await sim.user_of(job).list_undone(job) if row.run]


class StaysListed(Check):
    """A failed time that matters is on the list until it succeeds or is dismissed."""

    def __init__(self, sim):
        super().__init__(sim)
        self._failed = defaultdict(dict)  # by life and time: the run that failed
        self._succeeded = defaultdict(set)  # times, by life
        self._dismissals = []

    def sent(self, request):
        if request.method == "dismiss":
            self._dismissals.append(request)

    def ended(self, run):
        if run.parent or run.life.deleted:
            return
        if run.state == "SUCCEEDED":
            self._succeeded[run.life].update(run.times)
        elif run.state == "FAILED" and all(map(_wants_every_time, run.life.definitions)):
            self._failed[run.life].update(dict.fromkeys(run.times, run))

    def finished(self):
        for life, failed in self._failed.items():
            undone = {
                time: run
                for time, run in failed.items()
                if time not in self._succeeded[life] and not self._is_excused(run)
            }
            if undone and not life.deleted:
                self.sim.do(lambda *_, life=life, undone=undone: self._compare(life, undone))

    def _is_excused(self, run):
        return self.sim.is_hidden(run) or any(
            each.name == run.life.name and each.run in ("", run.name) for each in self._dismissals
        )

    async def _compare(self, life, undone):
        rows = await self.sim.users["admin"].list_undone(life.name)
        periods = [(ms(row.from_time), ms(row.to_time)) for row in rows if row.from_time]
        for time, run in undone.items():
            if not any(first <= time <= last for first, last in periods):
                self.sim.fail(f"StaysListed: {run} failed for {time}, which is not on the list")


def _wants_every_time(job):
    if job.latest_only is not None:
        return not job.latest_only
    return job.misfire_policy == "ALL" or job.overlap_policy == "QUEUE_ALL"


class RepeatsNothing(Check):
    """Without backfills, a scheduled time and part succeeds once, and has one idempotency key.

    A run on each host is left out, because one host's child can cover the times of others.
    """

    def __init__(self, sim):
        super().__init__(sim)
        self._keys = {}
        self._successes = {}

    def called(self, run, call):
        for piece in self._pieces(run):
            key = self._keys.setdefault(piece, call.context.idempotency_key)
            assert key == call.context.idempotency_key, f"{run} had the key {key} before"

    def assigned(self, run):
        for piece in self._pieces(run):
            assert piece not in self._successes, f"{run} repeats {self._successes[piece]}"

    def ended(self, run):
        if run.state == "SUCCEEDED":
            self._successes.update(dict.fromkeys(self._pieces(run), run))

    def _pieces(self, run):
        if run.is_parent or run.definition.each_host:
            return []
        return [(run.life.name, time, run.shown.part_name) for time in run.root.times]
