"""A scripted worker that keeps standbys and answers calls, as the library of release 0.8.0 does.

It reaches every node directly, so it has none of the library's rules for load balancers.
"""

import asyncio
import math
import random
from collections.abc import Sequence

from bench.fleet._link import BACKOFF_S_MAX, Call, Link
from bench.fleet._paced import Paced
from bench.fleet._scripted import seconds
from bench.fleet._standby import Parked, ParkedStandby, Standby
from tocsin._transport.retry import Failure
from tocsin.v1 import worker_pb2

CALL_WITHIN_S = 1.0, 3.0
CROWDED_CALL_FRACTION = 0.15, 0.25  # of `Pace.fleet_return`
CROWDED_SILENCE_S = 8.0
STANDBY_DIALS = 5


class Standing(Paced):
    parks = False  # its standbys carry its sessions, as in later releases

    def __init__(self, hello: worker_pb2.Hello, token: str, endpoints: Sequence[str]) -> None:
        super().__init__(hello, token, endpoints)
        hello.reads_standbys = True
        self._voters: dict[str, str] = {}  # the node at each address
        self._standbys: dict[str, Standby] = {}  # by address
        self._opening: asyncio.Task[None] | None = None
        self._caller = ""  # the address of a leader whose call is yet to be answered
        self._called = asyncio.Event()
        self._answers_call = False

    # Keeping standbys

    def _follow(self, answer: worker_pb2.Welcome | worker_pb2.HeartbeatAck) -> None:
        super()._follow(answer)
        if self._pace is None or self._pace.HasField("standbys"):
            self._follow_plan(answer.pace.standbys)

    def _follow_plan(self, plan: worker_pb2.StandbyPlan) -> None:
        self._voters = {address: node for node, address in plan.voters.items()}
        if not self._voters:
            for standby in self._standbys.values():
                if not self._carries_session(standby):
                    standby.call.cancel()
        elif self._voters.keys() - self._standbys.keys() and self._opening is None:
            self._opening = self._loop.create_task(self._open_missing(seconds(plan.delay)))

    def _carries_session(self, standby: Standby) -> bool:
        return isinstance(standby, ParkedStandby) and standby.session is self._call

    async def _open_missing(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        for address in sorted(self._voters.keys() - self._standbys.keys()):
            if await self._connects(address) and address in self._voters:
                await self._open_standby(self._link(address)).answered.wait()
            elif address != self._address:
                self._retire(address)
        self._opening = None

    async def _connects(self, address: str) -> bool:
        """The library tries once, but stand-ins can arrive faster than a node accepts them."""
        for _ in range(STANDBY_DIALS):
            if await self._link(address).connected():
                return True
            await asyncio.sleep(BACKOFF_S_MAX)
        return False

    def _open_standby(self, link: Link) -> Standby:
        request = worker_pb2.StandbyRequest(
            hello=self._hello, node_ids=[self._voters[link.address]]
        )
        kind = ParkedStandby if self.parks else Standby
        standby = self._standbys[link.address] = kind(link, request, self._head, self._take_call)
        standby.call.ended.add_done_callback(lambda _: self._forget_standby(link))
        return standby

    def _forget_standby(self, link: Link) -> None:
        del self._standbys[link.address]
        if self._caller == link.address:
            self._caller = ""
        if link.address != self._address:
            self._retire(link.address)

    def _retire(self, address: str) -> None:
        if address not in self._standbys:
            super()._retire(address)

    def _accepted(self) -> list[str]:
        return [address for address, standby in self._standbys.items() if standby.is_accepted]

    def _has_most_standbys(self) -> bool:
        return 2 * len(self._accepted()) > len(self._voters)

    def _has_all_standbys(self) -> bool:
        return bool(self._voters) and self._voters.keys() <= set(self._accepted())

    # Waiting for a call

    def _is_in_crowd(self) -> bool:
        return super()._is_in_crowd() or self._has_all_standbys()

    def _is_crowded(self) -> bool:
        return self._pace is not None and self._pace.crowded

    def _give_up(self) -> None:
        now = self._loop.time()
        left_s = min(self._sent_s.values(), default=now) + CROWDED_SILENCE_S - now
        is_patient = self._is_welcomed and self._is_crowded() and self._has_all_standbys()
        if is_patient and self._sent_s and left_s > 0:
            self._after(left_s, self._give_up)
        else:
            super()._give_up()

    def _pause_s(self, failure: Failure, pause_s: float) -> float:
        pause_s = super()._pause_s(failure, pause_s)
        is_election = self._is_welcomed or failure.reason == "NO_LEADER"
        if not (is_election and self._has_most_standbys()):
            return pause_s
        wait_s = random.uniform(*CALL_WITHIN_S)
        if self._is_crowded():
            wait_s += seconds(self._pace.fleet_return) * random.uniform(*CROWDED_CALL_FRACTION)
        lease_left_s = min(self._held.values(), default=math.inf) - self._loop.time()
        return max(pause_s, min(wait_s, lease_left_s / 2))

    async def _pause(self, pause_s: float) -> None:
        if self._caller:
            return
        self._called.clear()
        timer = self._loop.call_later(pause_s, self._called.set)
        await self._called.wait()
        timer.cancel()

    # Answering it

    def _take_call(self, address: str, term: int) -> None:
        if term < self._term:
            return
        is_outdated = term > self._term if self._is_welcomed else address != self._address
        self._caller = address
        self._term = term
        self._called.set()
        if is_outdated:
            self._end("UNAVAILABLE")

    async def _choose(self, avoid: str) -> str:
        others = [address for address in self._accepted() if address != self._address]
        if self._caller or self._leader or not (others and self._has_most_standbys()):
            address = self._caller or await super()._choose(avoid)
        else:
            address = random.choice(others)
        self._answers_call = bool(self._caller)
        if self._answers_call:
            address = self._leader = self._caller
            self._caller = ""
            self._failed_dials = 0
        return address

    async def _session(self, address: str) -> Failure:
        failure = await super()._session(address)
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None
        return failure

    def _open_session(self, link: Link, hello: bytes) -> Call | Parked:
        standby = self._standbys.get(link.address) if self._answers_call else None
        parked = standby.open_session(hello, self._receive) if standby else None
        return parked or super()._open_session(link, hello)

    def _take_welcome(self, welcome: worker_pb2.Welcome) -> None:
        if welcome.term >= self._term:
            self._caller = ""
        super()._take_welcome(welcome)
