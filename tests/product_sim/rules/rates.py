"""Rule 5 for jobs with a `rate`: backlogs drain in real time, while leaders change.

- The starts of a job, or of one concurrency key, are never closer than the rate allows.
- Outside faults, the next one is no later either. A job without a rate does not wait at all.
- A trigger with a higher priority passes its job's backlog.
- In the end, every trigger has succeeded.

A handler starts a little after its grant, and a fault can delay that until the fault has ended.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import pairwise

from tests.product_sim import site
from tests.product_sim.rules.races import FAULTS
from tests.scheduler_sim import simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.workers import WorkerProcess
from tocsin import BatchError, Trigger
from tocsin.client import AsyncClient
from tocsin.errors import RetryLater

RATED, KEYED, PLAIN = "rate/rated", "rate/keyed", "rate/plain"
INTERVALS = {"5/1s": 0.2, "2/1s": 0.5, "1/2s": 2.0, "20/1m": 3.0}  # seconds, by rate
KEYS = "a", "b", "c"
USUAL, URGENT = 3, 9  # priorities
ROUNDS = 14
BACKLOG_MAX = 8.0  # seconds of work for one job or key
LATENCY = 0.08  # seconds from a grant to its handler, without a fault
CATCH_UP = 0.05  # seconds by which a gap may be shorter, after a start that was late
PROMPT = 0.3  # seconds within which a run starts once it may
AFTERMATH = 6.0  # seconds after a fault, in which workers reconnect and a new leader waits


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    return Rates(seed, (), verbose).play()


@dataclass(eq=False)
class Work:
    """One trigger. Times are the simulation's seconds.

    Attributes:
        line: the job and the key that share a rate.
        accepted: when the trigger was answered.
    """

    number: int
    line: tuple[str, str]
    priority: int
    fails_once: bool
    accepted: float = 0.0
    starts: list[float] = field(default_factory=list)
    is_done: bool = False

    def __str__(self):
        return f"trigger {self.number} of {' '.join(self.line).strip()}"


class _History:
    """Only the newest index, up to which followers catch up."""

    def __init__(self, _):
        self.index = 0
        self.starts = []

    def applied(self, changes):
        self.index = max(self.index, changes.index)


class _Worker(WorkerProcess):
    def _handler(self, name):
        async def handle(ctx, payload):
            sim = self._sim
            work = sim.works[ctx.params["number"]]
            sim.note(f"call {work}, priority {work.priority}")
            sim.history.starts.append(work)
            work.starts.append(sim.world.now)
            if work.fails_once and len(work.starts) == 1:
                raise RetryLater(0.1)
            await asyncio.sleep(0.01)
            work.is_done = True

        return handle


class Rates(simulation.Simulation):
    package = "tests.product_sim.rules"
    history_type = _History
    expected_errors = ("alarm:", "alert:")

    def __init__(self, *args):
        super().__init__(*args)
        self.works = {}  # by number
        self._rates = {job: self.rng.choice(list(INTERVALS)) for job in (RATED, KEYED)}
        self._faults = []  # the first and last second that each can affect
        self._requests = []

    def start(self):
        self.cluster = site.SecuredCluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self.client = AsyncClient(self.endpoint.pool(), timeout=simulation.RECOVER_WITHIN)
        for _ in range(self.rng.randint(1, 2)):
            _Worker(self, ("red",), slots=self.rng.choice((2, 8)))
        for job in RATED, KEYED, PLAIN:
            self._request(self._store(job))
        self._expect(self._is_answered, "a request is never answered")
        self.run_for(AFTERMATH)
        for node in self.cluster.nodes.values():
            self.cluster.catch_up(node)

    def random_steps(self):
        rng = self.rng
        chosen = rng.sample(FAULTS, rng.randint(1, 2))
        for _ in range(ROUNDS):
            for job in rng.sample((RATED, KEYED, KEYED, PLAIN), 3):
                self._request(self._trigger(job, rng.choice(KEYS) if job == KEYED else ""))
            if rng.random() < 0.2:
                self._request(self._store(rng.choice((RATED, KEYED))))
            if rng.random() < 0.2:
                self._strike_after_a_start(rng.choice(chosen))
            self.run_for(rng.uniform(0, 4))

    def recover(self):
        self._expect(self._is_answered, "a request is never answered")
        works = self.works.values()
        self._expect(
            lambda: all(work.is_done for work in works), "rule 2: a trigger never succeeds"
        )
        lines = defaultdict(list)
        for work in works:
            lines[work.line].append(work)
        for (job, _), line in lines.items():
            interval = INTERVALS.get(self._rates.get(job), 0)
            starts = sorted(time for work in line for time in work.starts)
            self._check_spacing(line[0].line, starts, interval)
            for work in line:
                self._check_wait(work, starts, interval)
                self._check_priority(work, line)
        self.run_for(0)

    # Clients and faults

    async def _store(self, job):
        """An edit must not renew the rate."""
        keys = {"queue": "red", "overlap": "allow", "lease": "10s", "priority": USUAL}
        keys |= {"params": {"number": {"type": "integer"}, "key": ""}, "max_attempts": 10}
        keys |= {"args": {"version": self.number()}}
        if job == KEYED:
            keys |= {"concurrency_key": "key-{{param.key}}", "max_per_key": 100}
        if job in self._rates:
            keys["rate"] = self._rates[job]
        await self.client.apply_job(job, handler="one", **keys)

    async def _trigger(self, job, key):
        rng = self.rng
        waiting = sum(work.line == (job, key) and not work.is_done for work in self.works.values())
        if waiting * INTERVALS.get(self._rates.get(job), 0) > BACKLOG_MAX:
            return
        works = [
            Work(self.number(), (job, key), rng.choice((USUAL, USUAL, URGENT)), rng.random() < 0.1)
            for _ in range(rng.choice((1, 2, 6)))
        ]
        self.works |= {work.number: work for work in works}
        while True:
            try:
                await self.client.trigger_many(map(_trigger_of, works))
                break
            except BatchError as error:
                # Edits that a fault has delayed can overtake each of the leader's tries.
                is_overtaken = all("changed concurrently" in each.message for each in error.refused)
                if not (is_overtaken and len(error.refused) == len(works)):
                    raise
        for work in works:
            work.accepted = self.world.now
            self.note(f"{work} is accepted, with priority {work.priority}")

    def _strike_after_a_start(self, fault):
        """A new leader that forgot the last start would start the next run too early."""
        count = len(self.history.starts)
        self.run_until(lambda: len(self.history.starts) > count, 3)
        self.run_for(self.rng.choice((0, 0.05)))
        first = self.world.now
        self.inject(fault)
        self._faults.append((first, max(self._calm_time, first) + AFTERMATH))

    def _request(self, coroutine):
        self._requests.append(self.endpoint.loop.spawn(coroutine))

    def _is_answered(self):
        return all(each.done() for each in self._requests)

    def _expect(self, condition, message):
        if not self.run_until(condition):
            self.fail(message)
            self.run_for(0)

    # The verdict

    def _check_spacing(self, line, starts, interval):
        for first, time in enumerate(starts):
            granted = self._earliest_grant(time)
            for count, later in enumerate(starts[first + 1 :], 1):
                if later < granted + count * interval - CATCH_UP:
                    period = f"from {time:.3f} to {later:.3f}"
                    self.fail(f"a broken rate: {line} has {count + 1} starts {period}")

    def _earliest_grant(self, start):
        for first, last in reversed(self._faults):
            if first < start <= last:
                start = first
        return start - LATENCY

    def _check_wait(self, work, starts, interval):
        """While a run waits, its own job and key start a run in every interval."""
        times = [
            work.accepted,
            *(time for time in starts if work.accepted < time <= work.starts[0]),
        ]
        for earlier, later in pairwise(times):
            if later - earlier > interval + PROMPT and self._is_calm(earlier, later):
                self.fail(f"rule 5: {work} waits for no reason from {earlier:.3f} to {later:.3f}")

    def _check_priority(self, work, line):
        for other in (each for each in line if each.priority < work.priority):
            start = other.starts[0]
            has_passed = work.accepted + LATENCY < start < work.starts[0] - LATENCY
            if has_passed and self._is_calm(start, work.starts[0]):
                self.fail(f"rule 5: {other} has passed {work}, which has a higher priority")

    def _is_calm(self, since, until):
        return not any(first <= until and since <= last for first, last in self._faults)


def _trigger_of(work):
    job, key = work.line
    priority = None if work.priority == USUAL else work.priority
    return Trigger(job, params={"number": work.number, "key": key}, priority=priority)
