"""Writes the checkpoints (saved progress of attempts) of one worker session to the Raft log.

Checkpoints are written one batch at a time, and acknowledged once they are applied. Each lease has
at most one checkpoint being written and one waiting, which is always the newest. An older
checkpoint therefore never overwrites a newer one, even when writes are retried, and memory is
bounded by the number of leases.

Nothing else in the session waits for checkpoints, because a nearly full disk or a full proposal
queue can keep them out of the log for hours.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import NamedTuple

from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core.command import SaveCheckpoint
from tocsin_node.core.result import Reason, Rejected, Result
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Replica
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.access.leases import screened

OPEN_MAX = 10_000  # most leases with a waiting checkpoint; no worker holds more
WRITE_ITEMS_MAX = 1_000  # checkpoints in one write
WRITE_BYTES_MAX = 1024 * 1024  # once a write has this size, no more checkpoints are added
RETRY_S = 0.2  # delay after a write fails or its outcome is unknown

log = logging.getLogger(__name__)

_Key = tuple[str, int]  # run and fencing token


class _Pending(NamedTuple):
    seq: int  # the sequence number of the frame that carried the checkpoint
    lease: worker_pb2.Lease
    data: bytes


class Checkpoints:
    """The checkpoints of one session that are not in the log yet.

    Args:
        send: sends acknowledgements to the worker.
        name: returns the worker's name for log messages.
    """

    def __init__(
        self,
        replica: Replica,
        send: Callable[[worker_pb2.CheckpointAcks], None],
        name: Callable[[], str],
        caller: Caller,
    ) -> None:
        self._caller = caller
        self._replica = replica
        self._send = send
        self._name = name
        self._pending: dict[_Key, _Pending] = {}
        self._queued = asyncio.Event()
        self._stopped = False

    def take(self, frame: worker_pb2.Checkpoints) -> None:
        """Queues a frame's checkpoints, replacing any older ones that wait for the same leases.

        Raises:
            RequestError: more leases have waiting checkpoints than a worker can hold.
        """
        for item in frame.items:
            key = item.lease.run, item.lease.fencing_token
            self._pending[key] = _Pending(frame.seq, item.lease, item.data)
        if len(self._pending) > OPEN_MAX:
            raise RequestError(
                "OVERLOADED", f"more than {OPEN_MAX} leases have pending checkpoints"
            )
        self._queued.set()

    def stop(self) -> None:
        """Stops writing, so that no checkpoint of this session overwrites a later session's."""
        self._stopped = True

    async def write(self) -> None:
        """Writes queued checkpoints, one batch at a time, until stopped or cancelled."""
        while True:
            while not self._pending:
                self._queued.clear()
                await self._queued.wait()
            if self._stopped:
                return
            await self._write_next()

    async def _write_next(self) -> None:
        batch = self._next()
        saves = [SaveCheckpoint(*key, one.data) for key, one in batch.items()]
        commands = screened(self._replica.state, self._caller, saves)
        try:
            results = await self._replica.execute_many(commands)
        except RaftError as error:
            log.info("could not confirm checkpoints from worker %s: %s", self._name(), error)
            # Queue the batch again, except where a newer checkpoint of the same lease is waiting.
            # If the failed write is applied after all, it still precedes later writes in the log,
            # so it cannot overwrite them.
            self._pending = batch | self._pending
            await asyncio.sleep(RETRY_S)
            self._reject_ended()
        else:
            self._acknowledge(list(batch.values()), results)

    def _next(self) -> dict[_Key, _Pending]:
        """Removes and returns the oldest checkpoints that fit into one write."""
        batch: dict[_Key, _Pending] = {}
        size_bytes = 0
        for key, one in self._pending.items():
            if len(batch) >= WRITE_ITEMS_MAX or size_bytes >= WRITE_BYTES_MAX:
                break
            batch[key] = one
            size_bytes += len(one.data)
        for key in batch:
            del self._pending[key]
        return batch

    def _reject_ended(self) -> None:
        """Rejects the waiting checkpoints of leases that have ended, without using the log.

        Otherwise they would pile up for as long as the log accepts no writes.
        """
        runs = self._replica.state.runs
        over: list[_Pending] = []
        results: list[Result] = []
        for (name, token), one in self._pending.items():
            run = runs.get(name)
            if run is None:
                results.append(Rejected(Reason.RUN_NOT_FOUND, f"no run {name}"))
            elif run.lease is None or run.lease.token != token:
                current = {"current_token": str(run.last_token)}
                results.append(Rejected(Reason.FENCED, f"the lease on {name} has ended", current))
            else:
                continue
            over.append(one)
        for one in over:
            del self._pending[one.lease.run, one.lease.fencing_token]
        self._acknowledge(over, results)

    def _acknowledge(self, written: list[_Pending], results: list[Result]) -> None:
        answers: dict[int, worker_pb2.CheckpointAcks] = {}
        for one, result in zip(written, results, strict=True):
            acks = answers.setdefault(one.seq, worker_pb2.CheckpointAcks(seq=one.seq))
            if isinstance(result, Rejected) and result.reason is Reason.QUOTA_EXCEEDED:
                acks.over_quota.add(lease=one.lease, message=result.message)
                continue
            outcome, token = outcome_of(result)
            acks.items.add(lease=one.lease, outcome=outcome, current_token=token)
        for acks in answers.values():
            self._send(acks)


def outcome_of(result: Result) -> tuple[worker_pb2.CompletionOutcome.ValueType, int]:
    """Converts the result of a report or checkpoint to the outcome that the worker is sent.

    The second value is the run's current fencing token if the outcome is FENCED, and otherwise 0.
    """
    if not isinstance(result, Rejected):
        if result.repeated:
            return worker_pb2.COMPLETION_OUTCOME_ALREADY_APPLIED, 0
        return worker_pb2.COMPLETION_OUTCOME_APPLIED, 0
    # Leases do not follow a namespace to another shard. A report about a run whose namespace is
    # moving or has moved therefore refers to a lease that no longer exists.
    if result.reason in (Reason.RUN_NOT_FOUND, Reason.WRONG_SHARD, Reason.NAMESPACE_MOVING):
        return worker_pb2.COMPLETION_OUTCOME_RUN_NOT_FOUND, 0
    assert result.reason is Reason.FENCED, f"a report was refused: {result.message}"
    return worker_pb2.COMPLETION_OUTCOME_FENCED, int(result.detail["current_token"])
