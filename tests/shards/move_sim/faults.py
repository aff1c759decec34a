"""Faults that strike as a step of a move is sent from one shard to another, or to itself."""

from tests.shards.move_sim.cluster import SHARDS
from tocsin_node.core import command as c
from tocsin_node.shards.moving.announcer import announcement


def _soon(sim, action):
    """Before the step is committed, or just after."""
    sim.later(sim.lasting(sim.rng.choice((0, 0.005, 0.03, 0.06))), action)


def crash(sim, sender, receiver):
    """All replicas of a shard stop, and restart from a snapshot."""
    group, down_s = sim.groups[sim.rng.choice((sender, receiver))], sim.duration()
    _soon(sim, lambda: group.depose(down_s=down_s))


def depose(sim, sender, receiver):
    """The old leader continues for a while, with a frozen state or as a follower."""
    group, follows = sim.groups[sim.rng.choice((sender, sender, receiver))], sim.rng.random() < 0.3
    down_s, lingers_s = sim.rng.uniform(0, 0.3), sim.duration()
    _soon(sim, lambda: group.depose(down_s=down_s, lingers_s=lingers_s, follows=follows))


def partition(sim, sender, receiver):
    """In one direction, or in both."""
    other = receiver if receiver != sender else sim.rng.choice([n for n in SHARDS if n != sender])
    until = sim.loop.now + sim.lasting(sim.duration())
    for link in sim.rng.sample([(sender, other), (other, sender)], sim.rng.randint(1, 2)):
        sim.network.cut_until[link] = until


def late(sim, sender, receiver):
    sim.network.next_delays = [sim.lasting(2 + sim.duration())]


def repeat(sim, sender, receiver):
    sim.network.next_delays = [0.001, sim.rng.uniform(0, 0.2), sim.lasting(sim.duration())]


def lose_answer(sim, sender, receiver):
    sim.network.loses_next_answer = True


def abort(sim, sender, receiver):
    """As AbortMove does it."""
    if (move := sim.groups[0].state.moves.unfinished()) is not None:
        aborting = c.AbortDeparture(move.epoch, "aborted by request", by_request=True)
        sim.network.send(0, move.source, announcement(move))
        _soon(sim, lambda: sim.network.send(0, move.source, aborting))


NETWORK_FAULTS = (late, repeat, lose_answer)
FAULTS = (crash, depose, partition, *NETWORK_FAULTS, abort)
