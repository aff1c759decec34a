"""The policy by which a worker moves its credit, against simple shards on virtual time."""

import heapq
import itertools
import random
from dataclasses import dataclass, field

import pytest

from tocsin.worker._link._sharing import GRACE, PATIENCE, UNEVEN_MAX, Sharing


@dataclass
class Shard:
    """A leader's side of one session. Frames take `delay` each way, and a grant takes `commit`."""

    delay: float
    commit: float
    ready: int = 0
    frozen: bool = False
    credit: int = 0
    granted: int = 0
    granting: int = 0
    seen: int = 0
    told: bool = False
    thawed: list = field(default_factory=list)
    # On the worker:
    received: int = 0
    sent: tuple = ()
    starts: list = field(default_factory=list)


class World:
    """A worker that starts a run if a slot is free, and otherwise releases it."""

    def __init__(self, seed, slots, shards, run_s):
        self.now, self.slots, self.shards, self.run_s = 0.0, slots, shards, run_s
        self.running = self.released = 0
        self.sharing = Sharing(seed)
        self.shares = [self.sharing.join(at) for at in range(len(shards))]
        self.longest_idle, self._idle_since = 0.0, None
        self._events, self._order, self._timer = [], itertools.count(), None
        self.balance()
        self._keep_alive()

    def after(self, seconds, call, *arguments):
        heapq.heappush(self._events, (self.now + seconds, next(self._order), call, arguments))

    def run(self, seconds):
        until = self.now + seconds
        while self._events[0][0] <= until:
            self.now, _, call, arguments = heapq.heappop(self._events)
            if self._idle_since is not None:
                self.longest_idle = max(self.longest_idle, self.now - self._idle_since)
            call(*arguments)
            if self.running == self.slots or not any(s.ready and not s.frozen for s in self.shards):
                self._idle_since = None
            elif self._idle_since is None:
                self._idle_since = self.now
        self.now = until

    def add(self, at, count):
        self.shards[at].ready += count
        self._dispatch(at)

    def thaw(self, at):
        shard = self.shards[at]
        shard.frozen = False
        while shard.thawed:
            self.after(0, *shard.thawed.pop(0))
        self._dispatch(at)

    # The shards

    def _on_shard(self, at, call, *arguments):
        if self.shards[at].frozen:
            self.shards[at].thawed.append((call, at, *arguments))
        else:
            call(at, *arguments)

    def _keep_alive(self):
        for at, shard in enumerate(self.shards):
            if not shard.frozen:
                self.after(shard.delay, self._heard, at)
        self.after(0.8, self._keep_alive)

    def _credit(self, at, credit, seen):
        self.shards[at].credit, self.shards[at].seen = credit, seen
        self._dispatch(at)

    def _dispatch(self, at):
        shard = self.shards[at]
        if shard.frozen:
            return
        count = min(shard.ready, shard.credit - (shard.granted - shard.seen))
        if count > 0:
            shard.ready -= count
            shard.granted += count
            shard.granting += count
            self.after(shard.commit, self._on_shard, at, self._committed, count)
        if shard.told != bool(shard.ready) and (shard.ready or not shard.granting):
            shard.told = bool(shard.ready)
            self.after(shard.delay, self._backlog, at, shard.told)

    def _committed(self, at, count):
        self.shards[at].granting -= count
        self.after(self.shards[at].delay, self._assigned, at, count)
        self._dispatch(at)

    # The worker

    def _heard(self, at):
        self.shares[at].silent = False
        self.balance()

    def _backlog(self, at, ready):
        self.sharing.reported(self.shares[at], self.now, backlog=ready)
        self._heard(at)

    def _assigned(self, at, count):
        shard = self.shards[at]
        shard.received += count
        self.sharing.assigned(self.shares[at], count, self.now)
        started = min(count, self.slots - self.running)
        self.running += started
        for _ in range(started):
            self._idle_since = None
            shard.starts.append(self.now)
            self.after(self.run_s(), self._ended)
        if count > started:
            self.released += count - started
            self.after(shard.delay + shard.commit, self._on_shard, at, self.add, count - started)
        self._heard(at)

    def _ended(self):
        self.running -= 1
        self.balance()

    def balance(self):
        self.sharing.balance(self.slots - self.running, self.now)
        assert all(share.credit >= 0 for share in self.shares)
        assert sum(share.credit for share in self.shares) + self.running <= self.slots
        for at, (shard, share) in enumerate(zip(self.shards, self.shares, strict=True)):
            if shard.sent != (share.credit, shard.received):
                shard.sent = share.credit, shard.received
                self.after(shard.delay, self._on_shard, at, self._credit, *shard.sent)
        if self._timer != self.sharing.next_time < float("inf"):
            self._timer = self.sharing.next_time
            self.after(self._timer - self.now + 1e-9, self.balance)


def quick(count):
    return [Shard(0.001, 0.005) for _ in range(count)]


@pytest.mark.parametrize("slots", [1, 3, 8, 100])
def test_no_slot_idles_and_every_run_starts_in_random_histories(slots):
    for seed in range(40):
        rng = random.Random(seed)
        count = rng.choice([2, 4, 8])
        shards = [Shard(rng.uniform(0, 0.02), rng.uniform(0, 0.05)) for _ in range(count)]
        world = World(seed, slots, shards, lambda rng=rng: rng.choice([0.001, 0.05, 0.7]))
        added = [0] * count
        for _ in range(30):
            at, runs = rng.randrange(count), rng.choice([1, 1, 2, min(40, 3 * slots)])
            added[at] += runs
            world.add(at, runs)
            if rng.random() < 0.15 and not any(shard.frozen for shard in shards):
                shards[at].frozen = True
                world.after(rng.uniform(0.3, 5), world.thaw, at)
            world.run(rng.choice([0, 0.01, 0.3, 1]))
        world.run(10 + sum(added) / slots)
        assert [len(shard.starts) for shard in shards] == added, f"seed {seed}"
        assert world.longest_idle <= 1, f"seed {seed}"


def test_eight_shards_take_turns_at_one_slot():
    world = World(0, 1, quick(8), lambda: 0.1)
    for at in range(8):
        world.add(at, 1_000)
    world.run(20)
    counts = [len(shard.starts) for shard in world.shards]
    assert min(counts) >= 20
    assert max(counts) - min(counts) <= 1
    assert world.released == 0


def test_a_long_run_does_not_hold_up_the_other_runs_of_its_shard():
    durations = itertools.chain([1_000], itertools.repeat(0.1))
    world = World(0, 2, quick(3), lambda: next(durations))
    for at in range(3):
        world.add(at, 1_000)
    world.run(10)
    assert min(len(shard.starts) for shard in world.shards) >= 25


@pytest.mark.parametrize("has_backlog", [False, True])
def test_a_frozen_shard_loses_its_credit_and_gets_turns_again_afterwards(has_backlog):
    world = World(0, 1, quick(2), lambda: 0.01)
    world.add(0, 10_000 * has_backlog)
    world.run(1)
    world.shards[0].frozen = True
    for _ in range(10):
        before = len(world.shards[1].starts)
        world.add(1, 1)
        world.run(PATIENCE + 2 * GRACE)
        assert len(world.shards[1].starts) == before + 1
    before = len(world.shards[0].starts)
    world.add(1, 10_000)
    world.thaw(0)
    world.add(0, 10)
    world.run(2)
    assert len(world.shards[0].starts) >= before + 10


def test_a_shard_that_commits_slowly_is_not_starved_by_long_runs_of_another():
    world = World(0, 1, [Shard(0.001, 1.5), *quick(1)], lambda: 60)
    world.add(0, 100)
    world.add(1, 100)
    world.run(60 * 12)
    assert len(world.shards[0].starts) >= 4


def test_runs_that_are_due_together_on_all_shards_are_not_released():
    world = World(0, 40, quick(4), lambda: 0.5)
    for at, count in enumerate([100, 10, 10, 10]):
        world.add(at, count)
    world.run(5)
    assert world.released == 0


def test_idle_credit_is_spread_again_and_workers_leave_single_slots_at_different_shards():
    world = World(0, 8, quick(4), lambda: 0.01)
    world.add(2, 100)
    world.run(1 + UNEVEN_MAX)
    assert all(share.credit >= 1 for share in world.shares)
    assert sum(share.credit for share in world.shares) == 8
    worlds = [World(seed, 1, quick(4), None) for seed in range(4)]
    assert [sum(each.shares[at].credit for each in worlds) for at in range(4)] == [1, 1, 1, 1]


def test_spare_credit_waits_for_a_portion_and_then_goes_to_one_shard():
    sharing = Sharing(0)
    shares = [sharing.join(at) for at in range(4)]
    for share in shares:
        sharing.reported(share, 0, backlog=True)
    sharing.balance(99, 1, portion=100)
    assert [share.credit for share in shares] == [0, 0, 0, 0]
    sharing.balance(100, 1, portion=100)
    assert sorted(share.credit for share in shares) == [0, 0, 0, 100]
