"""Group commit: queues proposals, batches them into log entries, and returns their results.

One batch is in flight at a time. A batch closes at `max_batch_ops` or `max_batch_bytes`; a larger
operation gets its own entry. After a batch of one operation, the next is appended without delay.
After a batch of several, the next waits until the same number of operations is queued, but at most
2 ms. During a herd (many jobs due at once) it waits longer, to make fewer and larger entries. That
saves CPU time, because each entry wakes every process of the cluster, and each starts with cold CPU
caches.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from tocsin_node.raft.errors import (
    OperationTooLarge,
    OutcomeUnknown,
    Overloaded,
    ProposalExpired,
    RaftError,
)
from tocsin_node.raft.options import RaftOptions

# After a batch with several operations, the next batch waits up to this long to collect more.
HOLD_S = 0.002
# During a herd, the next batch waits HERD_HOLD_S instead of HOLD_S. A batch counts as part of a
# herd if it has several internal proposals, such as fires and worker reports, that add up to at
# least HERD_BYTES.
HERD_HOLD_S = 0.016
HERD_BYTES = 12 * 1024
# During a herd, callers get the results of their proposals this many event loop iterations after
# the batch is applied. Those callers keep the loop busy once they resume, so the delay lets the
# node first read any API request that arrived while it applied the batch.
ANSWER_DELAY_TURNS = 5
# gRPC needs about six event loop iterations to accept a call, so API calls queue up when a herd
# makes iterations slow. The leader therefore pauses after each batch of a herd: it returns no
# results and appends no new batch until no API call has arrived for this long.
CALL_GAP_S = 0.003
# During a herd, the leader pauses for at most this long after a batch to accept API calls.
# Processing one log entry of a herd takes about as long.
CALL_PAUSE_S = 0.030


class Proposal(msgspec.Struct, eq=False):
    """One call of `propose` or `propose_many`. Its commands may span several log entries."""

    future: asyncio.Future[list[object]]
    reserved: bool = False  # True for internal work, which may use the reserved queue capacity
    results: list[object] = []  # msgspec gives each instance its own list
    units_left: int = 0
    logged: bool = False

    def answer(self) -> None:
        if not self.future.done():
            self.future.set_result(self.results)

    def expire(self, timeout: float) -> None:
        if self.future.done():
            return
        if not self.units_left:
            # The proposal was applied in time; only the delivery of its results was delayed.
            self.answer()
            return
        if self.logged:
            error: RaftError = OutcomeUnknown(f"appended, but not committed within {timeout:g} s")
        else:
            error = ProposalExpired(f"still queued after {timeout:g} s; nothing was written")
        self.future.set_exception(error)


class Unit(msgspec.Struct, eq=False):
    """The part of a proposal that goes into one log entry."""

    proposal: Proposal
    commands: Sequence[bytes]
    size_bytes: int


@dataclass(slots=True)
class Batch:
    """A log entry that this leader has appended but not applied yet, and the proposals in it."""

    index: int
    term: int
    ops: int
    units: list[Unit]

    def is_herd(self) -> bool:
        own = [unit.size_bytes for unit in self.units if unit.proposal.reserved]
        return len(own) > 1 and sum(own) >= HERD_BYTES


class Proposals:
    """This node's queue of proposals, and the one batch that is appended but not applied yet.

    Args:
        loop: the running event loop, cached because looking it up costs a system call.
        kick: wakes the engine, which appends the next batch if one is ready.
    """

    def __init__(
        self, options: RaftOptions, loop: asyncio.AbstractEventLoop, kick: Callable[[], None]
    ) -> None:
        self._options = options
        self._loop = loop
        self._kick = kick
        self._queue: deque[Unit] = deque()
        self._queue_term = 0
        self._queued_bytes = 0
        self.queued_ops = 0
        self.in_flight: Batch | None = None
        self._last_batch_ops = 0
        self._is_herd = False  # whether the last batch was part of a herd
        self._hold_until = 0.0
        self._hold_timer: asyncio.TimerHandle | None = None
        self._pending_ops = 0
        self._pending_bytes = 0
        # Proposals that have been applied, but whose callers have not received the results yet.
        self._settled: deque[Proposal] = deque()
        self._pause_timer: asyncio.TimerHandle | None = None
        # Set by the engine when an API call arrives, and cleared by `_pause`.
        self.call_arrived = False

    def submit(
        self, commands: Sequence[bytes], size: int, *, term: int, reserved: bool
    ) -> Proposal:
        """Queues commands. The caller must call `forget` afterwards, to free their capacity.

        Raises:
            OperationTooLarge, Overloaded: nothing was queued.
        """
        ops = len(commands)
        self._check_room(commands, ops, size, reserved)
        proposal = Proposal(self._loop.create_future(), reserved)
        self._queue_term = term
        if ops == 1:
            self._enqueue_unit(Unit(proposal, commands, size))
        else:
            self._enqueue(proposal, commands)
        self._kick()
        self._pending_ops += ops
        self._pending_bytes += size
        return proposal

    def forget(self, ops: int, size: int) -> None:
        self._pending_ops -= ops
        self._pending_bytes -= size

    def _check_room(self, commands: Sequence[bytes], ops: int, size: int, reserved: bool) -> None:
        limits = self._options
        largest = size if ops == 1 else max(map(len, commands))
        if largest > limits.max_op_bytes:
            raise OperationTooLarge(largest, limits.max_op_bytes)
        room_ops = limits.max_pending_ops + (limits.reserved_pending_ops if reserved else 0)
        room_bytes = limits.max_pending_bytes + (limits.reserved_pending_bytes if reserved else 0)
        if self._pending_ops + ops > room_ops or self._pending_bytes + size > room_bytes:
            raise Overloaded(
                f"{self._pending_ops} operations ({self._pending_bytes} bytes) are pending;"
                f" the limit is {room_ops} operations and {room_bytes} bytes"
            )

    def _enqueue(self, proposal: Proposal, commands: Sequence[bytes]) -> None:
        limits = self._options
        start = size = 0
        for position, command in enumerate(commands):
            count = position - start
            full = count == limits.max_batch_ops or size + len(command) > limits.max_batch_bytes
            if count and full:
                self._enqueue_unit(Unit(proposal, commands[start:position], size))
                start, size = position, 0
            size += len(command)
        self._enqueue_unit(Unit(proposal, commands[start:], size))

    def _enqueue_unit(self, unit: Unit) -> None:
        unit.proposal.units_left += 1
        self._queue.append(unit)
        self.queued_ops += len(unit.commands)
        self._queued_bytes += unit.size_bytes

    def is_held(self) -> bool:
        if self._pause_timer is not None:
            return True
        if (
            self._loop.time() >= self._hold_until
            or (self.queued_ops >= self._last_batch_ops and not self._is_herd)
            or self._queued_bytes >= self._options.max_batch_bytes
        ):
            return False
        if self._hold_timer is None and self._queue:
            self._hold_timer = self._loop.call_at(self._hold_until, self._end_hold)
        return True

    def _end_hold(self) -> None:
        self._hold_timer = None
        self._hold_until = 0.0
        self._kick()

    def take(self) -> tuple[list[Unit], int]:
        limits = self._options
        units: list[Unit] = []
        ops = size = 0
        while self._queue:
            unit = self._queue[0]
            if not unit.proposal.future.done():
                if units and (
                    ops + len(unit.commands) > limits.max_batch_ops
                    or size + unit.size_bytes > limits.max_batch_bytes
                ):
                    break
                units.append(unit)
                ops += len(unit.commands)
                size += unit.size_bytes
            self._queue.popleft()
            self.queued_ops -= len(unit.commands)
            self._queued_bytes -= unit.size_bytes
        return units, ops

    def begin(self, index: int, term: int, ops: int, units: list[Unit]) -> None:
        """Records that the units from `take` were appended to the log as one entry."""
        for unit in units:
            unit.proposal.logged = True
        self.in_flight = Batch(index, term, ops, units)

    def applied(self, index: int, term: int, results: Sequence[object]) -> None:
        """Gives proposals their results if the applied entry is the batch in flight."""
        batch = self.in_flight
        if batch is not None and batch.index == index and batch.term == term:
            self.in_flight = None
            self._settle(batch, results)

    def _settle(self, batch: Batch, results: Sequence[object]) -> None:
        start = 0
        for unit in batch.units:
            proposal, end = unit.proposal, start + len(unit.commands)
            proposal.results += results[start:end]
            start = end
            proposal.units_left -= 1
            if proposal.units_left == 0:
                self._settled.append(proposal)
        # The timer that delayed this batch is still pending if the batch was appended early.
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None
        self._last_batch_ops = batch.ops
        self._is_herd = batch.is_herd()
        if self._is_herd and self.call_arrived:
            self._pause(self._loop.time() + CALL_PAUSE_S)
        else:
            self._answer(ANSWER_DELAY_TURNS if self._is_herd else 0)
        hold_s = HERD_HOLD_S if self._is_herd else HOLD_S
        self._hold_until = self._loop.time() + hold_s if batch.ops > 1 else 0.0

    def _pause(self, until: float) -> None:
        """Delays results and the next batch while API calls keep arriving, up to time `until`."""
        now = self._loop.time()
        if self.call_arrived and now < until:
            self.call_arrived = False
            self._pause_timer = self._loop.call_at(now + CALL_GAP_S, lambda: self._pause(until))
        else:
            self._pause_timer = None
            self._answer(ANSWER_DELAY_TURNS)
            self._kick()

    def _answer(self, turns: int) -> None:
        """Delivers the results of all applied proposals after `turns` event loop iterations."""
        if turns:
            self._loop.call_soon(self._answer, turns - 1)
            return
        while self._settled:
            self._settled.popleft().answer()

    def fail_lost(self, term: int | None, not_leader: Callable[[], RaftError]) -> None:
        """Fails the proposals that were made in a term in which this node no longer leads.

        `term` is the term in which this node leads now, or None if it is not the leader.
        """
        batch = self.in_flight
        if batch is not None and batch.term != term:
            self.in_flight = None
            lost = OutcomeUnknown(f"entry {batch.index} of term {batch.term}: leadership was lost")
            for unit in batch.units:
                _set_exception(unit.proposal.future, lost)
        if term is None or (self._queue and self._queue_term != term):
            self.fail_queue(not_leader)

    def fail_queue(self, reason: Callable[[], RaftError]) -> None:
        for unit in self._queue:
            if unit.proposal.logged:
                part = OutcomeUnknown("some commands were appended before leadership was lost")
                _set_exception(unit.proposal.future, part)
            else:
                _set_exception(unit.proposal.future, reason())
        self._queue.clear()
        self.queued_ops = self._queued_bytes = 0

    def close(self) -> None:
        self._answer(0)
        for timer in (self._hold_timer, self._pause_timer):
            if timer is not None:
                timer.cancel()


def _set_exception(future: asyncio.Future[list[object]], error: RaftError) -> None:
    if not future.done():
        future.set_exception(error)
