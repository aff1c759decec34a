"""The state machines of several shards, with the steps between them taken by hand."""

import msgspec

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core.copies import Row
from tocsin_node.core.model import ScopeKind
from tocsin_node.core.rules.sharding.copies import TABLES
from tocsin_node.core.sharding import Ownership, ShardState
from tocsin_node.shards.copies.editions import capture


def new_machine():
    machine = Machine()
    machine.done(c.UseSchema(c.SCHEMA))
    return machine


class Machines(list):
    """Indexed by shard id."""

    def __init__(self, count=3, home=None):
        super().__init__([home or new_machine()])
        for shard in range(1, count):
            self.append(new_machine())
            self[0].done(c.AddShard(shard, 10 * shard))
            self[shard].done(c.FoundShard(shard, 10 * shard))
            self[0].done(c.SetShardState(shard, ShardState.ACTIVE))
        self.copy()

    def copy(self):
        """Copies home's shared tables to the other shards."""
        version, wanted = self[0].state.index, capture(self[0].state)
        for machine in self[1:]:
            held = capture(machine.state)
            rows = tuple(
                Row(name, key, msgspec.msgpack.encode(wanted[name][key]))
                if key in wanted[name]
                else Row(name, key, None)
                for name in TABLES
                for key in {**held[name], **wanted[name]}
                if held[name].get(key) != wanted[name].get(key)
            )
            revision = machine.state.sharding.copied.revision
            machine.done(c.CopyRows(revision, version, version, rows, True))

    def place(self, namespace, shard):
        placement = self[0].done(c.PlaceNamespace(namespace, shard))
        self[placement.shard].done(c.AdoptNamespace(namespace, placement.epoch))
        self.copy()
        return placement

    def set_phase(self, shard, namespace, phase, peer=0):
        """Sets what a move would, without its other steps."""
        self[shard].state.sharding.put(Ownership(namespace, self[0].state.index, phase, peer))

    def limit(self, queue, anchor, max_held=1):
        """Limits a queue, whose users must all be in the anchor's shard."""
        home = self[0]
        home.done(c.OpenQueue(queue, home.done(c.CloseQueue(queue)), anchor))
        home.done(c.SetGate(home.request(), ScopeKind.QUEUE, queue, 0, max_held, 0, 1))
        self.copy()
