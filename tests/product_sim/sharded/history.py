"""Presents the logs of all shards to the oracle as the log of one group.

Entries are numbered in the order in which they are first applied. The oracle sees the records that
a namespace's owner stores, with those numbers in place of the shard's indexes. It sees neither the
copy nor the purge of a move, so it judges a moved namespace as if it had stayed.
"""

import math
import random
from collections import defaultdict
from types import SimpleNamespace
from unittest import mock

from msgspec.structs import replace

from tests.product_sim import history, site
from tests.product_sim.replicas import _Table
from tocsin_node.core import snapshot
from tocsin_node.core.sharding import Phase
from tocsin_node.core.store import state as store
from tocsin_node.replica import apply_payloads


class History(history.History):
    def shard_applied(self, group, changes):
        self._sim.replicas.next_entry = group, changes.state.log_index
        self.applied(SimpleNamespace(index=self.index + 1))


def _teams_of(shard, state):
    """Until a new shard is founded, it serves nobody, but its empty state looks like home's."""
    is_founded = state.sharding.shard_id == shard
    return {team for team in site.TEAMS if is_founded and state.sharding.owns(team)}


class Replicas:
    """A witness for each shard, and a replica that is restored from its own snapshots."""

    def __init__(self, sim):
        self.next_entry = None  # a group, and an index of its log
        self.witness = SimpleNamespace(time_ms=0, schema=1, pauses={}, gates={})  # of all shards
        self.halts = defaultdict(list)  # by team: when a move stopped it, and when that ended
        self.owners = dict.fromkeys(site.TEAMS, 0)
        self._sim = sim
        self._rng = random.Random(sim.seed)
        self._stored = []
        self._states = {}  # by shard
        self._restored = {}
        self._records = {}  # by name, as the oracle last saw them but with the shard's indexes
        self._numbers = {}  # of entries, by team and the shard's index

    def apply(self, number):
        group, index = self.next_entry
        state, entry = self._state(group.shard), group.log.entries[index - 1]
        owned = _teams_of(group.shard, state)
        shifted = index + state.sharding.index_offset
        self._stored.clear()
        for each in state, self._restored[group.shard]:
            apply_payloads(each, index, *entry)
        self.witness.time_ms = state.time_ms
        self.witness.schema = max(self.witness.schema, state.schema)  # A new shard starts at 1.
        stored = [(name, record) for name, record in self._stored if site.team_of(name) in owned]
        now_owned = _teams_of(group.shard, state)
        for team in site.TEAMS:
            if team not in owned and team in now_owned:
                self._sim.note(f"entry {number}: shard {group.shard} serves {team}")
                stored += self._differences(team, state)
            if team in owned or team in now_owned:
                self._numbers[team, shifted] = number
                self._follow(team, group.shard, state)
        self._records.update(stored)
        own = [each for each in self._stored if each[0].startswith(site.ALL_NAMESPACES)]
        return [(name, self._renumbered(name, record)) for name, record in stored] + own

    def state_of(self, team):
        return self._state(self.owners.get(team, 0))

    def tick(self):
        if self._rng.random() < 0.2 and self._states:
            shard = self._rng.choice(list(self._states))
            self._restored[shard] = snapshot.restore(self._compared(shard, self._restored[shard]))

    def compare_all(self):
        for group in self._sim.cluster.live:
            witness = self._state(group.shard)
            self._compared(group.shard, self._restored[group.shard])
            for node in group.nodes.values():
                if node.group.replica.state.index == witness.index:
                    self._compared(group.shard, node.group.replica.state)
            for name in (*witness.jobs, *witness.runs):
                if self.owners.get(site.team_of(name), 0) != group.shard:
                    self._sim.fail(f"Moves: {name} was left behind in shard {group.shard}")

    def _state(self, shard):
        if shard not in self._states:
            with mock.patch.object(store, "keep_hashes", _Table):
                state = self._states[shard] = store.State()
            state.jobs.stored = state.runs.stored = self._stored
            self._restored[shard] = store.State()
        return self._states[shard]

    def _follow(self, team, shard, state):
        """Takes a team's pauses, queues and halts from the shard that owns it."""
        record, halts = state.sharding.ownership.get(team), self.halts[team]
        is_halted = record is not None and record.phase in (Phase.QUIET, Phase.SEALED)
        was_halted = bool(halts) and halts[-1][1] == math.inf
        if is_halted and not was_halted:
            halts.append([state.time_ms, math.inf])
        elif was_halted and not is_halted:
            halts[-1][1] = state.time_ms
        self.owners[team] = shard
        pauses = {n: each for n, each in self.witness.pauses.items() if site.team_of(n) != team}
        for name, pause in state.pauses.items():
            if site.team_of(name) == team:
                pauses[name] = replace(pause, hold_index=self._number(name, pause.hold_index))
        self.witness.pauses = pauses
        for scope, gate in state.gates.items():
            if gate.name in site.queues_of(team):
                self.witness.gates[scope] = gate
        for scope in [s for s in self.witness.gates if s[1] in site.queues_of(team)]:
            if scope not in state.gates:
                del self.witness.gates[scope]

    def _differences(self, team, state):
        """What has changed since a team was sealed. Only this entry may have changed a run."""
        known = {n: each for n, each in self._records.items() if each and site.team_of(n) == team}
        found = {
            n: each for n, each in (state.jobs | state.runs).items() if site.team_of(n) == team
        }
        for name, record in (dict.fromkeys(known) | found).items():
            before = known.get(name)
            if name.count("/") == 1:
                if record is None and not before.deleted:
                    self._sim.fail(f"Moves: {name} was lost")
                yield name, record
            elif (
                record is None
                or record.revision == state.index
                or self._became_extra(before, record)
            ):
                yield name, record
            elif before is None or _content(before) != _content(record):
                self._sim.fail(f"Moves: {name} was {before}, and arrived as {record}")

    def _became_extra(self, before, run):
        """Whether this entry moved a run out of its job's history, which keeps its revision."""
        if before is None or not run.stage.extra or (run.name, run) not in self._stored:
            return False
        stage = replace(before.stage, extra=run.stage.extra)
        return _content(replace(before, stage=stage)) == _content(run)

    def _renumbered(self, name, record):
        if record is None or name.count("/") == 1:
            return record
        origin = replace(record.origin, create_index=self._number(name, record.create_index))
        stage = replace(record.stage, end_index=self._number(name, record.end_index))
        return replace(record, origin=origin, stage=stage)

    def _number(self, name, index):
        return index and self._numbers[site.team_of(name), index]

    def _compared(self, shard, state):
        data = snapshot.snapshot(state)
        if data != snapshot.snapshot(self._states[shard]):
            self._sim.fail(f"Replicas: a replica of shard {shard} differs by entry {state.index}")
        return data


def _content(run):
    """The target may give a backfill another id, and may drop outputs."""
    return replace(run.origin, rerun=0), run.stage, run.version, run.result
