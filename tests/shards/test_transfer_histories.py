"""Random histories continue on another shard. `TOCSIN_SEED=<seed>` repeats one of them."""

import os
import random

import pytest
from msgspec.structs import replace

from tests.properties import test_calendars, test_needs
from tests.properties.world import World
from tests.support import transfers
from tests.support.histories import indexes, replay
from tests.support.subscriptions import FIRST_EVENTS
from tocsin_node.core import command as c
from tocsin_node.core import transfer
from tocsin_node.core.model import (
    ByteLimits,
    Limits,
    Notify,
    ScopeKind,
    namespace_of,
)
from tocsin_node.core.sharding import Phase
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.transfer import exporting, installing, purging
from tocsin_node.planning.audit import audit, copy_history

COUNT = 10 * int(os.environ.get("TOCSIN_HISTORIES", "1"))
SEEDS = [int(os.environ["TOCSIN_SEED"])] if "TOCSIN_SEED" in os.environ else list(range(COUNT))
LIMITS = Limits(runs_per_job=4, finished_runs=16, request_ids=30, pending_runs=5_000)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(exporting, "PIECE_BYTES", 700)
    monkeypatch.setattr(exporting, "UNIT_ROWS", 3)
    monkeypatch.setattr(exporting, "SCAN_STEP", 3)
    monkeypatch.setattr(installing, "STEP_ROWS", 8)
    monkeypatch.setattr(purging, "STEP_RECORDS", 7)


class Shard(World):
    """A world whose namespaces are not tied, and can be handed to another."""

    def __init__(self, seed, *namespaces):
        self.namespaces, self.name = list(namespaces), namespaces[0]
        super().__init__(seed, LIMITS)
        self.apply(c.SetByteLimits(ByteLimits(outputs=4)))

    def play(self, steps):
        for _ in range(steps):
            self.step()

    def job_name(self):
        return f"{self.random.choice(self.namespaces)}/j{self.random.randrange(4)}"

    def request(self):
        key = super().request()
        return replace(key, id=f"{self.name}-{key.id}")

    def restore(self):
        """Only whole clusters are restored."""

    def spec(self):
        spec = replace(super().spec(), payload=b"x" * self.random.randrange(3))
        if self.random.random() < 0.2:
            notify = Notify(tuple(sorted(FIRST_EVENTS)), after_failures=self.random.randrange(2))
            return replace(spec, notify=notify, schedules=(), after=(), must_succeed_within_ms=0)
        return replace(spec, finish_within_ms=self.random.choice((0, 30_000)))

    def user(self, command):
        if isinstance(command, c.CreateJob | c.UpdateJob):
            own = namespace_of(command.name)
            after = tuple(each for each in command.spec.after if namespace_of(each.job) == own)
            command = replace(command, spec=replace(command.spec, after=after))
        elif isinstance(command, c.SetGate | c.PauseGate | c.DeleteGate):
            name = self.random.choice(self.namespaces)
            command = replace(command, kind=ScopeKind.NAMESPACE, name=name)
        super().user(command)

    def apply(self, *batch, index=0):
        batch = [
            replace(each, resource=f"{namespace_of(each.run)}/{each.resource}")
            if isinstance(each, c.AdvanceFence)
            else each
            for each in batch
        ]
        return super().apply(*batch, index=index)

    def end_leases(self, namespace):
        for run, token in list(self.state.leases.items()):
            if namespace_of(run) == namespace:
                self.apply(c.Expire(run, token))

    def hand_over(self, other, namespace):
        """Passes on what this world knows, so that the other checks tokens and ledgers with it."""
        self.namespaces.remove(namespace)
        other.namespaces.append(namespace)
        other.now_ms = max(other.now_ms, self.now_ms)
        for name in "eras", "succeeded_ms", "shown", "accepted", "newest_token", "job_token":
            for key, value in getattr(self, name).items():
                if namespace_of(key if isinstance(key, str) else key[0]) == namespace:
                    getattr(other, name)[key] = value
        other.uids += self.uids
        self.grants = [each for each in self.grants if namespace_of(each[0]) != namespace]
        self.used, self.sweeping = [], None
        # Requests beyond the limit are dropped when the next one is accepted.
        request = other.request()
        command = c.PauseGate(request, ScopeKind.NAMESPACE, other.namespaces[0], False, "")
        return other.apply(command)

    def check(self):
        self.fire()
        self.check_ledger()
        self.check_audit()
        restored = restore(snapshot(self.state))
        assert snapshot(restored) == snapshot(self.state)
        assert indexes(restored) == indexes(self.state)


def arrive(source, target, namespace, epoch):
    """Moves a namespace without purging it, and lets the target continue."""
    source.now_ms = target.now_ms = max(source.now_ms, target.now_ms)
    source.end_leases(namespace)
    source.state.time_ms = target.state.time_ms = source.now_ms
    before = transfers.view(source.state, namespace)
    assert transfers.copy(source.state, target.state, [namespace], epoch) is None
    twin = transfers.install(target.state, [namespace], epoch)
    assert transfers.view(target.state, namespace) == before
    start = len(target.log)
    source.hand_over(target, namespace)
    target.play(120)
    target.check()
    assert snapshot(replay(target.log[start:], twin)) == snapshot(target.state)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_namespace_moves_there_and_back_and_both_shards_continue(seed):
    print("seed", seed)
    chance = random.Random(seed)
    one, two = Shard(seed, "a", "moved"), Shard(seed + 1_000, "b", "c")
    one.play(chance.choice((200, 500)))
    two.play(chance.choice((0, 200, 700)))
    arrive(one, two, "moved", 1)
    if seed % 2:
        transfers.purge(one.state, ["moved"], 1)
        one.play(100)
        one.check()
    else:
        transfers.set_phase(one.state, ["moved"], 1, Phase.RELEASED)
        transfers.entry(one.state, transfer.purge_step, "moved")
    arrive(two, one, "moved", 2)
    transfers.purge(two.state, ["moved"], 2)
    two.play(100)
    two.check()


@pytest.mark.parametrize("seed", SEEDS[:8])
def test_an_export_is_consistent_while_the_source_evicts(seed):
    print("seed", seed)
    world = Shard(seed, "moved")
    world.play(500)
    world.end_leases("moved")
    source, target = world.state, transfers.empty_like(world.state)

    def pieces():
        for piece in transfer.export(source, ["moved"]):
            yield piece
            source.limits = replace(source.limits, finished_runs=max(0, len(source.finished) - 1))
            transfers.idle(source)

    results = transfers.view(source, "moved")["results"]
    digest = transfers.stage_all(target, 1, pieces())
    assert transfers.entry(target, transfer.verify, 1, digest) is None
    transfers.install(target, ["moved"])
    assert transfers.view(target, "moved")["results"] == results
    assert all(past.uses for past in target.versions.each())


@pytest.mark.parametrize("seed", SEEDS[:4])
def test_calendars_and_their_versions_continue_on_another_shard(seed):
    print("seed", seed)
    life = test_calendars.Life(seed)
    life.apply(c.UseSchema(6))
    for epoch in 1, 2:
        for _ in range(100):
            life.step()
        while life.state.wide_active:
            life.walk()
        life.apply(*(c.Expire(*lease) for lease in life.state.leases.items()))
        life.state = transfers.move(life.state, epoch=epoch)
    for _ in range(50):
        life.step()
    for name, job in life.state.jobs.items():
        life.check_outcomes(job, life.eras[name])
        assert list(audit(copy_history(life.state, name)))[-1].faults == []


@pytest.mark.parametrize("seed", SEEDS[:4])
def test_needs_and_backfills_continue_on_another_shard(seed):
    print("seed", seed)
    world = test_needs.World(seed, by_day=seed % 2 == 1)
    others = world.edit, world.pause_or_resume, world.repair, world.trigger
    for step in range(1, 100):
        world.rng.choice([*[world.tick, world.work] * 6, *others])()
        if step % 40 == 0:
            world.m.state = transfers.move(world.m.state, ["a"], epoch=step)
        world.check()
