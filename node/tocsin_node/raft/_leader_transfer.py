"""Transfers leadership on request, or automatically if the leader is unfit or its disk is slow.

Proposals wait during a transfer, so an automatic one starts only if it can finish soon. The
successor must be fit to lead, have a vote, and hold the whole log.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from tocsin_node.raft._clock import Fitness
from tocsin_node.raft._core import RaftCore
from tocsin_node.raft._proposals import Proposals
from tocsin_node.raft._slow_disk import SlowDiskDetector
from tocsin_node.raft.errors import NotLeader, RaftError, TransferFailed, TransferReason
from tocsin_node.raft.members import PeerNode
from tocsin_node.runtime.tasks import spawn

# How long a leader that is shutting down, or is unfit to lead, tries to find a successor.
HANDOVER_TIMEOUT_S = 1.0
# How long a transfer waits for the peer with most standbys, before it accepts another.
PREFERENCE_S = HANDOVER_TIMEOUT_S / 4
# How long an unfit leader that found no successor waits before it tries again.
HANDOVER_RETRY_S = 5.0
# Proposals wait during a transfer, so an automatic one starts only if the successor is at most this
# many log entries behind.
SUCCESSOR_LAG_MAX = 1_000
SLOW_WARNING_PERIOD_S = 60.0

_OBSTACLES = {
    TransferReason.NO_TARGET: "no other node is reachable, up to date and fit to lead",
    TransferReason.TARGET_NOT_REACHABLE: "the node is not reachable",
    TransferReason.TARGET_NOT_CAUGHT_UP: "the node has not caught up",
    TransferReason.TARGET_NOT_FIT: "the node is not fit to lead",
    TransferReason.NOT_TAKEN_OVER: "the node did not take over in time",
}

logger = logging.getLogger(__name__)


class Member(Protocol):
    """The parts of `Engine` that a transfer reads."""

    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def leader_id(self) -> str | None: ...
    @property
    def last_index(self) -> int: ...
    @property
    def is_serving(self) -> bool: ...
    def fitness(self) -> Fitness: ...


class LeaderTransfer:
    """Transfers this node's leadership to another member.

    Args:
        confirm: waits, up to a timeout, until a majority has answered a new round of pings (see
            _read_index.py); returns the round's number.
        turn: waits until the engine has next processed its pending work (`Engine._pass`).
        not_leader: builds the error that names the current leader.
        resume: called when proposals may be appended again.
    """

    def __init__(
        self,
        member: Member,
        *,
        core: RaftCore,
        proposals: Proposals,
        confirm: Callable[[float], Awaitable[int]],
        turn: Callable[[], Awaitable[None]],
        not_leader: Callable[[], NotLeader],
        resume: Callable[[], None],
    ) -> None:
        self._member = member
        self._core = core
        self._proposals = proposals
        self._confirm = confirm
        self._turn = turn
        self._not_leader = not_leader
        self._resume = resume
        self._automatic: asyncio.Task[None] | None = None
        self._stays_unfit: tuple[str, ...] = ()
        self._slow_disk = SlowDiskDetector(core.rules.peers_ahead)
        self._next_slow_warning_s = 0.0
        # True during a transfer. The leader then appends no proposals to its log.
        self.under_way = False

    def close(self) -> None:
        if self._automatic is not None:
            self._automatic.cancel()

    async def transfer(self, target: str | None, timeout: float) -> str:
        """Implements `Engine.transfer`. This node must be the serving leader."""
        if target == self._member.node_id:
            return target
        if target and target == self._core.members.configuration.learner:
            raise TransferFailed(TransferReason.TARGET_NOT_CAUGHT_UP, f"node {target} is a learner")
        if target is not None and all(
            node.id != target for node in self._core.members.voting_peers
        ):
            raise TransferFailed(TransferReason.UNKNOWN_TARGET, f"there is no node {target}")
        if not self._core.members.voting_peers:
            raise TransferFailed(TransferReason.NO_TARGET, "there is no other node")
        if self.under_way:
            raise TransferFailed(TransferReason.IN_PROGRESS, "another transfer is in progress")
        self.under_way = True
        try:
            return await self._hand_over(target, asyncio.get_running_loop().time() + timeout)
        finally:
            self.under_way = False
            self._resume()

    async def _hand_over(self, target: str | None, deadline: float) -> str:
        member, term = self._member, self._member.term
        successor = None
        blocked = (
            TransferReason.NO_TARGET if target is None else TransferReason.TARGET_NOT_REACHABLE
        )
        try:
            async with asyncio.timeout_at(deadline):
                # Give the ping round an extra second, so that the enclosing timeout expires first
                # and the caller gets TransferFailed.
                round_ = await self._confirm(deadline - asyncio.get_running_loop().time() + 1)
                patient_until_s = self._core.now() + PREFERENCE_S
                while successor is None:
                    if member.term != term or not member.is_serving:
                        raise self._not_leader()
                    successor, blocked = self._find_successor(target, round_, patient_until_s)
                    if successor is None:
                        await self._turn()
                logger.info("%s: handing over to node %s", member.node_id, successor.id)
                self._core.hand_over_to(successor)
                blocked = TransferReason.NOT_TAKEN_OVER
                while member.leader_id in (None, member.node_id):
                    await self._turn()
        except TimeoutError:
            raise TransferFailed(
                blocked, f"cannot transfer to {target or 'any node'}: {_OBSTACLES[blocked]}"
            ) from None
        leader_id = member.leader_id
        if leader_id is None or target not in (None, leader_id):
            raise TransferFailed(TransferReason.NOT_TAKEN_OVER, f"node {leader_id} leads instead")
        return leader_id

    def _find_successor(
        self, target: str | None, round_: int, patient_until_s: float
    ) -> tuple[PeerNode | None, TransferReason]:
        """Returns a peer that can take over at once, or None and the reason why none can."""
        core = self._core
        busy = self._proposals.in_flight is not None
        blocked = TransferReason.NO_TARGET
        peers = [node for node in core.members.voting_peers if target in (None, node.id)]
        most = max(map(self._standbys, filter(self._can_take_over, peers)), default=0)
        for node in sorted(peers, key=self._standbys, reverse=True):
            if self._standbys(node) < most and core.now() < patient_until_s:
                break
            if not core.is_connected(node) or not core.rounds.answered(node, round_):
                blocked = TransferReason.TARGET_NOT_REACHABLE
            elif not core.rejoin.has_vote(node):
                blocked = TransferReason.TARGET_NOT_CAUGHT_UP
            elif not core.rounds.is_fit(node) or core.is_doubted(node):
                blocked = TransferReason.TARGET_NOT_FIT
            elif busy or core.match_index(node) != self._member.last_index:
                blocked = TransferReason.TARGET_NOT_CAUGHT_UP
            else:
                return node, blocked
        return None, TransferReason.NO_TARGET if target is None else blocked

    def _standbys(self, node: PeerNode) -> int:
        report = None if self._core.clocks is None else self._core.clocks.of(node)
        return 0 if report is None else report.standbys

    # Automatic transfers.

    def check_fitness(self) -> None:
        """Starts a transfer if this leader is unfit and a fit successor exists."""
        if (
            not self._member.is_serving
            or not self._core.members.voting_peers
            or self._automatic is not None
        ):
            return
        fitness = self._member.fitness()
        if fitness.fit:
            self._stays_unfit = ()
        elif any(map(self._can_take_over, self._core.members.voting_peers)):
            leave = self._transfer_automatically(fitness.reasons, None, HANDOVER_TIMEOUT_S)
            self._automatic = spawn(leave, "handing over leadership")
        elif fitness.reasons != self._stays_unfit:
            self._stays_unfit = fitness.reasons
            logger.error(
                "%s should not lead (%s), but no other node is fit, so it stays leader",
                self._member.node_id, ", ".join(fitness.reasons),
            )  # fmt: skip

    def check_disk_speed(self, durable_index: int) -> None:
        """Transfers leadership if this leader's disk stays slow and enough peers are faster.

        The faster peers must form a quorum by themselves. Otherwise the election and every commit
        would still wait for a slow disk.
        """
        member, now_s = self._member, self._core.now()
        if not member.is_serving or self._automatic is not None:
            self._slow_disk.reset()
            return
        slow = self._slow_disk.observe(
            now_s, last_index=member.last_index, durable_index=durable_index
        )
        if slow is None:
            return
        reason = f"its disk takes {slow.sync_s:.1f} s per sync"
        faster = [node for node in self._core.members.voting_peers if node.id in slow.faster]
        target = next(filter(self._can_take_over, faster), None)
        if target is not None and len(faster) >= self._core.members.quorum:
            if slow.stuck:
                logger.error(
                    "%s steps down: a disk sync has not finished in %.0f s",
                    member.node_id, slow.sync_s,
                )  # fmt: skip
                self._core.step_down()
                self._core.hand_over_to(target)
                return
            # Extend the timeout, because the transfer waits for several syncs on this slow disk:
            # one each for the entry in flight, the new term, this node's vote, and the file that
            # records how far the journal is synced.
            timeout = HANDOVER_TIMEOUT_S + 5 * slow.sync_s
            leave = self._transfer_automatically([reason], target.id, timeout)
            self._automatic = spawn(leave, "handing over leadership")
        elif now_s >= self._next_slow_warning_s:
            self._next_slow_warning_s = now_s + SLOW_WARNING_PERIOD_S
            logger.warning(
                "%s remains leader although %s: no majority of faster nodes can take over",
                member.node_id, reason,
            )  # fmt: skip

    def _can_take_over(self, node: PeerNode) -> bool:
        """Whether a peer is fit, has a vote, and is close enough to catch up quickly."""
        core = self._core
        lacks = self._member.last_index - (core.match_index(node) or 0)
        if (
            not core.is_connected(node)
            or not core.rejoin.has_vote(node)
            or lacks > SUCCESSOR_LAG_MAX
        ):
            return False
        if core.clocks is None:
            return True
        told = core.clocks.of(node)
        return told is not None and told.fit and not core.is_doubted(node)

    async def _transfer_automatically(
        self, reasons: Sequence[str], target: str | None, timeout: float
    ) -> None:
        node_id, why = self._member.node_id, ", ".join(reasons)
        try:
            successor = await self.transfer(target, timeout)
            logger.warning("%s transferred leadership to %s: %s", node_id, successor, why)
        except RaftError as error:
            # Remain leader, and pause before the next attempt.
            logger.warning(
                "%s should not lead (%s), but the transfer failed: %s", node_id, why, error
            )
            await asyncio.sleep(HANDOVER_RETRY_S)
        finally:
            self._automatic = None
