"""Answers the logs that arrive with a worker's reports, and spreads a crowd's other uploads.

The logs go to the node's relay and never into the Raft log. Reports do not wait for them, and they
are still stored if the session ends first.
"""

import asyncio
import random
from collections.abc import Callable
from functools import partial

from tocsin._runlog import DELAY_MAX_S
from tocsin.v1 import worker_pb2
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.run_logs import LogService

DELAY_MS_PER_WORKER = 5  # about three times what an upload costs the nodes
STARTS_SHARE = 0.6  # the first part of the longest delay, which is left to the starts


def upload_delay_ms(worker_count: int) -> int:
    """Chooses `Assignments.log_delay` for one worker of a crowd."""
    longest_ms = min(DELAY_MS_PER_WORKER * worker_count, DELAY_MAX_S * 1_000)
    return int(longest_ms * random.uniform(STARTS_SHARE, 1))  # noqa: S311 - jitter


class ReportedLogs:
    """The logs of one stream. Answers that are ready together share a frame."""

    def __init__(
        self, service: LogService | None, send: Callable[[worker_pb2.LogAcks], None]
    ) -> None:
        self._service = service
        self._send = send
        self._acks: worker_pb2.LogAcks | None = None

    def are_accepted(self) -> bool:
        return self._service is not None and self._service.has_store()

    def take(self, frame: worker_pb2.Completions, caller: Caller) -> None:
        """Call this before the reports are applied, which can evict their runs.

        Raises:
            RequestError: the logs exceed the limits of one frame.
        """
        if self._service is None:
            self._answer(frame.seq, is_stored=False)
        else:
            self._service.take_reported(frame.logs, caller, partial(self._answer, frame.seq))

    def _answer(self, seq: int, is_stored: bool) -> None:
        if self._acks is None:
            self._acks = worker_pb2.LogAcks()
            asyncio.get_running_loop().call_soon(self._flush, self._acks)
        seqs = self._acks.stored_seqs if is_stored else self._acks.failed_seqs
        seqs.append(seq)

    def _flush(self, acks: worker_pb2.LogAcks) -> None:
        self._acks = None
        self._send(acks)
