"""A scripted worker that gets ready for due times, as the library of release 0.8.0 does."""

import math
import random

from bench.fleet._scripted import BEAT_S, seconds
from bench.fleet._standing import Standing
from tocsin.v1 import worker_pb2

READY_FOR_S = 9.0  # after the heartbeat whose answer had `ready_in`
LEASED_BEAT_S_MAX = 2.5
CROWDED_FACTOR = 1.5
FIRST_RENEWAL = 0.7, 1.2  # times the usual interval
PACED_NAME_AFTER_S = 1.5


class Ready(Standing):
    _first_renewal_s = -math.inf

    async def run(self) -> None:
        self._hello.reads_ready_in = True
        await super().run()

    def _is_ready(self) -> bool:
        if self._pace is None or not self._pace.HasField("ready_in"):
            return False
        return self._loop.time() - self._last_beat_s < READY_FOR_S

    def _follow(self, answer: worker_pb2.Welcome | worker_pb2.HeartbeatAck) -> None:
        super()._follow(answer)
        self._cancel(self._repeat_credit)
        if ready_in_s := seconds(answer.pace.ready_in):
            self._after(ready_in_s, self._repeat_credit)

    def _is_connected(self) -> bool:
        return self._is_welcomed and not self._failure.done()

    def _repeat_credit(self) -> None:
        self._cancel(self._repeat_credit)
        if self._is_connected():
            self._send(credit=self._credit())

    def _answer_prompt(self) -> None:
        if self._is_ready():
            self._repeat_credit()
        else:
            super()._answer_prompt()

    def _take_assignments(self, frame: worker_pb2.Assignments) -> None:
        self._cancel(self._repeat_credit)
        is_first = self._is_resting()
        super()._take_assignments(frame)
        if is_first and self._is_ready():
            wait_s = random.uniform(*FIRST_RENEWAL) * self._leased_beat_s()
            self._first_renewal_s = self._loop.time() + wait_s

    def _name_after_s(self) -> float:
        return super()._name_after_s() if self._pace is None else PACED_NAME_AFTER_S

    def _beat(self) -> None:
        self._first_renewal_s = -math.inf
        super()._beat()

    def _beat_s(self) -> float:
        if self._pace is None or self._is_resting():
            return super()._beat_s()
        postponed_s = min(self._first_renewal_s - self._last_beat_s, self._lease_s / 3)
        return min(seconds(self._pace.interval), max(self._leased_beat_s(), postponed_s))

    def _leased_beat_s(self) -> float:
        usual_s = min(self._lease_s / 12, LEASED_BEAT_S_MAX)
        return max(BEAT_S, usual_s * CROWDED_FACTOR if self._is_crowded() else usual_s)
