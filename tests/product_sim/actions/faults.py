"""What goes wrong. The scheduler simulation has the finer faults of networks and workers."""

from tests.scheduler_sim.faults import hand_over, isolate_leader, kill_leader, lose_responses


def lose_worker(sim):
    if sim.workers:
        worker = sim.rng.choice(sim.workers)
        sim.note(f"{worker.host} is away")
        worker.away_for = sim.rng.uniform(0, 9)
        worker.kill(silent=False)


FAULTS = (hand_over, isolate_leader, kill_leader, lose_responses, lose_worker)
