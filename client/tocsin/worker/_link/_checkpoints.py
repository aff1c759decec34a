"""Checkpoints that the leader has not acknowledged yet. Used on the session's loop only."""

import concurrent.futures
from dataclasses import dataclass

from tocsin.errors import ControlFlow, Overloaded
from tocsin.v1 import worker_pb2
from tocsin.worker._lease import Key


@dataclass(slots=True, eq=False)
class _Checkpoint:
    data: bytes
    waiting: list[concurrent.futures.Future[None]]
    seq: int = 0  # number of the frame that sent it on the current stream; 0 if unsent


class Checkpoints:
    """The newest unacknowledged checkpoint of each attempt, and the callers waiting for it."""

    def __init__(self) -> None:
        self.pending: dict[Key, _Checkpoint] = {}
        self._seq = 0

    def new_stream(self) -> None:
        """Marks every pending checkpoint as unsent, so that the new stream sends it again."""
        self._seq = 0
        for checkpoint in self.pending.values():
            checkpoint.seq = 0

    def add(self, key: Key, data: bytes, saved: concurrent.futures.Future[None]) -> None:
        """Queues a checkpoint, replacing the attempt's pending one if there is one.

        Callers that waited for the replaced checkpoint then wait for the new one.
        """
        before = self.pending.get(key)
        waiting = [*before.waiting, saved] if before is not None else [saved]
        self.pending[key] = _Checkpoint(data, waiting)

    def has_unsent(self) -> bool:
        return any(not checkpoint.seq for checkpoint in self.pending.values())

    def next_frame(self, count_max: int, bytes_max: int) -> worker_pb2.Checkpoints:
        """Builds a frame of unsent checkpoints and marks them as sent."""
        self._seq += 1
        frame = worker_pb2.Checkpoints(seq=self._seq)
        size = 0
        for key, checkpoint in self.pending.items():
            if checkpoint.seq or len(frame.items) >= count_max or size > bytes_max:
                continue
            checkpoint.seq = self._seq
            size += len(checkpoint.data)
            lease = worker_pb2.Lease(run=key[0], fencing_token=key[1])
            frame.items.add(lease=lease, data=checkpoint.data)
        return frame

    def acknowledge(self, key: Key, seq: int, error: Overloaded | None = None) -> None:
        """Completes the checkpoint sent in frame `seq`, unless a newer one has replaced it."""
        checkpoint = self.pending.get(key)
        if checkpoint is not None and checkpoint.seq == seq:
            self.finish(key, error)

    def reject(self, frame: worker_pb2.CheckpointAcks) -> None:
        """Fails the checkpoints that the cluster had no room for."""
        for item in frame.over_quota:
            detail = {"limit": "total_checkpoints"}
            error = Overloaded(item.message, reason="QUOTA_EXCEEDED", metadata=detail)
            self.acknowledge((item.lease.run, item.lease.fencing_token), frame.seq, error)

    def finish(self, key: Key, cause: ControlFlow | Overloaded | None) -> None:
        """Removes an attempt's checkpoint and completes its futures, with `cause` as any error."""
        checkpoint = self.pending.pop(key, None)
        for saved in checkpoint.waiting if checkpoint is not None else ():
            if not saved.set_running_or_notify_cancel():
                continue  # the caller cancelled its wait
            if cause is None:
                saved.set_result(None)
            else:
                saved.set_exception(cause)
