"""Sends small logs with their attempts' reports, which saves the nodes a call for each.

The uploader still holds such a log, and uploads it unless the leader confirms in time that it is
stored. A stream can therefore end at any point without handing anything back. This code runs on the
session's loop, so it avoids the uploader's lock, whose holder may be waiting for a disk.
"""

from collections.abc import Iterable

from tocsin import _convert
from tocsin._runlog import BATCH_CHUNKS_MAX
from tocsin.v1 import worker_pb2
from tocsin.worker._capture._logs import SESSION_BYTES, HeldLog, Uploader
from tocsin.worker._lease import Lease

UNANSWERED_MAX = 4_000  # logs; more than this go to the web ports, as the leader is behind


class ReportLogs:
    """The logs that one stream has sent to a shard's leader.

    Attributes:
        held: the uploader's live map of logs; empty unless the leader accepts logs.
    """

    def __init__(self, uploader: Uploader, welcome: worker_pb2.Welcome) -> None:
        self.held = uploader.use_reports(welcome.shard, is_accepted=welcome.reads_logs)
        self._uploader = uploader
        self._unanswered: dict[int, list[HeldLog]] = {}  # by frame number
        self._unanswered_count = 0

    def postpone(self, frame: worker_pb2.Assignments) -> None:
        self._uploader.postpone(_convert.seconds(frame.log_delay))

    def attach(self, frame: worker_pb2.Completions, leases: Iterable[Lease]) -> None:
        """Adds the unsent ends of these attempts' logs to the frame, as far as they fit."""
        attached: list[HeldLog] = []
        count_max = min(BATCH_CHUNKS_MAX, UNANSWERED_MAX - self._unanswered_count)
        chunks = frame.logs.chunks
        size = 0
        for lease in leases:
            entry = self.held.get(lease.key)
            if entry is None or not entry.fits_report():
                continue
            if len(attached) >= count_max or size >= SESSION_BYTES:
                entry.upload_after(0)
                continue
            run, token = lease.key
            offset, data = entry.spool.peek()
            if entry.rejected:  # The uploader's thread may have just discarded the data.
                continue
            chunks.add(
                run=run,
                fencing_token=token,
                offset=offset,
                data=data,
                last=True,
                failed=lease.failed,
            )
            size += len(data)
            entry.await_leader()
            attached.append(entry)
        if attached:
            self._unanswered[frame.seq] = attached
            self._unanswered_count += len(attached)

    def answered(self, acks: worker_pb2.LogAcks) -> None:
        for entry in self._take(acks.stored_seqs):
            entry.is_stored = True
        for entry in self._take(acks.failed_seqs):
            entry.upload_after(0)

    def _take(self, seqs: Iterable[int]) -> list[HeldLog]:
        entries = [entry for seq in seqs for entry in self._unanswered.pop(seq, ())]
        self._unanswered_count -= len(entries)
        return entries
