"""An idle group wakes up only for its deadlines, and still meets them."""

from collections import Counter

from tests.raft_sim.cluster import OPTIONS, simulated
from tocsin_node.raft.engine import SLEEP_MAX_S, Engine

IDLE_S = 20


def test_idle_nodes_sleep_until_their_deadlines_and_keep_their_leader(monkeypatch):
    wake_ups, on_timer = Counter(), Engine._on_timer

    def counted(engine):
        wake_ups[engine.node_id] += 1
        on_timer(engine)

    monkeypatch.setattr(Engine, "_on_timer", counted)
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
    assert max(wake_ups.values()) <= 1.1 * IDLE_S / SLEEP_MAX_S
