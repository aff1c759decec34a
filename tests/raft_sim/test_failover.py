"""Followers that lose their leader at the same moment do not split the vote."""

from tests.raft_sim.cluster import simulated
from tests.raft_sim.links import Weather


def terms_of_failover(seed):
    # Busy nodes answer this slowly, so their pre-votes can cross.
    with simulated(3, seed, weather=Weather(delay_s=0.015)) as cluster:
        cluster.start()
        cluster.until(cluster.converged)
        term = cluster.leader().engine.term
        cluster.crash(cluster.leader(), power=False)
        cluster.until(cluster.leader)
        return cluster.leader().engine.term - term


def test_a_killed_leader_is_replaced_in_the_next_term():
    seeds = [*range(30), 82, 156]  # In these, a node is due just after it has granted a pre-vote.
    assert [seed for seed in seeds if terms_of_failover(seed) != 1] == []
