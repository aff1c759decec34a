"""Applications trigger in loops and wait for results, beside jobs with jitter.

These take the paths that save log entries and messages: the trigger stream, watches that name their
runs, and jittered jobs that fire in groups. Meanwhile leaders change, connections break or stall,
and namespaces move between shards. The oracles read only the client's answers and handler calls.

- Triggers: an answered trigger runs as the run that its answer names, and a refused one never runs.
- Waits: a wait returns what the handler of each run returned. Outside faults, it does so at once.
- Jitter: no time starts early, and each succeeds under one key. Outside faults, it waits at most
  250 ms or a quarter of its grace, and only if another job is due in that time.
"""

import asyncio
import math
import random
from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta

from tests.product_sim import site
from tests.product_sim.rules.races import FAULTS
from tests.product_sim.sharded.cluster import stand_ins
from tests.product_sim.undone.simulation import Cluster, History
from tests.scheduler_sim import simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.workers import WorkerProcess
from tocsin import Cron, Job
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin.errors import AttemptFailed, NotFound, RetryLater, WaitTimeout
from tocsin.types import RetryPolicy, RunState
from tocsin_node.core.jitter import jitter_ms

TASKS = "alpha/send", "alpha/resize", "bravo/send"
MISSING = "alpha/missing"
FATES = ("succeed",) * 6 + ("fail once", "fail")
# Seconds between an application's triggers. The stream opens within 1 s, and closes after 3 s.
PAUSES = 0, 0, 0.01, 0.3, 0.99, 3.1
PERIOD_S = 4  # of the jobs with jitter
TIME_COUNT = 4
GROUP_S = 0.25  # schedules.md: the longest that a job with jitter waits for others
LATENCY = 0.04  # seconds from a fire to its handler
# Seconds from a handler's end to its wait's return. fast-paths.md: a report may linger for 50 ms.
HEARD_WITHIN = LATENCY + 0.05
AFTERMATH = 8.0  # seconds after a fault, in which clients and workers reconnect


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    sim = FastPaths(seed, (), verbose)
    with stand_ins(sim):
        return sim.play()


@dataclass(eq=False)
class Work:
    """One trigger.

    Attributes:
        run: the trigger's answer; None if it was refused.
        calls: the run and idempotency key of each handler call.
        ends: by its result, when each call ended for good. A failure's result is empty.
    """

    number: int
    job: str
    fate: str
    duration: float
    run: object = None
    calls: set[tuple[str, str]] = field(default_factory=set)
    ends: dict[bytes, float] = field(default_factory=dict)

    def __str__(self):
        return f"trigger {self.number} of {self.job}"


@dataclass(frozen=True)
class Jittered:
    name: str
    jitter_s: int
    grace_s: float

    @property
    def delay_s(self):
        return jitter_ms(self.name, 1_000 * self.jitter_s) / 1_000


class _Worker(WorkerProcess):
    def _handler(self, name):
        async def handle(ctx, payload):
            sim = self._sim
            sim.note(f"call {ctx.run} {payload.decode()}")
            sim.history.starts.append(ctx)
            if ctx.job in TASKS:
                return await sim.do_work(sim.works[int(payload)], ctx)
            sim.fired[ctx.job, ctx.covers_to].append((sim.world.now, ctx.idempotency_key))
            return None

        return handle


class FastPaths(simulation.Simulation):
    """One history.

    Attributes:
        fired: by job and scheduled time, when each handler call began, and its idempotency key.
    """

    package = "tests.product_sim.swarm"
    history_type = History
    expected_errors = ("alarm:", "alert:")

    def __init__(self, *args):
        super().__init__(*args)
        rng = self.rng = random.Random(f"fast paths {self.seed}")
        # These nodes have no archive, from which a wait could read an evicted run.
        self.config = site.config({"runs_per_job": 1_000})
        self.works = {}  # by number
        self.fired = defaultdict(list)
        self._has_shards = rng.random() < 0.4
        graces_s = rng.choice(((60,), (60, 0.4)))
        self._jittered = [
            Jittered(
                f"{rng.choice(site.TEAMS)}/tick-{rng.getrandbits(24)}",
                rng.choice((1, 1, 3)),
                rng.choice(graces_s),
            )
            for _ in range(rng.choice((3, 6, 12)))
        ]
        self._faults = []  # the first and last second that each can affect

    def start(self):
        self.note(f"the fast paths, with {self._jittered}")
        self.cluster = Cluster(self)
        self.endpoint = Endpoint(self, Loop(self), site.ROOT_TOKEN)
        self.client = self._new_client()
        self._complete(self._onboard())
        for team in site.TEAMS:
            _Worker(self, (team,), slots=200, token=site.ROOT_TOKEN)
        self.run_for(2)
        first = self.now().replace(microsecond=0) + timedelta(seconds=2 * PERIOD_S)
        first -= timedelta(seconds=first.second % PERIOD_S)
        self._times = [first + timedelta(seconds=PERIOD_S * at) for at in range(TIME_COUNT)]
        self._complete(self.client.apply_jobs(map(self._definition, self._jittered)))
        self.run_for(self._seconds_of(first) - self.world.now - 1)

    def random_steps(self):
        rng = self.rng
        faults = rng.sample((*FAULTS, _stall_connections, _hold_answers), rng.choice((0, 1, 2, 2)))
        users = [self._keep_triggering() for _ in range(rng.randint(1, 3))]
        users += [self._keep_editing(), *([self._move_once()] if self._has_shards else [])]
        self._actions += map(self.endpoint.loop.spawn, users)
        end = self.world.now + PERIOD_S * TIME_COUNT
        while self.world.now < end:
            self.run_for(rng.uniform(0, 8))
            if faults and self.world.now >= self._calm_time:
                self._strike_after_a_trigger(rng.choice(faults))

    def recover(self):
        self.faulty = False
        self._expect(self._actions_done, "Waits: a trigger or a wait never returns")
        accepted = [work for work in self.works.values() if work.run]
        self._expect(lambda: all(work.ends for work in accepted), "Triggers: one never runs")
        count = len(self._jittered) * TIME_COUNT
        self._expect(lambda: len(self.fired) >= count, "Jitter: a time never runs")
        self.run_for(2)  # A doubled trigger may have a delay.
        for work in self.works.values():
            self._judge_trigger(work)
        self._judge_times()
        self.run_for(0)

    # Applications

    def _new_client(self):
        return AsyncClient(self.endpoint.pool(), timeout=simulation.RECOVER_WITHIN)

    async def _onboard(self):
        policies = [NamespacePolicy(team, [team]) for team in site.TEAMS]
        await self.client.apply_access(AccessPolicy(namespaces=policies))
        await self.client.apply_jobs(map(_job, TASKS))
        if self._has_shards:
            await self.client.add_shard(port_offset=100)

    def _definition(self, job):
        """It keeps only one run, so that runs are evicted while waits are open."""
        end = self._times[-1] + timedelta(seconds=1)
        return _job(
            job.name,
            schedules=[Cron(f"*/{PERIOD_S} * * * * *", start_time=self._times[0], end_time=end)],
            jitter=timedelta(seconds=job.jitter_s),
            misfire_grace=timedelta(seconds=job.grace_s),
            latest_only=False,
            keep_runs=1,
            description=f"version {self.number()}",
        )

    async def _keep_editing(self):
        """An edit puts its job into the firing order again."""
        while self.faulty:
            await asyncio.sleep(self.rng.uniform(0, 3))
            await self.client.apply_job(self._definition(self.rng.choice(self._jittered)))

    async def _keep_triggering(self):
        rng, client = self.rng, self._new_client()
        pauses = rng.sample(PAUSES, 3)
        async with asyncio.TaskGroup() as waits:
            while self.faulty:
                works = []
                for _ in range(rng.randint(1, 4)):
                    together = (self._trigger(client) for _ in range(rng.choice((1, 1, 1, 3))))
                    works += await asyncio.gather(*together)
                    await asyncio.sleep(rng.choice(pauses))
                if accepted := [work for work in works if work.run]:
                    chosen = rng.sample(accepted, rng.randint(1, len(accepted)))
                    waits.create_task(self._wait(client, chosen))
                await asyncio.sleep(rng.uniform(0, 1.5))

    async def _trigger(self, client):
        rng = self.rng
        job = MISSING if rng.random() < 0.05 else rng.choice(TASKS)
        work = Work(self.number(), job, rng.choice(FATES), rng.choice((0, 0, 0.3, 2.5)))
        self.works[work.number] = work
        self.note(f"{work} is sent: {work.fate}")
        delay = rng.choice((None, None, None, 0.5))
        try:
            work.run = await client.trigger(job, payload=b"%d" % work.number, delay=delay)
        except NotFound:
            assert job == MISSING, f"Triggers: {work} is refused"
        else:
            assert work.run.job == job, f"Triggers: {work} is answered with {work.run.name}"
            self.note(f"{work} is {work.run.name}")
        return work

    async def do_work(self, work, ctx):
        work.calls.add((ctx.run, ctx.idempotency_key))
        await asyncio.sleep(work.duration)
        if work.fate == "fail once" and ctx.attempt == 1:
            raise RetryLater(0.1)
        if work.fate == "fail":
            work.ends[b""] = self.world.now
            raise AttemptFailed("on purpose", retryable=False)
        result = b"%d" % self.number()
        work.ends[result] = self.world.now
        return result

    async def _wait(self, client, works):
        began, timeout = self.world.now, self.rng.choice((None, None, 1))
        self.note(f"a wait for {', '.join(map(str, works))}")
        try:
            runs = await client.wait_for_runs([work.run for work in works], timeout)
        except WaitTimeout as error:
            assert self.world.now >= began + timeout - 0.001, "Waits: one times out early"
            runs = error.runs
        else:
            assert all(run.state.is_final for run in runs), "Waits: one returns before the end"
        self._judge_wait(works, runs, began)

    # Faults

    def _strike_after_a_trigger(self, fault):
        count = len(self.works)
        self.run_until(lambda: len(self.works) > count, 2)
        self.run_for(self.rng.choice((0, 0.01)) * self.rng.random())
        first = self.world.now
        self.cluster.focus = self.rng.choice(self.cluster.live)
        self.inject(fault)
        self.cluster.focus = self.cluster.home
        self._faults.append([first, max(self._calm_time, first) + AFTERMATH])

    async def _move_once(self):
        await asyncio.sleep(self.rng.uniform(0, PERIOD_S * TIME_COUNT - 4))
        team, span = self.rng.choice(site.TEAMS), [self.world.now, math.inf]
        self._faults.append(span)
        move = await self.client.wait_for_move(await self.client.move_namespaces([team], to=1))
        self.note(f"the move of {team} is {move.state} {move.detail}")
        span[1] = self.world.now + AFTERMATH

    def _is_calm(self, since, until):
        return not any(first <= until and since <= last for first, last in self._faults)

    # The verdict

    def _judge_trigger(self, work):
        runs = sorted(run for run, _ in work.calls)
        if runs != ([work.run.name] if work.run else []):
            self.fail(f"Triggers: {work} ran as {sorted(work.calls)}")

    def _judge_wait(self, works, runs, began):
        now = self.world.now
        if [run.name for run in runs] != [work.run.name for work in works]:
            self.fail(f"Waits: the one for {works[0]} returns other runs")
        # A client notices a stalled channel only when it next uses it, which can be much later.
        is_calm = self._is_calm(began, now) and not self.endpoint.stalls
        ends = []
        for work, run in zip(works, runs, strict=True):
            ends.append(max(began, min(work.ends.values(), default=math.inf)))
            state = RunState.FAILED if work.fate == "fail" else RunState.SUCCEEDED
            if run.state.is_final and not (run.state is state and run.result in work.ends):
                self.fail(f"Waits: {work} is returned as {run.state} with {run.result}")
            if is_calm and not run.state.is_final and now > ends[-1] + HEARD_WITHIN:
                self.fail(f"Waits: one has missed the end of {work}")
        if is_calm and now > max(ends) + HEARD_WITHIN:
            self.fail(f"Waits: the one for {works[0]} returns {now - max(ends):.3f} s late")

    def _judge_times(self):
        due = {
            (job, time): self._seconds_of(time) + job.delay_s
            for job in self._jittered
            for time in self._times
        }
        every = [*sorted(due.values()), math.inf]
        for (job, time), due_s in due.items():
            calls, name = self.fired[job.name, time], f"{job.name} for {time:%T}"
            if len({key for _, key in calls}) != 1:
                self.fail(f"Jitter: {name} has the calls {calls}")
                return
            start = calls[0][0]
            if start < due_s:
                self.fail(f"Jitter: {name} starts {due_s - start:.3f} s early")
            # It fires at the latest with the last job that it may wait for, which can be itself.
            wait_s = min(GROUP_S, job.grace_s / 4)
            latest = every[bisect_right(every, due_s + wait_s + 0.001) - 1]
            if start > latest + LATENCY and self._is_calm(due_s, start):
                self.fail(f"Jitter: {name} starts {start - due_s:.3f} s late")

    def _seconds_of(self, time):
        """The simulation's seconds at a wall time."""
        return round(self.world.now + (time - self.now()).total_seconds(), 2)

    def _complete(self, coroutine):
        self._expect(self.endpoint.loop.spawn(coroutine).done, "a request is never answered")

    def _expect(self, condition, message):
        if not self.run_until(condition):
            self.fail(message)
        self.run_for(0)


def _job(name, **fields):
    return Job(
        name=name,
        handler="one",
        queue=site.team_of(name),
        overlap_policy="ALLOW",
        lease_duration=timedelta(seconds=10),
        retry_policy=RetryPolicy(max_attempts=10, initial_backoff=timedelta(seconds=1)),
        **fields,
    )


def _stall_connections(sim):
    sim.endpoint.stall()


def _hold_answers(sim):
    seconds = sim.lasting()
    for connection in sim.endpoint.connections():
        connection.down.hold(seconds)
