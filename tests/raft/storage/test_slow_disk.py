"""A leader with a slow disk hands over only when that helps. Real engines on virtual time."""

import contextlib
import itertools
from types import SimpleNamespace

import pytest

from tests.raft_sim.cluster import simulated
from tocsin_node.raft.errors import RaftError


def set_sync_times(node, *seconds):
    times = itertools.cycle(seconds)
    node.engine._parts.syncer._rng = SimpleNamespace(expovariate=lambda rate: next(times))


def write(cluster, count):
    """Writes through the leader, one command at a time; returns the last write's duration."""
    done = []

    async def propose(engine):
        with contextlib.suppress(RaftError):
            await engine.propose(b"%d" % cluster.stamp(), timeout=20)
        done.append(True)

    for _ in range(count):
        cluster.until(cluster.leader)
        leader, start = cluster.leader(), cluster.world.now
        done.clear()
        leader.spawn(propose(leader.engine))
        cluster.until(lambda: done)
    return cluster.world.now - start


@contextlib.contextmanager
def disks(leader_s, followers_s):
    with simulated(len(followers_s) + 1, seed=1) as cluster:
        cluster.start()
        cluster.until(cluster.converged)
        leader = cluster.leader()
        followers = [node for node in cluster.nodes.values() if node is not leader]
        set_sync_times(leader, *leader_s)
        for node, seconds in zip(followers, followers_s, strict=True):
            set_sync_times(node, seconds)
        yield cluster, leader, followers
        assert cluster.checker.violations == []


@pytest.mark.parametrize("followers_s", [(0.01, 0.01), (2, 0.01, 0.01, 0.01)])
def test_a_slow_leader_hands_over_once_to_a_fast_node(followers_s, caplog):
    with disks([2], followers_s) as (cluster, old, followers):
        term = old.engine.term
        assert write(cluster, 2) >= 2
        assert cluster.leader() is old
        assert write(cluster, 10) < 0.1
        assert followers_s[followers.index(cluster.leader())] == 0.01
        assert cluster.leader().engine.term == term + 1
        assert "its disk takes 2.0 s per sync" in caplog.text


@pytest.mark.parametrize(
    ("leader_s", "followers_s", "warnings"),
    [
        pytest.param([2], (2, 2), 1, id="all slow"),
        pytest.param([2], (1, 1), 1, id="followers only a little faster"),
        pytest.param([2], (2, 0.01), 1, id="no fast majority"),
        pytest.param([3, 3, 0.05], (0.01, 0.01), 0, id="occasional stalls"),
        pytest.param([0.4], (0.01, 0.01), 0, id="below the threshold"),
    ],
)
def test_the_leader_stays(leader_s, followers_s, warnings, caplog):
    with disks(leader_s, followers_s) as (cluster, leader, _):
        term = leader.engine.term
        write(cluster, 15)
        assert (cluster.leader(), leader.engine.term) == (leader, term)
        assert caplog.text.count("no majority of faster nodes") == warnings


def test_a_leader_whose_sync_never_returns_steps_down():
    with disks([10_000], (0.01, 0.01)) as (cluster, old, followers):
        term = old.engine.term
        assert write(cluster, 1) == pytest.approx(10, abs=0.2)  # Simulated clocks drift by 1 %.
        assert write(cluster, 3) < 0.1
        assert cluster.leader() in followers
        assert cluster.leader().engine.term == term + 1
