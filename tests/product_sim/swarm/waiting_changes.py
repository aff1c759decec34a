"""Seeds in which timers are set, moved and cancelled through an outbox whose rows wait.

Rows are sent late, by senders that race, while nodes are busy and leaders change. The oracle knows
only when each call was made, and which timers' handlers were called (timers.md, "Changes that wait
in an outbox").
"""

import asyncio
import contextlib
import json
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple
from unittest import mock

from tests.product_sim.swarm import due_work, twins
from tests.scheduler_sim.faults import hand_over, kill_leader
from tests.scheduler_sim.network import LATENCY
from tocsin.outbox import Entry, Place, _timers
from tocsin.outbox._entries import of_cancel, timer_lane
from tocsin.outbox._sending import _Sending, is_accepted, is_outage
from tocsin.types import Job
from tocsin.v1 import job_pb2
from tocsin_node.api.interceptor import RoutingInterceptor
from tocsin_node.core import endings
from tocsin_node.embedded import wire

JOB = "alpha/remind"
KEYS = "cart-1", "cart-2", "cart-3"
NETWORK_S = 2 * LATENCY + 0.003  # A forwarded call has two hops, and each rounds to milliseconds.


class Call(NamedTuple):
    number: int
    time: float
    due_time: float | None  # None for a cancellation


class _CountingContext(wire._Context):
    """Counts a call's deadline down, as gRPC does."""

    def __init__(self, metadata, timeout):
        super().__init__(metadata, timeout)
        self._clock = asyncio.get_running_loop().time
        self._start = self._clock()

    def time_remaining(self):
        if self._timeout is None:
            return None
        return max(0, self._timeout - (self._clock() - self._start))


class BusyNodes(twins.Variation):
    """Some triggers wait before a node's own code sees them."""

    @contextlib.contextmanager
    def patches(self):
        admit = RoutingInterceptor._admit
        waits_s = 0, self.rng.choice((0, 0.3, 2))

        async def admit_late(interceptor, method, call, *, streaming):
            if "Trigger" in method.name:
                await asyncio.sleep(self.rng.choice(waits_s))
            return await admit(interceptor, method, call, streaming=streaming)

        with (
            mock.patch.object(wire, "_Context", _CountingContext),
            mock.patch.object(RoutingInterceptor, "_admit", admit_late),
        ):
            yield


class Outbox:
    """The rows, with the part of `Store` that a worker reads."""

    def __init__(self, sim):
        self.rows = {}  # by ID, each with the time of its insert
        self._sim = sim

    def in_lanes(self, lanes, last_id, limit):
        places = (Place(id, None, entry.timer_lane) for id, (entry, _) in self.rows.items())
        return [each for each in places if each.timer_lane in lanes and each.id <= last_id][:limit]

    def load(self, ids):
        now = self._sim.world.now
        rows = {id: self.rows[id] for id in ids if id in self.rows}
        # An age of 0 would mean that the entry has no row.
        return {
            id: replace(entry, age=max(now - time, 1e-6), read_time=now)
            for id, (entry, time) in rows.items()
        }

    async def send(self, places):
        """Sends the rows of one key in order, each until it is accepted."""
        for place in places:
            while entry := self.load([place.id]).get(place.id):
                within = self._sim.rng.choice((0.5, 5, 10))
                [answer] = await _Sending(self._sim.clients["alpha"], [entry], within).run()
                if is_accepted(answer):
                    self._sim.note(f"row {place.id} is accepted")
                    self.rows.pop(place.id, None)
                else:
                    assert is_outage(answer), answer
                    await asyncio.sleep(0.2)


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    # Without `per_key`, only a move in time supersedes a run, whose work was then never due.
    with mock.patch.object(due_work, "BY_A_PERSON", (*due_work.BY_A_PERSON, endings.SUPERSEDED)):
        return WaitingChanges(seed, verbose).play()


class WaitingChanges(twins.Play):
    """One team has one job with timers.

    Attributes:
        calls: what the application asked for, by key.
        ran: the idempotency keys of each timer's handler calls, by the number of its call.
    """

    def __init__(self, seed, verbose):
        super().__init__(seed, BusyNodes, verbose, is_varied=True)
        self.calls, self.ran = defaultdict(list), defaultdict(set)
        self._outbox = Outbox(self)

    def behaviour_for(self, context):
        payload = self.history.starts[-1].payload

        async def remind(sim, worker, context):
            if not context.event:
                await _timers._wait_async(context, self._check_steps(context))
                self.ran[json.loads(payload)["number"]].add(context.idempotency_key)

        return remind

    def _check_steps(self, context):
        """The steps of `check_timer`, without its threads."""
        sending = self._outbox.send(_timers._changes(context, self._outbox))
        yield asyncio.run_coroutine_threadsafe(sending, self.endpoint.loop)
        yield context.control.catch_up()
        context.check()

    def random_steps(self):
        rng = self.rng
        job = Job(name=JOB, handler="one", queue="alpha", overlap_policy="ALLOW")
        self._do(self.clients["alpha"].create_job(job))
        keys = KEYS[: rng.randint(1, len(KEYS))]
        waits_s = rng.sample((0, 0, 0.3, 2, 6), 2)
        faults = rng.sample((hand_over, kill_leader, _pause_job), rng.randint(0, 2))
        for _ in range(25):
            if faults and rng.random() < 0.2 and self.world.now >= self._calm_time:
                self.inject(rng.choice(faults))
            self._call(rng.choice(keys), wait_s=rng.choice(waits_s) * rng.random())
            self.run_for(self._pause_s())

    def _call(self, key, wait_s):
        number, now = self.number(), self.world.now
        if self.rng.random() < 0.25:
            call, entry = Call(number, now, None), of_cancel(JOB, [key], "", None)
        else:
            ahead_s = self.rng.choice((0.1, 0.5, 1, 3))
            call, entry = Call(number, now, now + ahead_s), self._timer(key, number, ahead_s)
        self.note(f"{key}: {call}")
        self.calls[key].append(call)
        self._outbox.rows[number] = entry, now
        self._actions.append(self.endpoint.loop.spawn(self._send_after(wait_s, key, number)))

    def _timer(self, key, number, ahead_s):
        payload = json.dumps({"number": number}).encode()
        message = job_pb2.TriggerJobsRequest.Trigger(
            name=JOB, key=key, request_id=f"row-{number}", payload_override=payload
        )
        message.due_time.FromDatetime(self.now() + timedelta(seconds=ahead_s))
        lane = timer_lane(JOB, key)
        return Entry(JOB, message.request_id, message.SerializeToString(), timer_lane=lane)

    async def _send_after(self, wait_s, key, number):
        await asyncio.sleep(wait_s)
        await self._outbox.send(self._outbox.in_lanes([timer_lane(JOB, key)], number, None))

    def _pause_s(self):
        """Half of the calls come just before or after the time of a timer."""
        now, rng = self.world.now, self.rng
        times = [own[-1].due_time for own in self.calls.values()]
        ahead = [time - now for time in times if time and time > now]
        if ahead and rng.random() < 0.5:
            return max(0.001, min(ahead) + rng.choice((-0.1, -0.02, 0.005, 0.1)))
        return rng.uniform(0.001, 1)

    def recover(self):
        self.run_until(lambda: self.world.now >= self._calm_time and self._actions_done())
        self._do(self.settle())
        for own in self.calls.values():
            for index, call in enumerate(own):
                if call.due_time is not None:
                    self._judge(call, own[index + 1 :])
        self.run_for(0)

    def _judge(self, timer, later):
        runs = len(self.ran[timer.number])
        if runs > 1:
            self.fail(f"Timers: {timer} ran under {runs} idempotency keys")
        is_changed = bool(later) and later[0].time < timer.due_time + 0.002
        is_cancelled = any(each.due_time is None for each in later)  # even if it was only late
        if runs and later and later[0].time < timer.due_time - NETWORK_S:
            self.fail(f"Timers: {timer} ran despite {later[0]}")
        if not (runs or is_changed or is_cancelled):
            self.fail(f"Timers: {timer} was due before any change, but never ran")


def _pause_job(sim):
    """Its timers are then late."""

    async def pause(seconds):
        await sim.clients["alpha"].pause_job(JOB)
        await asyncio.sleep(seconds)
        await sim.clients["alpha"].resume_job(JOB)

    sim._actions.append(sim.endpoint.loop.spawn(pause(sim.lasting())))
