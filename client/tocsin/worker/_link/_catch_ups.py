"""Attempts that wait to learn whether the leader has cancelled their runs. Reads no clock.

The leader sends a `Cancel` frame on its own, so the absence of one proves nothing. The answer to a
heartbeat is exact: it lists each named lease whose run was cancelled before the heartbeat was sent.
Only one such heartbeat is unanswered at a time, so that many attempts share it.
"""

from concurrent.futures import Future


class CatchUps:
    """The callers that wait for a heartbeat and its answer. Used on the session's loop only."""

    def __init__(self) -> None:
        self._unsent: list[Future[None]] = []
        self._sent: list[Future[None]] = []
        self._seq = 0  # of the heartbeat for which `_sent` wait

    def add(self, done: Future[None]) -> None:
        self._unsent.append(done)

    def need_heartbeat(self) -> bool:
        return bool(self._unsent) and not self._sent

    def sent(self, seq: int) -> None:
        """Records a heartbeat that names the leases of all running attempts."""
        self._sent = self._unsent
        self._unsent = []
        self._seq = seq

    def answered(self, seq: int) -> None:
        """Call this once the attempts that the answer lists have been stopped."""
        if seq > self._seq:
            self.ask_again()  # The leader has left that heartbeat unanswered.
        elif seq == self._seq:
            for done in self._sent:
                if done.set_running_or_notify_cancel():
                    done.set_result(None)
            self._sent = []

    def ask_again(self) -> None:
        self._unsent += self._sent
        self._sent = []
