"""Connects the copying of shared state to one node, and answers the other parts' questions."""

import contextlib

from tocsin_node.admission import RequestError
from tocsin_node.group import RaftGroup
from tocsin_node.raft.errors import OutcomeUnknown
from tocsin_node.shards.copies.reading import READ_COPY, Pages
from tocsin_node.shards.copies.receiver import Receiver
from tocsin_node.shards.copies.relay import EventRelay
from tocsin_node.shards.copies.sender import Sender
from tocsin_node.shards.procedures import Peers, Procedures

GRANT_WAIT_S = 2.5  # outlasts an election
REVOCATION_WAIT_S = 5.0


class Copies:
    """Home's leader sends, and the leaders of the other shards receive."""

    def __init__(self, group: RaftGroup, peers: Peers, procedures: Procedures) -> None:
        replica = group.replica
        self._sender = Sender(replica, peers)
        self.receiver = Receiver(replica, peers) if replica.config.shard_id else None
        group.leadership.add(self.receiver or self._sender)
        if self.receiver is not None:
            group.leadership.add(group.outside_safe_mode(EventRelay(replica, peers, procedures)))
        pages = Pages(replica, None if self.receiver else self._sender.latest)
        procedures.add(READ_COPY, pages.read)

    async def behind(self, *shards: int, timeout_s: float) -> list[int]:
        """On home's leader: waits until shards, by default all, have applied what home has.

        Returns:
            Those that have not confirmed it in time.

        Raises:
            OutcomeUnknown: this node no longer leads the home shard.
        """
        return await self._sender.confirm(timeout_s=timeout_s, shards=shards or None)

    async def spread(self, revokes: bool, timeout_s: float) -> None:
        """Waits for the shards after a change to access. Only a revocation fails without them."""
        if not revokes:
            with contextlib.suppress(OutcomeUnknown):
                wait_s = min(GRANT_WAIT_S, timeout_s / 2)
                await self._sender.confirm(timeout_s=wait_s, skip_stalled=True)
        elif missing := await self.behind(timeout_s=min(REVOCATION_WAIT_S, timeout_s * 0.8)):
            names = ", ".join(map(str, missing))
            which = f"shards {names} have" if len(missing) > 1 else f"shard {names} has"
            raise RequestError(
                "SHARDS_BEHIND",
                f"the change is stored, but {which} not applied it and may still allow the old "
                "access; the home shard keeps sending it: check tocsin shard list, then repeat "
                "the command to confirm",
                detail={"shards": ",".join(map(str, missing))},
            )
