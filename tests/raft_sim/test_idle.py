"""An idle group wakes up only for its deadlines, and still meets them."""

from collections import Counter

import pytest

from tests.raft_sim.cluster import OPTIONS, simulated
from tocsin_node.raft.engine import Engine

IDLE_S = 20


@pytest.mark.parametrize("method", ["_on_timer", "_pass"])
def test_idle_nodes_sleep_until_their_deadlines_and_keep_their_leader(monkeypatch, method):
    wake_ups, original = Counter(), getattr(Engine, method)

    def counted(engine):
        wake_ups[engine.node_id] += 1
        original(engine)

    monkeypatch.setattr(Engine, method, counted)
    with simulated(3, seed=1) as cluster:
        cluster.start()
        cluster.until(cluster.converged)
        leader = cluster.leader().engine
        term = leader.term
        wake_ups.clear()
        cluster.world.run_for(IDLE_S)
        assert (leader.is_serving, leader.term) == (True, term)
    heartbeats = IDLE_S * 1000 / OPTIONS.heartbeat_interval_ms
    assert 0.9 * heartbeats <= wake_ups.pop(leader.node_id) <= 1.1 * heartbeats
    assert len(wake_ups) == 2
    assert max(wake_ups.values()) <= 1.1 * IDLE_S * 1000 / OPTIONS.election_timeout_ms[0]


def test_a_follower_never_sleeps_past_the_timeout_that_a_heartbeat_has_drawn():
    with simulated(3, seed=1) as cluster:
        cluster.start()
        cluster.until(cluster.converged)
        followers = [node.engine for node in cluster.nodes.values() if not node.engine.is_serving]
        for _ in range(200):
            cluster.world.run_for(0.03)
            for engine in followers:
                assert (
                    engine._timer_time <= engine._parts.core._SyncObj__raftElectionDeadline + 0.025
                )
