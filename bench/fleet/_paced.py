"""A scripted worker that follows the leader's `Pace`, as the library of release 0.6.0 does."""

import random

from bench.fleet._link import Link
from bench.fleet._scripted import BEAT_S, LOOK_UP_S, SILENCE_S, SUSPECT_S, Scripted, seconds
from tocsin._transport.retry import Failure
from tocsin.v1 import worker_pb2

DIALS_PER_RETURN = 4
CROWDED_S = 10.0
SLOW_DIALS_MAX = 2
FIRST_TURN_MAX = 30.0


class Paced(Scripted):
    ping_s = 120.0
    _pace: worker_pb2.Pace | None = None
    _failed_dials = _slow_redials = 0
    _slow_dials: int | None = 0
    _timed_out: frozenset[str] = frozenset()

    async def run(self) -> None:
        self._hello.reads_pace = True
        await super().run()

    def _is_resting(self) -> bool:
        return self._pace is not None and not (self._held or self._unconfirmed or self._unreported)

    def _turn_s(self) -> float:
        return seconds(self._pace.return_after) if self._is_resting() else 0.0

    def _is_in_crowd(self) -> bool:
        if self._slow_dials is not None:
            return self._slow_dials >= SLOW_DIALS_MAX
        is_slow = self._slow_redials >= SLOW_DIALS_MAX
        return self._pace is not None and (is_slow or seconds(self._pace.return_after) > 0)

    def _keeps_link(self, failure: Failure) -> bool:
        if failure.code == "DEADLINE_EXCEEDED" and not self._is_welcomed:
            may_work = failure.address not in self._timed_out
            self._timed_out |= {failure.address}
        else:
            may_work = failure.reason == "NOT_LEADER"
        return may_work and self._pace is not None

    def _expect_first_frame(self) -> None:
        self._dialled_s = self._loop.time()
        if self._is_in_crowd():
            self._after(CROWDED_S, self._give_up)
        else:
            super()._expect_first_frame()

    async def _find_successor(self, silent: Link) -> None:
        if self._slow_dials is None and not self._is_in_crowd():
            await super()._find_successor(silent)

    def _pause_s(self, failure: Failure, pause_s: float) -> float:
        is_slow = self._loop.time() - self._dialled_s >= SUSPECT_S
        self._slow_redials += is_slow and not (self._is_welcomed or failure.reason)
        if self._slow_dials is not None and is_slow and not (failure.reason or failure.superseded):
            self._slow_dials += 1
            if self._is_in_crowd():
                for address in list(self._links):
                    self._retire(address)
                return random.uniform(pause_s, min(self._slow_dials**2, FIRST_TURN_MAX))
        self._failed_dials = 0 if self._is_welcomed else self._failed_dials + 1
        is_direct = failure.metadata.get("leader_id") == "direct"
        has_waited = self._is_welcomed and (failure.code == "DEADLINE_EXCEEDED" or is_direct)
        is_due = self._failed_dials % DIALS_PER_RETURN == 0 and failure.reason != "OVERLOADED"
        if self._turn_s() and is_due and not has_waited:
            for address in list(self._links):
                self._retire(address)
            now = self._loop.time()
            asked_s = min(self._sent_s.values(), default=now) if self._is_welcomed else now
            return max(pause_s, self._turn_s() - (now - asked_s))
        return super()._pause_s(failure, pause_s)

    def _look_up(self) -> None:
        if self._pace is None and not self._is_in_crowd():
            super()._look_up()

    def _take(self, frame: worker_pb2.SessionResponse) -> None:
        ack = frame.heartbeat_ack
        if ack.seq or frame.HasField("welcome"):
            self._follow(ack if ack.seq else frame.welcome)
        super()._take(frame)
        if ack.prompt:
            self._answer_prompt()

    def _answer_prompt(self) -> None:
        self._beat()

    def _follow(self, answer: worker_pb2.Welcome | worker_pb2.HeartbeatAck) -> None:
        if self._pace is not None and not answer.HasField("pace"):
            self._after(LOOK_UP_S, self._look_up)
        self._slow_dials, self._slow_redials, self._timed_out = None, 0, frozenset()
        self._pace = answer.pace if answer.HasField("pace") else None
        self._hello.fleet_return.CopyFrom(answer.pace.fleet_return)
        if self._pace is not None:
            for address in self._links.keys() - {self._address, self._leader}:
                self._retire(address)

    def _first_beat(self) -> None:
        if self._pace is None:
            self._beat()

    def _beat(self) -> None:
        super()._beat()
        if self._pace is None or {"_give_up", "_suspect"} & self._timers.keys():
            return
        if self._turn_s():
            self._after(SILENCE_S + self._turn_s(), self._give_up)
        else:
            super()._expect_frame()

    def _beat_s(self) -> float:
        if self._pace is None:
            return BEAT_S
        interval_s = seconds(self._pace.interval)
        if self._is_resting():
            return interval_s
        return min(interval_s, max(BEAT_S, min(self._lease_s / 12, 2.5)))

    def _expect_frame(self) -> None:
        if self._pace is None:
            super()._expect_frame()
        if self._is_welcomed:
            self._after(self._last_beat_s + self._beat_s() - self._loop.time(), self._beat)
