"""Swarm seeds whose jobs list their parts, with late lists, full quotas and older code."""

import asyncio
import random
from unittest import mock

from tests.product_sim import definitions, site
from tests.product_sim.actions import backfills, runs
from tests.product_sim.checks.check import Check
from tests.product_sim.swarm import actions, handlers
from tests.product_sim.swarm.lists import Lists
from tests.scheduler_sim.workers import HANDLERS
from tocsin import Permanent
from tocsin.worker._link._identity import Identity

SHARE = 0.15  # of the seeds


def is_drawn(seed):
    return random.Random(f"listed {seed}").random() < SHARE


def in_some_seeds(kind, seed):
    if not is_drawn(seed):
        return kind
    checks = ListedParts, *kind.usual_checks
    return type(kind.__name__, (Listing, kind), {"usual_checks": checks})


def in_definitions():
    return mock.patch.dict(definitions.FEATURES_BY_NAME, parts=definitions.listed_parts)


class Listing:
    """A mixin for `Swarm`."""

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, checks, verbose)
        rng = random.Random(f"listing {seed}")
        self.lists = Lists(seed)
        self.features = list(dict.fromkeys([*self.features, "parts"]))
        self.actions = [each for each in self.actions if each is not backfills.repair]
        self.actions += rng.sample((*runs.ACTIONS, *[actions.fill_payload_quota] * 3), 3)
        if rng.random() < 0.5:
            self.actions += [runs.retry, runs.retry_all, runs.cancel_and_retry]
            self.behaviours += [fail_one_part] * len(self.behaviours)
        self.limits_payloads = actions.fill_payload_quota in self.actions
        self.rolled_back_until = 0.0
        self.is_older = {}  # by worker id
        # A rollback brings back these handlers without their listings, or else an older release.
        self._outdated = rng.choice(((), HANDLERS[:1], HANDLERS[1:], HANDLERS))
        self.old_code = set()  # of worker id and handler
        self.late_until = 0.0
        self._lists_late = rng.random() < 0.25
        if self._lists_late:  # Another worker then lists again before the first one reports.
            self.hosts["alpha2"] = self.hosts["alpha1"]
            self.features.append("retries")
        if self.faults and rng.random() < 0.5:
            self.faults = [*self.faults, roll_back_worker]

    def behaviour_for(self, context):
        if self._lists_late and self.faulty and context.part == definitions.LISTING:
            if self.world.now < self.late_until:
                return await_late_report
            return self.rng.choice((report_late, handlers.succeed))
        return super().behaviour_for(context)

    def play(self, script=None):
        usual_hello = Identity.hello

        def hello(identity, *args, **kwargs):
            frame = usual_hello(identity, *args, **kwargs)
            is_rolled_back = self.world.now < self.rolled_back_until and not self._outdated
            if self.is_older.setdefault(identity.worker_id, is_rolled_back):
                frame.features.remove("listed-parts")
                frame.ClearField("listing_handlers")
            return frame

        with (
            in_definitions(),
            mock.patch.object(Identity, "hello", hello),
            self.lists.in_workers(lambda _: self.faulty, self._draws_old_code),
        ):
            return super().play(script)

    def _draws_old_code(self, worker_id, handler):
        if handler in self._outdated and self.world.now < self.rolled_back_until:
            self.old_code.add((worker_id, handler))
        return (worker_id, handler) in self.old_code


async def fail_one_part(sim, worker, context):
    if context.part_index == 1:
        raise Permanent("on purpose")


async def report_late(sim, worker, context):
    """The worker freezes once it has the list, for longer than the lease."""
    seconds = sim.lasting(sim.rng.uniform(5, 9))
    sim.late_until = sim.world.now + seconds
    sim._disturbed_time = max(sim._disturbed_time, sim.late_until)
    worker.session_loop.freeze_for(seconds)


async def await_late_report(sim, worker, context):
    await asyncio.sleep(sim.late_until + 0.5 - sim.world.now)


def roll_back_worker(sim):
    """For some seconds, new workers have a release or handlers from before listed parts."""

    def upgrade():
        for worker in list(sim.workers):
            has_old_code = any((worker.id, name) in sim.old_code for name in HANDLERS)
            if has_old_code or sim.is_older.get(worker.id):
                worker.kill(silent=False)

    if sim.workers:
        seconds = sim.lasting(sim.rng.uniform(2, 5))
        sim.rolled_back_until = max(sim.rolled_back_until, sim.world.now + seconds)
        sim.rng.choice(sim.workers).kill(silent=False)
        sim.later(seconds, upgrade)


class ListedParts(Check):
    """Passes a history to the oracle."""

    def created(self, run, *_):
        self.sim.lists.stored(run.shown)

    requeued = retried = updated = replaced = cancelled = superseded = ended = created

    def assigned(self, run):
        self.created(run)
        if run.definition.is_listed and (lease := run.shown.lease):
            assert not self.sim.is_older[lease.worker_id], f"an older worker got {run}"
            taker = lease.worker_id, run.shown.template.handler
            assert taker not in self.sim.old_code, f"a handler without a listing got {run}"

    def called(self, run, call):
        if call.definition.is_listed:
            caller = call.context.worker_id, call.context.handler
            assert caller not in self.sim.old_code, f"old code did the whole job for {run}"
            self.sim.lists.called(call.context)

    def tick(self):
        sim = self.sim
        sim._disturbed_time = max(sim._disturbed_time, sim.rolled_back_until, sim.late_until)

    def healed(self):
        for team in site.TEAMS:
            self.sim.lists.recount(self.sim.replicas.state_of(team))
