"""Spaces out the deliveries to each receiver, and honours the waits that it asks for.

A receiver that reports a rate limit gets one delivery at a time. The gap between deliveries doubles
with each further refusal, and halves after a series of successes.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from datetime import timedelta

from tocsin.context import Context
from tocsin.errors import AttemptFailed

RATE_LIMITED = "rate-limited"
FIRST_GAP_S = 1.0
GAP_S_MIN = 0.02  # a shorter gap ends the pacing
GAP_S_MAX = 60.0
SUCCESSES_TO_SPEED_UP = 20
# Waiting in a slot costs no attempt, but delays the deliveries to other receivers.
WAIT_S_MAX = 30.0
LAST_ATTEMPT_WAIT_S_MAX = 240.0
FORGET_AFTER_S = 600.0
_POLL_S = 0.25  # for a stopped attempt


@dataclass
class _Receiver:
    """Times are readings of the pacer's clock."""

    gap_s: float = 0.0
    ready_at: float = 0.0
    successes: int = 0  # since the gap changed
    sending: int = 0
    waiting: int = 0
    crowded_at: float = 0.0  # when deliveries began to queue for it
    postponed_to: float = 0.0  # when the last postponed delivery returns


class Pacer:
    """The pace of one sender. Senders do not share it; each learns from its own refusals."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        self._receivers: dict[Hashable, _Receiver] = {}
        self._swept_at = clock()

    @contextlib.contextmanager
    def turn(self, context: Context, key: Hashable, *, gap_s: float = 0.0) -> Iterator[None]:
        """Waits until a receiver can take a delivery, and learns from how the block ends.

        Args:
            gap_s: the least gap that the receiver is known to need.

        Raises:
            AttemptFailed: the wait is too long, so a later attempt should deliver.
        """
        with self._changed:
            self._forget_idle()
            receiver = self._receivers.setdefault(key, _Receiver())
            receiver.gap_s = max(receiver.gap_s, gap_s)
            self._wait(context, receiver)
            receiver.sending += 1
            paced = receiver.gap_s > 0
        refusal = None
        try:
            yield
        except AttemptFailed as error:
            if error.retry_after or error.kind in ("http-429", RATE_LIMITED):
                refusal = error
            raise
        finally:
            with self._changed:
                receiver.sending -= 1
                asked_s = _learn(receiver, refusal, paced=paced)
                wait_s = max(asked_s, receiver.gap_s, gap_s)
                receiver.ready_at = max(receiver.ready_at, self._clock() + wait_s)
                self._changed.notify_all()

    def _wait(self, context: Context, receiver: _Receiver) -> None:
        began = self._clock()
        if not receiver.waiting and began >= receiver.postponed_to:
            receiver.crowded_at = began
        is_last = context.attempt >= context.max_attempts
        patience_s = LAST_ATTEMPT_WAIT_S_MAX if is_last else WAIT_S_MAX
        give_up_at = began + min(patience_s, 0.8 * context.remaining())
        receiver.waiting += 1
        try:
            while (now := self._clock()) < receiver.ready_at or (
                receiver.gap_s and receiver.sending
            ):
                context.check()
                hogs_slots = receiver.waiting > 1 and now > receiver.crowded_at + WAIT_S_MAX
                if max(now, receiver.ready_at) > give_up_at or (hogs_slots and not is_last):
                    raise _postponed(receiver, now)
                left_s = receiver.ready_at - now
                self._changed.wait(left_s if 0 < left_s < _POLL_S else _POLL_S)
        finally:
            receiver.waiting -= 1

    def _forget_idle(self) -> None:
        before = self._clock() - FORGET_AFTER_S
        if self._swept_at < before:
            self._swept_at = self._clock()
            self._receivers = {
                key: each
                for key, each in self._receivers.items()
                if each.sending or each.waiting or max(each.ready_at, each.postponed_to) > before
            }


def _learn(receiver: _Receiver, refusal: AttemptFailed | None, *, paced: bool) -> float:
    """Adjusts the gap after a delivery, and returns the wait that the receiver asked for."""
    if refusal is None:
        receiver.successes += 1
        if receiver.successes >= SUCCESSES_TO_SPEED_UP:
            half_s = receiver.gap_s / 2
            receiver.gap_s, receiver.successes = half_s if half_s >= GAP_S_MIN else 0.0, 0
        return 0.0
    # Deliveries that were sent together and refused together count as one refusal.
    gap_s = min(2 * receiver.gap_s, GAP_S_MAX) if paced else FIRST_GAP_S
    receiver.gap_s, receiver.successes = max(receiver.gap_s, gap_s), 0
    return refusal.retry_after.total_seconds() if refusal.retry_after else 0.0


def _postponed(receiver: _Receiver, now: float) -> AttemptFailed:
    """Gives each postponed delivery its own time, so that they do not return together."""
    receiver.postponed_to = max(now, receiver.ready_at, receiver.postponed_to) + receiver.gap_s
    wait_s = receiver.postponed_to - now
    return AttemptFailed(
        f"postponed by {wait_s:.0f} s to keep to the receiver's rate limit",
        kind=RATE_LIMITED,
        retry_after=timedelta(seconds=wait_s),
    )
