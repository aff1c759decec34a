"""How many workers stand by on this node, compared with the voter that has most."""

from tocsin_node.raft.engine import Engine

REDIALS_PER_S = 60  # by the whole fleet, on a node that has lost its standbys
HEARTBEAT_S_MAX = 30.0  # A worker learns that the node is back at its next heartbeat.
SLACK_S = 15.0
ENOUGH = 0.99  # The nodes count at different moments, while workers come and go.


def most_standbys(engine: Engine) -> int:
    reports = [p.fitness for p in engine.peer_status() if p.id in engine.members.voters]
    return max(each.standbys for each in (engine.fitness(), *reports) if each is not None)


def coverage(engine: Engine) -> float:
    most = most_standbys(engine)
    return engine.fitness().standbys / most if most else 1.0


def redial_window_s(engine: Engine) -> float:
    """The time in which the workers redial a node that has restarted."""
    most = most_standbys(engine)
    return max(HEARTBEAT_S_MAX, most / REDIALS_PER_S) if most else 0.0


def awaits_standbys(engine: Engine) -> bool:
    """Whether a rollout should wait for this node. Workers that cannot reach it never come."""
    is_short = coverage(engine) < ENOUGH
    return is_short and engine.uptime_s() < redial_window_s(engine) + SLACK_S
