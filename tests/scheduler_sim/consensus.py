"""Stands in for Raft, with the delays and uncertainty that Raft exposes to the rest of a node.

Concurrent proposals share entries, and several entries can be applied in one turn. When a leader
is lost, only some of its uncommitted entries survive, and it may go on believing that it leads.
To save time, a follower applies the log only when it is elected.
"""

import math
from collections import deque

from tocsin_node.embedded.engine import EmbeddedEngine, Log
from tocsin_node.raft.errors import NotLeader, OutcomeUnknown
from tocsin_node.raft.options import LeaderEvent


class SlowLog(Log):
    """What a majority has agreed on. Each engine learns of it later, on its own loop."""

    def __init__(self, sim, node_ids):
        super().__init__(node_ids)
        self.stalled_until = -math.inf
        self._sim = sim
        self._latency = sim.rng.choice((0.002, 0.01, 0.05))
        self._clear_time = 0.0
        self._uncommitted = deque()

    def delay(self):
        return self._sim.rng.random() * self._latency

    def stall(self, seconds):
        """Nothing is committed or confirmed for a while, as with slow disks."""
        self._clear_time = max(self._clear_time, self._sim.world.now + seconds)
        self.stalled_until = self._clear_time

    def replicate(self, engine, entry):
        if self._is_led_by(engine, engine.term):
            self._uncommitted.append(entry)
            self.round_trip(engine, self._commit, engine)

    def round_trip(self, engine, callback, *args):
        """Calls back, in order, once a majority has answered; never if the engine is deposed."""
        term = engine.term

        def answered():
            if self._is_led_by(engine, term):
                callback(*args)

        self._clear_time = max(self._clear_time, self._sim.world.now + self.delay())
        self._sim.world.at(self._clear_time, answered)

    def depose(self, *, noticed_after):
        """The leader loses its majority. Nobody leads until `elect`."""
        leader, self.leader_id = self.up[self.leader_id], None
        surviving = self._sim.rng.randint(0, len(self._uncommitted))
        self.entries += list(self._uncommitted)[:surviving]
        self._uncommitted.clear()
        for engine in self.up.values():
            after = noticed_after if engine is leader else 0.0
            self._sim.world.after(after, engine.loop.arrive, engine.learn, self.term, None)

    def elect(self, node_id):
        self.term += 1
        self.leader_id = node_id
        self.up[node_id].loop.arrive(self.up[node_id].learn, self.term, node_id)

    def announce(self, engine):
        """Tells a follower who leads."""
        engine.loop.arrive(engine.learn, self.term, self.leader_id)

    def _is_led_by(self, engine, term):
        return term == self.term and self.up.get(self.leader_id) is engine

    def _commit(self, engine):
        self.entries.append(self._uncommitted.popleft())
        engine.loop.arrive(engine.apply_committed, engine.term, len(self.entries))


class SlowEngine(EmbeddedEngine):
    """One node's view of the log."""

    term = 0
    leader_id = None

    def __init__(self, log, node_id, replica, loop):
        super().__init__(log, node_id, replica)
        self.loop = loop
        self._queued = []  # futures, with their commands
        self._appended = deque()  # such a list for each entry that is not applied yet
        self._rounds = []

    @property
    def is_serving(self):
        return self.leader_id == self.node_id

    @property
    def commit_index(self):
        return self.applied_index

    def learn(self, term, leader_id):
        if term < self.term or (term, leader_id) == (self.term, self.leader_id):
            return
        if self.is_serving:
            self.leader_id = None
            self._abandon()
            self._emit("deposed")
        self.term, self.leader_id = term, leader_id
        if self.is_serving and (term, leader_id) != (self._log.term, self._log.leader_id):
            self.leader_id = None  # deposed again while it was frozen
        if self.is_serving:
            while self.applied_index < len(self._log.entries):
                self._apply_next()
        self._emit("leader_changed")
        if self.is_serving:
            self._emit("elected")

    def apply_committed(self, term, index):
        while self.is_serving and term == self.term and self.applied_index < index:
            results = self._apply_next()
            for future, commands in self._appended.popleft():
                own, results = results[: len(commands)], results[len(commands) :]
                _resolve(future, own)

    async def propose_many(self, commands, *, timeout=10.0, reserved=False):
        self._check()
        if not commands:
            return []
        if not self._queued:
            self.loop.call_later(self._log.delay() / 2, self._append)
        future = self.loop.create_future()
        self._queued.append((future, commands))
        return await self._within(timeout, future, lambda: OutcomeUnknown("timed out"))

    async def confirm_leadership(self, *, timeout=5.0):
        self._check()
        future = self.loop.create_future()
        self._rounds.append(future)
        self._log.round_trip(self, self.loop.arrive, _resolve, future, None)
        try:
            await self._within(timeout, future, self._not_leader)
        finally:
            self._rounds.remove(future)

    async def read_barrier(self, *, timeout=5.0):
        index = self.applied_index
        await self.confirm_leadership(timeout=timeout)
        return index

    async def _within(self, seconds, future, error):
        timer = self.loop.call_later(seconds, lambda: _reject(future, error()))
        try:
            return await future
        finally:
            timer.cancel()

    def _append(self):
        proposals, self._queued = self._queued, []
        if proposals:
            self._appended.append(proposals)
            commands = tuple(command for _, some in proposals for command in some)
            self._log.replicate(self, (self.replica.clock.now_ms(), commands))

    def _apply_next(self):
        index = self.applied_index
        return self.replica.apply(index + 1, *self._log.entries[index])

    def _abandon(self):
        for future in [*(future for future, _ in self._queued), *self._rounds]:
            _reject(future, self._not_leader())
        self._queued = []
        while self._appended:
            for future, _ in self._appended.popleft():
                _reject(future, OutcomeUnknown("leadership was lost"))

    def _emit(self, kind):
        for callback in self._subscribers:
            callback(LeaderEvent(kind, self.term, self.leader_id))

    def _not_leader(self):
        return NotLeader(None if self.is_serving else self.leader_id, self.term)

    def _check(self):
        if not self.is_serving:
            raise self._not_leader()


def _resolve(future, result):
    if not future.done():
        future.set_result(result)


def _reject(future, error):
    if not future.done():
        future.set_exception(error)
