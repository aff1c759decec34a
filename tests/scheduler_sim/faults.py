"""What goes wrong. To add a fault, list it in `FAULTS`. Each must end by itself, with `sim.later`.

The faults that handlers cause are in workers.py.
"""

import functools

from tocsin.worker._link._dial_policy import SILENCE_MAX


def on_workers(fault):
    """Makes a fault of one worker strike a random one now, or the next one that is granted runs.

    The moment after a grant is the protocol's most delicate, and too short to be hit by chance.
    """

    @functools.wraps(fault)
    def inject(sim):
        def strike(worker):
            sim.note(f"{fault.__name__} strikes {worker.id}")
            fault(sim, worker)

        def on_grant(worker_id, count):
            worker = next((each for each in sim.workers if each.id == worker_id), None)
            if worker is None or count < least or not sim.faulty:
                return False
            strike(worker)
            return True

        if least := sim.rng.choice((0, 0, 1, 2, 2)):
            sim.history.on_grant.append(on_grant)
        elif sim.workers:
            strike(sim.rng.choice(sim.workers))

    return inject


def _pipes(sim, worker):
    """One or both directions of a worker's connections."""
    sides = sim.rng.choice((("up",), ("down",), ("down",), ("up", "down")))
    return [getattr(each, side) for each in worker.endpoint.connections() for side in sides]


def _lose_frames(sim, worker):
    for pipe in _pipes(sim, worker):
        pipe.frames_left = min(pipe.frames_left, sim.rng.choice((0, 0, 1, 2)))


@on_workers
def hold_frames(sim, worker):
    for pipe in _pipes(sim, worker):
        pipe.hold(sim.duration())


@on_workers
def delay_frames(sim, worker):
    for pipe in _pipes(sim, worker):
        pipe.delay = sim.duration() / 2
        sim.later(sim.duration(), setattr, pipe, "delay", 0.0)


@on_workers
def lose_frames(sim, worker):
    """Only the next few frames arrive, and neither end is told."""
    _lose_frames(sim, worker)


@on_workers
def lose_frames_then_reset(sim, worker):
    _lose_frames(sim, worker)
    for connection in worker.endpoint.connections():
        sim.later(sim.duration(), connection.reset)


@on_workers
def lose_frames_then_die(sim, worker):
    _lose_frames(sim, worker)
    sim.later(sim.rng.uniform(0, 4), lambda: worker.kill(silent=True))


@on_workers
def go_deaf_then_die(sim, worker):
    """The worker misses its assignments, goes on sending heartbeats, and never reconnects."""
    for connection in worker.endpoint.connections():
        connection.down.frames_left = 0
    worker.endpoint.cut_off = True
    sim.later(sim.rng.uniform(SILENCE_MAX - 1, SILENCE_MAX + 1), lambda: worker.kill(silent=True))


@on_workers
def cut_off_worker(sim, worker):
    _lose_frames(sim, worker)
    worker.endpoint.cut_off = True
    sim.later(2 * sim.duration(), setattr, worker.endpoint, "cut_off", False)


@on_workers
def disturb_handshakes(sim, worker):
    """A Hello can arrive after the worker has given up on it and opened another session."""

    def disturb(connection):
        pipe = sim.rng.choice((connection.up, connection.down))
        if sim.rng.random() < 0.6:
            pipe.hold(sim.lasting())
        elif sim.rng.random() < 0.5:
            pipe.frames_left = min(pipe.frames_left, sim.rng.randint(0, 3))

    worker.endpoint.on_connect = disturb
    sim.later(sim.duration(), setattr, worker.endpoint, "on_connect", None)
    for connection in worker.endpoint.connections():
        sim.later(sim.rng.uniform(0, 0.05), connection.reset)


@on_workers
def freeze_worker(sim, worker):
    worker.freeze_for(sim.lasting())


@on_workers
def kill_worker(sim, worker):
    worker.kill(silent=sim.rng.random() < 0.5)


@on_workers
def stop_worker(sim, worker):
    """As on a first or second SIGTERM. There may be a drain timeout, and SIGKILL may follow."""
    worker.worker._drain_timeout = sim.rng.choice((None, sim.duration()))
    drain, abort = worker.worker.drain, worker.worker.abort
    worker.handler_loop.call_soon(sim.rng.choice((drain, drain, abort)))
    if sim.rng.random() < 0.6:
        sim.later(sim.duration(), lambda: worker.kill(silent=sim.rng.random() < 0.5))


def lose_responses(sim):
    """The client repeats requests that may have taken effect."""

    def reset():
        for connection in sim.endpoint.connections():
            connection.reset()

    sim.later(sim.rng.uniform(0, 0.03), reset)


def stall_commits(sim):
    """Sometimes for longer than a proposal waits."""
    sim.cluster.log.stall(sim.lasting(11.0 if sim.rng.random() < 0.1 else None))


def hand_over(sim):
    if sim.cluster.leader:
        sim.cluster.change_leader(election=0.01)


def isolate_leader(sim):
    if sim.cluster.leader:
        election, noticed_after = sim.rng.uniform(0.3, 1.5), sim.rng.uniform(0.3, 1.5)
        sim.cluster.change_leader(election=election, noticed_after=noticed_after)


def freeze_leader(sim):
    if leader := sim.cluster.leader:
        seconds = sim.lasting()
        leader.loop.freeze_for(seconds)
        if seconds > 1 and sim.rng.random() < 0.7:
            sim.cluster.change_leader(election=1.0, noticed_after=seconds + 0.05)


def kill_leader(sim):
    if leader := sim.cluster.leader:
        sim.cluster.change_leader(election=sim.rng.uniform(0.2, 1.5))
        sim.cluster.kill(leader, silent=sim.rng.random() < 0.3, restart_after=sim.duration())


FAULTS = (
    *(hold_frames, delay_frames, lose_frames, lose_frames_then_reset, lose_frames_then_die),
    *(go_deaf_then_die, cut_off_worker, disturb_handshakes),
    *(freeze_worker, kill_worker, stop_worker, lose_responses),
    *(stall_commits, hand_over, isolate_leader, freeze_leader, kill_leader),
)
