"""The leader's side of membership changes: add a learner, promote it, remove a member.

A change alters the voters by at most one node, so majorities before and after it overlap. The rules
and the failures that they prevent are in docs/internals/membership.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from tocsin_node.raft._core import RaftCore
from tocsin_node.raft._leader_transfer import LeaderTransfer
from tocsin_node.raft.configuration import Configuration
from tocsin_node.raft.errors import (
    ChangeReason,
    ChangeRefused,
    NotLeader,
    OutcomeUnknown,
    RaftError,
)
from tocsin_node.runtime.tasks import spawn

MEMBERS_MAX = 8  # seven voters, plus one member while a node is being replaced
PROMOTION_TIMEOUT_S = 5.0
HANDOVER_TIMEOUT_S = 3.0

logger = logging.getLogger(__name__)

# A callback that is awaited after a membership change has passed its checks and before it is
# appended to the log. If it raises, the change is not made.
Record = Callable[[], Awaitable[object]]


class MembershipChanges:
    """Checks membership changes and appends them to the log. Each change is idempotent.

    `add` and `remove` return once the change is committed. They raise ChangeRefused, NotLeader or
    TransferFailed if nothing entered the log, and OutcomeUnknown otherwise.

    Args:
        answer_s: how long to wait for the voters to answer a ping and catch up, before a change is
            refused as a risk to the quorum.
        confirm: waits, up to a timeout, until a majority confirms that this node still leads.
        turn: waits until the engine has next processed its pending work (`Engine._pass`).
    """

    def __init__(
        self,
        core: RaftCore,
        leader_transfer: LeaderTransfer,
        *,
        answer_s: float,
        confirm: Callable[[float], Awaitable[int]],
        turn: Callable[[], Awaitable[None]],
        not_leader: Callable[[], NotLeader],
    ) -> None:
        self._core = core
        self._members = core.members
        self._leader_transfer = leader_transfer
        self._answer_s = answer_s
        self._confirm = confirm
        self._turn = turn
        self._not_leader = not_leader
        self._promoting: asyncio.Task[None] | None = None

    def close(self) -> None:
        if self._promoting is not None:
            self._promoting.cancel()

    async def add(
        self,
        node_id: str,
        addresses: Mapping[str, str],
        *,
        timeout: float,
        record: Record | None = None,
    ) -> None:
        """Adds a node as a learner. The leader makes it a voter later, once it has caught up."""
        await self._change(lambda old: _added(old, node_id, addresses), timeout, record)

    async def remove(self, node_id: str, *, timeout: float, record: Record | None = None) -> None:
        """Removes a member.

        A leader cannot remove itself. It transfers leadership and raises NotLeader instead, so that
        the caller repeats the request on the new leader.
        """
        await self._change(lambda old: _removed(old, node_id), timeout, record)

    def waiting_for(self, node_id: str) -> str:
        """Returns why a learner or rejoining member cannot vote yet; empty if the member can."""
        core, node = self._core, self._members[node_id]
        if node_id in self._members.committed.voters and core.has_vote(node):
            return ""
        if not core.is_connected(node):
            return f"not connected at {node.address}; start it with --join"
        if fault := core.replication_fault(node):
            return fault
        if not core.has_vote(node):
            if down := [peer.id for peer in self._members.peers if not core.is_connected(peer)]:
                return f"every member must be up; start or remove {', '.join(down)}"
            stored = core.match_index(node) or 0
            if stored >= self._members.configuration.index and not core.rejoin.is_ready(node):
                return "connecting to the other members"
        return "receiving a snapshot" if core.needs_snapshot(node) else "catching up"

    def promote_if_ready(self) -> None:
        """Starts promoting the learner once it has caught up. Call it often."""
        learner = self._members.configuration.learner
        if not learner or self._promoting is not None or not self._core.own_term_applied():
            return
        if self._is_current(learner, self._members.configuration.index):
            self._promoting = spawn(self._promote(), "promoting the learner")

    async def _promote(self) -> None:
        try:
            await self._change(Configuration.promoted, PROMOTION_TIMEOUT_S, None)
        except RaftError as error:
            logger.debug("the learner is not promoted yet: %s", error)
        finally:
            self._promoting = None

    async def _change(
        self, edit: Callable[[Configuration], Configuration], timeout: float, record: Record | None
    ) -> None:
        core = self._core
        term, deadline = core.current_term(), core.now() + timeout
        if not await self._until(self._may_propose, term, deadline):
            raise _in_progress()
        old, stored, round_ = (
            self._members.configuration,
            core.commit_index(),
            core.rounds.begun + 1,
        )
        await self._confirm(timeout)
        new = edit(old)
        if new == old:
            return
        answer_by = min(deadline, core.now() + self._answer_s)
        await self._until(lambda: not self._risk(old, new, round_, stored), term, answer_by)
        if risk := self._risk(old, new, round_, stored):
            raise ChangeRefused(ChangeReason.QUORUM_AT_RISK, risk)
        await self._hand_over_if_removed(new)
        if record is not None:
            await record()
        self._check_leads(term)
        if self._members.configuration is not old or not self._may_propose():
            raise _in_progress()
        index = core.append_configuration(new)
        try:
            if await self._until(lambda: core.applied_index() >= index, term, deadline):
                return
        except RaftError as error:
            raise OutcomeUnknown("the leader changed during the membership change") from error
        raise OutcomeUnknown("the membership change is not committed yet")

    def _may_propose(self) -> bool:
        return (
            self._core.own_term_applied()
            and self._core.applied_index() >= self._members.configuration.index
            and not self._leader_transfer.under_way
        )

    async def _hand_over_if_removed(self, new: Configuration) -> None:
        # PySyncObj always counts the leader towards a quorum, so a leader cannot remove itself.
        if self._members.own.id not in new.voters:
            await self._leader_transfer.transfer(None, HANDOVER_TIMEOUT_S)
            raise self._not_leader()

    def _risk(self, old: Configuration, new: Configuration, round_: int, stored: int) -> str:
        """Returns why the voters of `new` could not commit entries now; empty if they could."""
        missing = [
            node.id
            for node in self._members.peers
            if node.id in new.voters
            and not (self._core.rounds.answered(node, round_) and self._is_current(node.id, stored))
        ]
        if old.learner in missing:
            return f"learner {old.learner} has not caught up"
        ready = len(new.voters) - len(missing)
        if ready >= new.quorum:
            return ""
        return (
            f"the voters would be {', '.join(new.voters)}, with a quorum of {new.quorum} but only"
            f" {ready} ready; first repair or remove {', '.join(missing)} (down or behind)"
        )

    def _is_current(self, node_id: str, index: int) -> bool:
        core, node = self._core, self._members[node_id]
        stored = core.match_index(node) or 0
        return core.is_connected(node) and core.has_vote(node) and stored >= index

    async def _until(self, condition: Callable[[], bool], term: int, deadline: float) -> bool:
        """Waits for `condition`; returns False on timeout. Raises NotLeader if deposed."""
        self._check_leads(term)
        while not condition() and self._core.now() < deadline:
            await self._turn()
            self._check_leads(term)
        return condition()

    def _check_leads(self, term: int) -> None:
        if not self._core.is_leader() or self._core.current_term() != term:
            raise self._not_leader()


def _added(old: Configuration, node_id: str, addresses: Mapping[str, str]) -> Configuration:
    if old.addresses.get(node_id) == addresses:
        return old
    if node_id in old.removed:
        raise ChangeRefused(
            ChangeReason.MEMBER_CONFLICT,
            f"node {node_id} was removed, and ids are never reused; choose another id",
        )
    for other, used in old.addresses.items():
        if other == node_id or set(used.values()) & set(addresses.values()):
            raise ChangeRefused(
                ChangeReason.MEMBER_CONFLICT,
                f"node {other} is already a member at {used['raft']};"
                " a new node needs its own id and addresses",
            )
    if old.learner:
        raise ChangeRefused(
            ChangeReason.CHANGE_IN_PROGRESS,
            f"node {old.learner} is still a learner; wait for its promotion or remove it",
        )
    if len(old.addresses) >= MEMBERS_MAX:
        raise ChangeRefused(
            ChangeReason.MEMBER_CONFLICT,
            f"a cluster has at most {MEMBERS_MAX} members; remove one first",
        )
    return old.with_learner(node_id, addresses)


def _removed(old: Configuration, node_id: str) -> Configuration:
    if node_id in old.removed:
        return old
    if node_id not in old.addresses:
        raise ChangeRefused(
            ChangeReason.MEMBER_NOT_FOUND,
            f"there is no node {node_id}; the members are {', '.join(old.addresses)}",
        )
    if old.voters == (node_id,):
        raise ChangeRefused(ChangeReason.QUORUM_AT_RISK, f"node {node_id} is the only voter")
    return old.without(node_id)


def _in_progress() -> ChangeRefused:
    return ChangeRefused(
        ChangeReason.CHANGE_IN_PROGRESS,
        "another change of members or of the leader is in progress; try again",
    )
