"""Stores the cluster's byte limits: the leader's settings, or the defaults in a new cluster.

A cluster created before these limits existed gets no defaults, so that an upgrade drops nothing.
The alarm for every replicated limit that is full is registered here too.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator

from msgspec.structs import asdict

from tocsin_node.core.command import SetByteLimits
from tocsin_node.core.model import ByteLimits
from tocsin_node.core.rules import capacity, dependants, notifications
from tocsin_node.core.rules.eviction import has_excess_output
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica

DEFAULTS = ByteLimits(outputs=128 << 20, payloads=1 << 30, checkpoints=128 << 20)
# A cluster whose incarnation id ends in this suffix gets the default limits. This is not a field of
# its own, because members on older releases must be able to read a cluster's first log entry.
_GETS_DEFAULTS = "000000b5"

log = logging.getLogger(__name__)


def first_incarnation() -> str:
    """A random name for a new cluster, which marks it as getting the default limits."""
    return secrets.token_hex(12) + _GETS_DEFAULTS


def wanted_limits(replica: Replica) -> ByteLimits:
    """Each limit as configured on this node, otherwise as stored, otherwise its default."""
    config, stored = replica.config.limits, replica.state.byte_limits
    default = DEFAULTS if replica.state.incarnation.endswith(_GETS_DEFAULTS) else ByteLimits()
    return ByteLimits(
        config.total_outputs_bytes or stored.outputs or default.outputs,
        config.total_payloads_bytes or stored.payloads or default.payloads,
        config.total_checkpoints_bytes or stored.checkpoints or default.checkpoints,
    )


def limit_warnings(replica: Replica) -> list[str]:
    """Returns a warning that names the byte limits which are unset, as after an upgrade."""
    wanted = asdict(wanted_limits(replica))
    unset = ", ".join(f"limits.total_{kind}" for kind, most in wanted.items() if not most)
    if not unset or replica.state.schema < SetByteLimits.schema:
        return []
    return [f"stored data can fill the nodes' memory: set {unset} in the cluster file"]


class ByteLimitKeeper(LeaderLoop):
    """Stores the limits once all members support them, and evicts run outputs that exceed them."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("byte limits")
        self._replica = replica
        self._schema = replica.state.schema
        replica.subscribe(self._on_changes)
        replica.alarms.add("limits", lambda: limit_alarms(replica.state), leader_only=True)

    def _on_changes(self, changes: Changes) -> None:
        if changes.state.schema != self._schema or has_excess_output(changes.state):
            self._schema = changes.state.schema
            self._wake.set()

    async def _pass(self) -> None:
        replica = self._replica
        wanted = wanted_limits(replica)
        if replica.state.schema < SetByteLimits.schema:
            await self._wake.wait(None)
        elif wanted != replica.state.byte_limits or has_excess_output(replica.state):
            # Applying this command also evicts outputs, so it is repeated until they fit.
            await replica.execute(SetByteLimits(wanted), reserved=True)
        else:
            for warning in limit_warnings(replica):
                log.warning("%s", warning)
            await self._wake.wait(None)


def limit_alarms(state: State) -> Iterator[str]:
    """The alarms of all replicated limits that namespaces share."""
    yield from capacity.alarms(state)
    for followers, limit, label in (
        (state.dependants, dependants.DEPENDANTS_MAX, "dependent jobs"),
        (state.subscriptions, notifications.SUBSCRIPTIONS_MAX, "subscriptions"),
    ):
        yield from capacity.follower_alarms(followers, limit, label)
