"""Replicates the cluster's limits on the total size of outputs, payloads and checkpoints.

The limits come from the leader's configuration, and a new cluster has defaults. A cluster created
before these limits existed gets no defaults, so that an upgrade drops no data. This module also
registers the alarm that is raised when any replicated limit is reached.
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
# A cluster whose incarnation id ends in this suffix gets the default limits. A suffix is used
# instead of a new command field, because members on older releases must be able to read a cluster's
# first log entry.
_GETS_DEFAULTS = "000000b5"

log = logging.getLogger(__name__)


def first_incarnation() -> str:
    """Returns a random incarnation id for a new cluster, marked so that it gets default limits."""
    return secrets.token_hex(12) + _GETS_DEFAULTS


def wanted_limits(replica: Replica) -> ByteLimits:
    """Returns each byte limit from this node's configuration, else the state, else the default."""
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
            # Each `SetByteLimits` also evicts some run outputs that exceed the limit, so it is
            # proposed again until the remaining outputs fit.
            await replica.execute(SetByteLimits(wanted), reserved=True)
        else:
            for warning in limit_warnings(replica):
                log.warning("%s", warning)
            await self._wake.wait(None)


def limit_alarms(state: State) -> Iterator[str]:
    """Yields an alarm for each replicated limit that namespaces share and that is reached."""
    yield from capacity.alarms(state)
    for followers, limit, label in (
        (state.dependants, dependants.DEPENDANTS_MAX, "dependent jobs"),
        (state.subscriptions, notifications.SUBSCRIPTIONS_MAX, "subscriptions"),
    ):
        yield from capacity.follower_alarms(followers, limit, label)
