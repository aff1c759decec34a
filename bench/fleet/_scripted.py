"""A scripted worker that dials, searches, beats and reports as the library of release 0.4.0 does.

Attempts of the handler `work` end at once, and those of `long` never do. The scenario `likeness`
compares it with real workers.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Sequence

from google.rpc import error_details_pb2

from bench.fleet._link import Call, Link, counts, headers, spare_time
from tocsin._transport.retry import Again, Failure, Retry
from tocsin.v1 import cluster_pb2, worker_pb2

BEAT_S = 0.8
SUSPECT_S = 1.0
SILENCE_S = 3.0
LOOK_UP_S = 5.0
NAME_AFTER_S = 0.25  # the wait for `Confirmed`, before a heartbeat names a new lease

_Request = worker_pb2.SessionRequest
_STATUS = cluster_pb2.GetStatusRequest(own_shard_only=True).SerializeToString()


class Scripted:
    """One worker. With a single endpoint, that is a load balancer and the only way to the nodes."""

    ping_s = 10.0
    echo = False  # each result is the name of its run
    _metadata: Sequence[tuple[str, str]] = ()  # of each stream

    def __init__(self, hello: worker_pb2.Hello, token: str, endpoints: Sequence[str]) -> None:
        self._hello, self._token, self._endpoints = hello, token, endpoints
        self._loop = asyncio.get_running_loop()
        self._links: dict[str, Link] = {}
        self._turn = random.randrange(len(endpoints))
        self._leader = self._informant = self._silent = ""
        self._term = 0
        self._held: dict[tuple[str, int], float] = {}  # when each long attempt's lease ends
        self._lease_s = 0.0
        self._unconfirmed: dict[tuple[str, int], str] = {}  # the handler of each
        self._unreported: dict[int, list[tuple[str, int]]] = {}  # by the frame's number
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._search: asyncio.Task[None] | None = None
        self._hurried_s = self._left_s = -math.inf
        self._look_up_head = headers("ClusterService/ListEndpoints", token)

    async def run(self) -> None:
        retry, avoid = Retry(), ""
        self._after(LOOK_UP_S, self._look_up)
        while True:
            await spare_time()
            failure = await self._session(await self._choose(avoid))
            if self._is_welcomed:
                self._left_s = self._loop.time()
                retry.succeeded()
            again = retry.next(failure) or Again(1.0, elsewhere=True)
            retry.failures.clear()
            avoid = self._take_hint(failure) if again.elsewhere else ""
            await self._pause(self._pause_s(failure, again.pause))

    async def _pause(self, pause_s: float) -> None:
        await asyncio.sleep(pause_s)

    def _pause_s(self, failure: Failure, pause_s: float) -> float:
        is_urgent = self._loop.time() - self._left_s < 2 and failure.code == "UNAVAILABLE"
        return min(pause_s, 0.2) if is_urgent else pause_s

    def _after(self, seconds: float, action) -> None:
        self._cancel(action)
        self._timers[action.__name__] = self._loop.call_later(seconds, action)

    def _cancel(self, action) -> None:
        if timer := self._timers.pop(action.__name__, None):
            timer.cancel()

    # Finding the leader

    def _link(self, address: str) -> Link:
        if address not in self._links:
            self._links[address] = self._new_link(address)
        return self._links[address]

    def _new_link(self, address: str) -> Link:
        counts["channels"] += 1
        return Link(address, self.ping_s)

    def _retire(self, address: str) -> None:
        if link := self._links.pop(address, None):
            link.close()

    def _reaches_leader(self) -> bool:
        return self._leader in self._endpoints and self._link(self._leader).connect()

    async def _choose(self, avoid: str) -> str:
        if self._leader in self._endpoints:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.25):
                    await self._link(self._leader).connected()
        return self._pick(avoid)

    def _pick(self, avoid: str = "") -> str:
        if self._leader not in ("", avoid):
            if self._reaches_leader():
                return self._leader
            if self._informant:
                return self._informant
        for _ in self._endpoints:
            self._turn = (self._turn + 1) % len(self._endpoints)
            if self._endpoints[self._turn] not in (avoid, self._silent):
                break
        return self._endpoints[self._turn]

    def _take_hint(self, failure: Failure) -> str:
        now, link = self._loop.time(), self._link(failure.address)
        self._leader = failure.metadata.get("leader_address", "")
        self._informant = failure.address
        self._hurry_look_up()
        link.failing_since_s = link.failing_since_s or now
        since_s = link.opened_s if failure.code == "DEADLINE_EXCEEDED" else link.failing_since_s
        is_kept = self._keeps_link(failure) and len(self._endpoints) > 1 and link.is_ready
        if now - since_s > 2 and not is_kept:
            self._retire(failure.address)
        return failure.address

    def _keeps_link(self, failure: Failure) -> bool:
        return False

    def _hurry_look_up(self) -> None:
        if self._loop.time() - self._hurried_s >= LOOK_UP_S:
            self._hurried_s = self._loop.time()
            self._after(0.2, self._look_up)

    def _look_up(self) -> None:
        self._after(LOOK_UP_S, self._look_up)
        for link in self._link(self._pick()), *self._links.values():
            if link.connect():
                counts["calls"] += 1
                call = link.call(self._look_up_head, b"", len, unary=True)
                self._loop.call_later(2, call.cancel)
                return

    def _suspect(self) -> None:
        self._search = self._loop.create_task(self._find_successor(self._link(self._address)))
        self._after(SILENCE_S - SUSPECT_S, self._give_up)

    def _give_up(self) -> None:
        self._end("DEADLINE_EXCEEDED")

    def _stop_suspecting(self) -> None:
        self._cancel(self._suspect)
        self._cancel(self._give_up)
        if self._search is not None:
            self._search.cancel()
            self._search = None

    async def _find_successor(self, silent: Link) -> None:
        others = [each for each in self._endpoints if each != silent.address]
        while True:
            asking = [self._loop.create_task(self._ask(a)) for a in others or [silent.address] * 2]
            try:
                await self._status(silent, None)
            finally:
                for task in asking:
                    task.cancel()
            await asyncio.sleep(SUSPECT_S)

    async def _ask(self, address: str) -> None:
        await asyncio.sleep(pause_s := 0.1)
        link = self._new_link(address)
        try:
            while True:
                status = await self._status(link, 1.0)
                if status is None:
                    link.close()
                    link = self._new_link(address)
                elif status.leader_id and status.term > self._term:
                    leader = next(m.api_address for m in status.members if m.id == status.leader_id)
                    if leader != self._address:
                        break
                await asyncio.sleep(pause_s)
                pause_s = min(SUSPECT_S, pause_s * 1.25)
        except asyncio.CancelledError:
            link.close()
            raise
        self._end("DEADLINE_EXCEEDED", superseded=True)
        self._retire(self._address)
        self._retire(address)
        self._links[address] = link
        self._leader, self._informant, self._silent = leader, address, self._address

    async def _status(
        self, link: Link, within_s: float | None
    ) -> cluster_pb2.GetStatusResponse | None:
        counts["calls"] += 1
        found: list[bytes] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                if await link.connected():
                    head = headers("ClusterService/GetStatus", self._token)
                    call = link.call(head, _STATUS, found.append, unary=True)
                    try:
                        await call.ended
                    finally:
                        call.cancel()
        return cluster_pb2.GetStatusResponse.FromString(found[0]) if found else None

    # The session

    async def _session(self, address: str) -> Failure:
        self._address, self._is_welcomed = address, False
        self._is_relayed = self._leader not in ("", address)
        self._failure: asyncio.Future[Failure] = self._loop.create_future()
        self._expect_first_frame()
        stream = self._loop.create_task(self._stream(self._link(address)))
        failure = await self._failure
        stream.cancel()
        self._stop_suspecting()
        self._cancel(self._beat)
        counts["connected"] -= self._is_welcomed
        leaves_relay = failure.metadata.get("leader_id") == "direct"
        counts["moved" if leaves_relay else "dropped"] += self._is_welcomed
        return failure

    def _expect_first_frame(self) -> None:
        self._after(SUSPECT_S, self._suspect)

    def _end(self, code: str, **details) -> None:
        if not self._failure.done():
            self._failure.set_result(Failure(self._address, self._address, code, **details))

    async def _stream(self, link: Link) -> None:
        counts["dials"] += 1
        if not await link.connected():
            self._end("UNAVAILABLE")
            return
        self._beat_seq = self._assign_seq = self._report_seq = 0
        self._last_beat_s = self._loop.time()
        self._sent_s = {0: self._last_beat_s}
        first = _Request(hello=self._hello)
        for leases in self._held, self._unconfirmed, *self._unreported.values():
            for run, token in leases:
                first.hello.held.add(run=run, fencing_token=token)
        call = self._call = self._open_session(link, first.SerializeToString())
        try:
            trailers = await call.ended
        finally:
            call.cancel()
        if b"OVERLOADED" in trailers:
            counts["refused"] += 1
            field = trailers.partition(b"google.rpc.RetryInfo")[2]
            delay = error_details_pb2.RetryInfo.FromString(field[2 : 2 + field[1]]).retry_delay
            self._end("RESOURCE_EXHAUSTED", reason="OVERLOADED", retry_after=seconds(delay))
        self._end("UNAVAILABLE")

    def _open_session(self, link: Link, hello: bytes) -> Call:
        counts["streams"] += 1
        relay = [("tocsin-relay", "1")] * self._is_relayed
        return link.call(self._head("Session", *relay), hello, self._receive, unary=False)

    def _head(self, method: str, *more: tuple[str, str]) -> bytes:
        return headers(f"WorkerService/{method}", self._token, *self._metadata, *more)

    def _send(self, **frame) -> None:
        counts["frames"] += 1
        self._call.send(_Request(**frame).SerializeToString())

    def _beat(self) -> None:
        self._after(self._beat_s(), self._beat)
        self._beat_seq += 1
        self._sent_s[self._beat_seq] = self._last_beat_s = self._loop.time()
        beat = worker_pb2.Heartbeat(seq=self._beat_seq)
        for run, token in (*self._held, *self._unconfirmed):
            beat.items.add(lease=worker_pb2.Lease(run=run, fencing_token=token))
        self._send(heartbeat=beat)
        if self._is_relayed and self._reaches_leader():
            hint = {"leader_id": "direct", "leader_address": self._leader}
            self._end("UNAVAILABLE", reason="NOT_LEADER", metadata=hint)

    def _first_beat(self) -> None:
        self._beat()

    def _beat_s(self) -> float:
        return BEAT_S

    def _receive(self, message: bytes) -> None:
        if not self._failure.done():
            self._stop_suspecting()
            self._take(worker_pb2.SessionResponse.FromString(message))
            self._expect_frame()

    def _expect_frame(self) -> None:
        self._after(SUSPECT_S, self._suspect)

    def _take(self, frame: worker_pb2.SessionResponse) -> None:
        match frame.WhichOneof("msg"):
            case "heartbeat_ack":
                self._renew(frame.heartbeat_ack.seq, frame.heartbeat_ack.lost)
            case "several":
                for each in frame.several.frames:
                    self._take(each)
            case "assignments":
                self._take_assignments(frame.assignments)
            case "confirmed":
                tokens = frame.confirmed.fencing_tokens
                self._start([key for key in self._unconfirmed if key[1] in tokens])
            case "completion_acks":
                counts["completed"] += len(self._unreported.pop(frame.completion_acks.seq))
            case "welcome":
                self._take_welcome(frame.welcome)
            case "redirect":
                to = frame.redirect
                hint = {"leader_id": to.leader_id, "leader_address": to.leader_address}
                reason = "NOT_LEADER" if to.leader_id else "NO_LEADER"
                self._end("UNAVAILABLE", reason=reason, metadata=hint)

    def _take_welcome(self, welcome: worker_pb2.Welcome) -> None:
        counts["connected"] += 1
        self._is_welcomed, self._term, self._silent = True, welcome.term, ""
        self._leader, self._informant = self._leader or self._address, self._address
        self._call.link.failing_since_s = None
        self._assigned_s = -math.inf
        unreported, self._unreported = self._unreported, {}
        self._renew(0, welcome.lost)
        self._first_beat()
        self._send(credit=self._credit())
        for leases in unreported.values():
            self._report(leases)

    def _renew(self, seq: int, lost: Sequence[worker_pb2.Lease]) -> None:
        if (sent_s := self._sent_s.pop(seq, None)) is None:
            return
        gone = {(lease.run, lease.fencing_token) for lease in lost}
        for key, until_s in list(self._held.items()):
            self._held[key] = sent_s + self._lease_s - 1
            if key in gone or until_s < self._loop.time():
                del self._held[key]
                counts["lost"] += 1
        if returned := gone & self._unconfirmed.keys():
            self._unconfirmed = {k: v for k, v in self._unconfirmed.items() if k not in returned}
            self._send(credit=self._credit())
        if self._unconfirmed and sent_s > self._assigned_s:
            self._start(list(self._unconfirmed))

    def _take_assignments(self, frame: worker_pb2.Assignments) -> None:
        self._assign_seq, self._assigned_s = frame.seq, self._loop.time()
        groups = [(item, [item.lease.run], ()) for item in frame.items]
        for item, runs, handlers in groups + [(g.common, g.runs, g.handlers) for g in frame.groups]:
            self._lease_s = seconds(item.lease_duration)
            for run, handler in zip(runs, handlers or [item.handler] * len(runs), strict=True):
                self._unconfirmed[run, item.lease.fencing_token] = handler
        self._send(credit=self._credit())
        if "_name_unconfirmed" not in self._timers:
            self._after(self._name_after_s(), self._name_unconfirmed)

    def _name_after_s(self) -> float:
        return NAME_AFTER_S

    def _name_unconfirmed(self) -> None:
        self._cancel(self._name_unconfirmed)
        if self._unconfirmed and self._is_welcomed and not self._failure.done():
            self._beat()

    def _start(self, leases: list[tuple[str, int]]) -> None:
        counts["started"] += len(leases)
        for key in leases:
            if self._unconfirmed.pop(key) == "long":
                self._held[key] = self._loop.time() + self._lease_s - 1
        if not self._unconfirmed:
            self._cancel(self._name_unconfirmed)
        if ended := [key for key in leases if key not in self._held]:
            self._report(ended)

    def _report(self, leases: list[tuple[str, int]]) -> None:
        self._report_seq += 1
        self._unreported[self._report_seq] = leases
        frame = worker_pb2.Completions(seq=self._report_seq, credit=self._credit())
        frame.successes.runs.extend(run for run, _ in leases)
        frame.successes.fencing_tokens.extend(token for _, token in leases)
        if self.echo:
            frame.successes.results.extend(run.encode() for run, _ in leases)
        self._send(completions=frame)

    def _credit(self) -> worker_pb2.Credit:
        free = self._hello.slots - len(self._held) - len(self._unconfirmed)
        return worker_pb2.Credit(slots=max(0, free), seen_assign_seq=self._assign_seq)


def seconds(duration) -> float:
    return duration.seconds + duration.nanos / 1e9
