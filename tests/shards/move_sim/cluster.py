"""Three shards on virtual time. Only Raft and the network are replaced."""

import asyncio

from tocsin_node.core import command as c
from tocsin_node.core import machine, snapshot
from tocsin_node.core.model import Limits
from tocsin_node.core.sharding import ShardState
from tocsin_node.core.store.state import State
from tocsin_node.raft.errors import OutcomeUnknown
from tocsin_node.shards.moving.announcer import Announcer
from tocsin_node.shards.moving.driver import Driver
from tocsin_node.shards.moving.site import NoAnswer

SHARDS = (0, 1, 2)
FOUNDING_SCHEMA = c.SCHEMA
CALL_TIMEOUT_S = 2.0
T0 = 1_800_000_000_000


class Leader:
    """One term's leader with its own replica and the real loops. Implements `Site`."""

    def __init__(self, group, state):
        self.group, self.state = group, state
        self._listeners = []
        self.loops = [Announcer(self), Driver(self)]

    def now_ms(self):
        return self.group.now_ms()

    def elapsed_ms(self):
        return int(self.group.sim.loop.now * 1_000)

    def subscribe(self, listener):
        self._listeners.append(listener)

    def apply(self, entry):
        results = machine.apply_entry(self.state, *entry)
        for listener in self._listeners:
            listener()
        return results

    async def execute(self, shard, command):
        self.group.sim.at_step(command, self.group.id, shard)
        if shard != self.group.id:
            return await self.group.sim.network.call(self.group.id, shard, command)
        if self is not self.group.leader:
            raise OutcomeUnknown("deposed")
        return await self.group.propose(command)

    async def obstacle(self, namespaces, target):
        return ""

    async def lack_of_room(self, namespaces, target, copied):
        return ""

    async def end_leases(self, reports):
        for report in reports:
            await self.execute(self.group.id, report)

    async def stop(self):
        for loop in self.loops:
            await loop.stop()


class Group:
    """One shard's log. Proposals that arrive close together share an entry."""

    def __init__(self, sim, shard_id):
        self.sim, self.id = sim, shard_id
        self.skew_ms = sim.rng.choice((0, 0, sim.rng.randint(-3_000, 3_000)))
        self.index = sim.rng.choice((0, 1_000, 1_000_000))
        self.term = 0
        self.state = State()  # the newest, also while there is no leader
        self.leader = None
        self.followers = []  # deposed leaders that still apply entries
        self._snapshot, self._entries = snapshot.snapshot(self.state), []
        self._pending = []
        self._founding = [c.UseSchema(FOUNDING_SCHEMA)]
        if shard_id:
            self._founding.append(c.FoundShard(shard_id, 10 * shard_id))
        for added in () if shard_id else SHARDS[1:]:
            self._founding.append(c.AddShard(added, 10 * added))
            self._founding.append(c.SetShardState(added, ShardState.ACTIVE))

    def now_ms(self):
        return T0 + int(self.sim.loop.now * 1_000) + self.skew_ms

    def propose(self, command):
        """A future of the result. It raises OutcomeUnknown if the leader is lost first."""
        future = self.sim.loop.create_future()
        if not self._pending:
            self.sim.later(self.sim.rng.uniform(0.001, 0.03), self._commit)
        self._pending.append((command, future))
        return future

    def _commit(self):
        batch, self._pending = self._pending, []
        if batch:
            results = self._append([command for command, _ in batch])
            for (_, future), result in zip(batch, results, strict=True):
                if not future.done():
                    future.set_result(result)

    def _append(self, commands):
        self.index += 1
        entry = self.index, self.now_ms(), commands
        self._entries.append(entry)
        results = self.leader.apply(entry)
        for follower in self.followers:
            follower.apply(entry)
        self.sim.checks.after_entry(self, commands, results)
        if self.sim.rng.random() < 0.02:
            self._snapshot, self._entries = snapshot.snapshot(self.state), []
        return results

    def elect(self, inherited=()):
        """A replica that has restarted from its snapshot and log becomes the leader."""
        state = snapshot.restore(self._snapshot)
        for entry in self._entries:
            machine.apply_entry(state, *entry)
        same = snapshot.snapshot(state) == snapshot.snapshot(self.state)
        assert same, f"a restarted replica of shard {self.id} has a different state"
        self.state, self.leader, self.term = state, Leader(self, state), self.term + 1
        for commands in inherited, self._founding:
            if commands:
                self._append(commands)
        self._founding = []
        self._append([c.BeginTerm(self.term, "n1", Limits(runs_per_job=4), "majority")])
        for loop in self.leader.loops:
            loop.start(self.term)

    def depose(self, *, down_s, lingers_s=0.0, follows=False):
        """Elects another leader after a time. Uncommitted proposals may survive.

        Args:
            lingers_s: for how long the old leader's loops continue.
            follows: the old leader applies new entries meanwhile.
        """
        old, self.leader = self.leader, None
        if old is None:
            return
        if self.sim.rng.random() < 0.5:
            self._snapshot, self._entries = snapshot.snapshot(self.state), []
        batch, self._pending = self._pending, []
        for _, future in batch:
            if not future.done():
                future.set_exception(OutcomeUnknown("the leader was lost"))
                future.exception()
        if follows:
            self.followers.append(old)
            self.sim.later(lingers_s, self.followers.remove, old)
        self.sim.later(self.sim.lasting(lingers_s), lambda: self.sim.spawn(old.stop()))
        surviving = [command for command, _ in batch[: self.sim.rng.randint(0, len(batch))]]
        self.sim.later(self.sim.lasting(down_s), self.elect, surviving)


class Network:
    """Carries encoded commands to the current leader of a shard."""

    def __init__(self, sim):
        self.sim = sim
        self.cut_until = {}  # by sender and receiver
        self.next_delays = None  # set by a fault: when the copies of the next call arrive
        self.loses_next_answer = False

    def send(self, sender, shard, command, answer=None):
        delays, self.next_delays = self.next_delays or [self.sim.rng.uniform(0, 0.02)], None
        if self.loses_next_answer:
            self.loses_next_answer, answer = False, None
        if self._is_open(sender, shard):
            for delay in delays:
                self.sim.later(delay, self._deliver, sender, shard, c.encode(command), answer)

    async def call(self, sender, shard, command):
        answer = self.sim.loop.create_future()
        self.send(sender, shard, command, answer)
        try:
            return await asyncio.wait_for(answer, CALL_TIMEOUT_S)
        except TimeoutError:
            raise NoAnswer(f"shard {shard} is unavailable") from None

    def _is_open(self, sender, receiver):
        return self.cut_until.get((sender, receiver), 0) <= self.sim.loop.now

    def _deliver(self, sender, shard, data, answer):
        def reply(proposal):
            is_awaited = answer is not None and not answer.done()
            if is_awaited and not proposal.exception() and self._is_open(shard, sender):
                answer.set_result(proposal.result())

        if (group := self.sim.groups[shard]).leader is not None:
            group.propose(c.decode(data)).add_done_callback(reply)
