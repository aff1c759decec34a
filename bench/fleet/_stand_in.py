"""A scripted stand-in for a current worker: its attempts, and the credit that they leave.

Attempts of `work` end at once, and those of `slow` after the `seconds` in their payload. A worker
has one `StandIn` for each shard. They divide its slots with the library's own `Sharing`.
"""

import asyncio
import json
import math
import time
import zlib
from collections.abc import Sequence
from typing import TextIO

from bench.fleet._link import counts
from bench.fleet._ready import Ready
from tocsin._transport.retry import Failure
from tocsin.v1 import worker_pb2
from tocsin.worker._link._sharing import Share, Sharing

PREFETCH_RUNS = 100  # the library's depth for a handler that returns at once
COALESCE_S = 0.02  # before a larger credit gets a frame of its own
BALANCE_EVERY_S = 0.25

Key = tuple[str, int]


class Slots:
    """The slots of a worker that serves several shards."""

    def __init__(self, hello: worker_pb2.Hello) -> None:
        self.sharing = Sharing(zlib.crc32(hello.instance_id.encode()))
        self.sessions: list[StandIn] = []
        self._count = hello.slots
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def balance(self) -> None:
        now = self._loop.time()
        before = [session.share.credit for session in self.sessions]
        taken = sum(session.taken_slots(now) for session in self.sessions)
        self.sharing.balance(self._count - taken, now)
        for session, credit in zip(self.sessions, before, strict=True):
            if session.share.credit != credit:
                session.credit_changed()
        due_s = min(self.sharing.next_time, now + BALANCE_EVERY_S if taken else math.inf)
        if self._timer is not None:
            self._timer.cancel()
        if due_s < math.inf:
            self._timer = self._loop.call_at(due_s, self.balance)


class StandIn(Ready):
    starts: TextIO  # gets the name and start time of each attempt

    def __init__(
        self,
        hello: worker_pb2.Hello,
        token: str,
        endpoints: Sequence[str],
        shard: int,
        slots: Slots | None,
    ) -> None:
        super().__init__(hello, token, endpoints)
        self.share = Share()
        self._shard = shard
        self._slots = slots
        self._durations_s: dict[Key, float] = {}  # of the slow attempts that have not started
        self._ended: list[Key] = []  # slow attempts that are yet to be reported
        self._offered = 0
        self._offered_s = -math.inf
        self._allows_prefetch = False
        self._has_short_handler = False
        self._node = ""  # of the latest session
        if slots is not None:
            slots.sessions.append(self)
            self._metadata = (("tocsin-shard", str(shard)),)

    # The session

    def _take_welcome(self, welcome: worker_pb2.Welcome) -> None:
        counts[f"at {self._node}"] -= 1
        counts.update([f"at {welcome.node_id}", "welcomes"])
        self._node = welcome.node_id
        self._hello.incarnation = welcome.incarnation
        self._allows_prefetch = welcome.allows_prefetch
        if self._slots is not None:
            self.share = self._slots.sharing.join(self._shard)
            self._slots.balance()
        super()._take_welcome(welcome)
        self._report_ended()

    async def _session(self, address: str) -> Failure:
        failure = await super()._session(address)
        if self._slots is not None and self._is_welcomed:
            self._slots.sharing.leave(self._shard)
            self._slots.balance()
        return failure

    def _beat(self) -> None:
        counts["heartbeats"] += 1
        super()._beat()

    def _take(self, frame: worker_pb2.SessionResponse) -> None:
        super()._take(frame)
        if frame.HasField("backlog"):
            now = self._loop.time()
            self._slots.sharing.reported(self.share, now, backlog=frame.backlog.ready)
        if frame.HasField("backlog") or self.share.silent:
            self.share.silent = False
            self._slots.balance()

    # Attempts

    def _take_assignments(self, frame: worker_pb2.Assignments) -> None:
        groups = [(item, [item.lease.run], [item.payload]) for item in frame.items]
        groups += [(group.common, group.runs, group.payloads) for group in frame.groups]
        for item, runs, payloads in groups:
            if item.handler == "slow":
                for run, payload in zip(runs, payloads, strict=True):
                    self._durations_s[run, item.lease.fencing_token] = json.loads(payload)[
                        "seconds"
                    ]
        if self._slots is None:
            super()._take_assignments(frame)
            return
        count = sum(len(runs) for _, runs, _ in groups)
        self._slots.sharing.assigned(self.share, count, self._loop.time())
        super()._take_assignments(frame)
        self._slots.balance()

    def _start(self, leases: list[Key]) -> None:
        now = time.time()
        self.starts.write("".join(f"{run} {now}\n" for run, _ in leases))
        counts["handled"] += len(leases)
        for key in leases:
            if key in self._durations_s:
                self._held[key] = self._loop.time() + self._lease_s - 1
                self._loop.call_later(self._durations_s.pop(key), self._finish, key)
            else:
                self._has_short_handler = True
        super()._start(leases)

    def _finish(self, key: Key) -> None:
        self._ended.append(key)
        self._after(0, self._report_ended)

    def _report_ended(self) -> None:
        """Without a session they stay in `_held`, so that the next Hello lists them."""
        if not self._is_connected():
            return
        kept = [key for key in self._ended if self._held.pop(key, None)]
        self._ended.clear()
        if kept:
            self._report(kept)

    def _report(self, leases: list[Key]) -> None:
        if self._slots is not None:
            self._slots.balance()
        super()._report(leases)

    # Credit

    def _credit(self) -> worker_pb2.Credit:
        credit = super()._credit()
        if self._slots is not None:
            credit.slots = self.share.credit
        if self._may_prefetch():
            credit.prefetch = max(0, PREFETCH_RUNS - len(self._unconfirmed))
            credit.prefetch_handlers.append("work")
        self._offered = credit.slots
        self._offered_s = self._loop.time()
        return credit

    def _may_prefetch(self) -> bool:
        if not (self._allows_prefetch and self._has_short_handler) or self._held:
            return False
        return self._slots is None or self._slots.sharing.may_prefetch(
            self.share, self._loop.time()
        )

    def taken_slots(self, now: float) -> int:
        """Assignments that the shard is slow to confirm do not count."""
        if not self._unconfirmed or now - self._assigned_s < self.share.patience:
            return len(self._held) + len(self._unconfirmed)
        self._slots.sharing.overdue(self.share)
        return len(self._held)

    def credit_changed(self) -> None:
        if self.share.silent and self._pace is not None and self._is_connected():
            self._beat()
        is_withdrawn = self.share.credit < self._offered
        wait_s = 0 if is_withdrawn else self._offered_s + COALESCE_S - self._loop.time()
        self._after(wait_s, self._offer)

    def _offer(self) -> None:
        if self._is_connected() and self.share.credit != self._offered:
            self._send(credit=self._credit())
