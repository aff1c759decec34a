"""Histories with undone work on both sides of each bound: 20 runs, 100 periods and 1,000 rows.

One team's runs fail in bulk, while it cancels repairs, sets keys again and dismisses rows. The
expected list comes from requests and handler calls alone. Each step checks one rule of problems.md:

    Repairable    A plan refuses no row, and a repair does each row's work once, with its input.
    Dismissed     A dismissal removes exactly the rows that it selects, and adds none.
    Settled       Only the same work takes a row off the list, or ends its failure.
    Worded        The text of a cancellation changes nothing.

Most seeds lower the two larger bounds, since 1,000 failures take seconds.
"""

import asyncio
import random
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace
from typing import NamedTuple

from tests.scheduler_sim.simulation import Violation
from tests.support.bounds import lowered
from tocsin import Permanent, Trigger, Worker
from tocsin.testing import Cluster
from tocsin_node.core import endings

SEND, CHARGE, RECEIPT = "default/send", "default/charge", "default/receipt"
TICK, EXPORT = "default/tick", "default/export"
LISTED_JOBS = SEND, RECEIPT, TICK, EXPORT
MINUTE = timedelta(minutes=1)
RUNS_PER_JOB = 20
POLICY_TEXTS = endings.REPLACED, endings.LAPSED


class Scale(NamedTuple):
    rows: int
    periods: int
    retries: int


REAL, SMALL = Scale(1_000, 100, 100), Scale(30, 4, 3)


def play(seed, *, scale=None, steps=None, verbose=False):
    """Returns the finished history, or raises Violation."""
    rng = random.Random(f"sizes {seed}")
    scale = scale or (REAL if rng.random() < 0.1 else SMALL)
    bounds = {
        "rules.undone_work.undone.ENTRIES_MAX": scale.rows,
        "rules.undone_work.undone_runs.RETRIES_MAX": scale.retries,
        "rules.pipelines.unrepaired.PERIODS_MAX": scale.periods,
    }
    if steps is None:
        steps = [*rng.sample(FAILURES, 2), *rng.choices(FAILURES + REQUESTS * 2, k=6)]
    history = Sizes(seed, rng, scale, verbose)
    with lowered(bounds):
        asyncio.run(history.play(steps))
    return history


class Call(NamedTuple):
    job: str
    time: object  # the scheduled one, if any
    started: object
    input: object


class Sizes:
    def __init__(self, seed, rng, scale, verbose):
        self.rng, self.scale = rng, scale
        self.owed = {}  # by run, its failed call
        self.keys = {}  # by run
        self.broken = {EXPORT}
        self.fails_every = 1  # of the minutes of `TICK`
        # What the search reports about each seed.
        self.history = SimpleNamespace(starts=[])
        self.cluster = SimpleNamespace(log=SimpleNamespace(term=1))
        self._seed, self._verbose = seed, verbose
        self._first_calls, self._successes, self._written_off = {}, Counter(), set()
        self._faults = []

    def around(self, *bounds):
        return self.rng.choice(bounds) + self.rng.choice((-1, 0, 1, 5))

    def owed_by(self, job):
        return [run for run, call in self.owed.items() if call.job == job]

    def write_off(self, runs):
        for run in runs:
            del self.owed[run]
            self._written_off.add(run)

    async def play(self, steps):
        async with Cluster.embedded(now="2027-03-01T00:00:10Z", patience=600) as self.site:
            self.client = self.site.client
            await self._deploy()
            for step in steps:
                if self._verbose:
                    print(self.site.now, step.__name__, len(self.owed), "rows")
                rule = await step(self)
                await self._review(rule, step.__name__)
            await self._finish()

    async def _deploy(self):
        worker = Worker(slots=200)
        worker.add_handler("work", self._work)
        worker.add_handler("hear", self._hear)
        await self.site.serve(worker)
        apply = self.client.apply_job
        for name in SEND, CHARGE:
            await apply(name, handler="work", overlap="allow")
        await apply(RECEIPT, handler="work", overlap="allow", after=[CHARGE])
        await apply(TICK, handler="work", cron="* * * * *", overlap="allow", latest_only=False)
        await apply(EXPORT, handler="work", cron="1 0 1 3 *")
        await apply("default/pager", handler="hear", notify_on=["recovered"], overlap="allow")
        await self.site.advance(MINUTE)

    async def _work(self, ctx, number: int = 0):
        call = Call(ctx.job, ctx.nominal_time, self.site.now, (number, ctx.idempotency_key))
        self.history.starts.append(call)
        if self._first_calls.setdefault(ctx.run, call).input != call.input:
            self._faults.append(("Repairable", f"{ctx.run} has other input or another key"))
        if ctx.run in self._written_off:
            self._faults.append(("Dismissed", f"{ctx.run} runs although it was written off"))
        if ctx.job in self.broken and not (call.time and call.time.minute % self.fails_every):
            self.owed[ctx.run] = call
            raise Permanent("on purpose")
        self.owed.pop(ctx.run, None)
        self._successes[ctx.job, call.time or ctx.run] += 1

    async def _hear(self, ctx):
        if ctx.event.undone_count or (ctx.event.job == EXPORT and self.owed_by(EXPORT)):
            self._faults.append(("Settled", f"{ctx.event.run} sends `recovered` for other work"))

    async def _review(self, rule, step):
        await self.site.advance(timedelta(seconds=1))
        listed = {row.run or row.kind for row in await self.client.list_undone("default")}
        if lost := self.owed.keys() - listed:
            self._faults.append((rule, f"{len(lost)} rows have left, such as {min(lost)}"))
        if added := listed - self.owed.keys():
            self._faults.append((rule, f"{len(added)} rows are not owed, such as {min(added)}"))
        counts = [(await self.client.get_job(name)).undone_count for name in LISTED_JOBS]
        if sum(counts) != len(self.owed):
            self._faults.append((rule, f"the jobs count {counts}, and {len(self.owed)} are owed"))
        plan = await self.client.repair_undone("default/", validate_only=True)
        if plan.run_count != len(self.owed):
            reasons = {each.reason for each in plan.steps if each.action != "retry"}
            self._faults.append(("Repairable", f"a plan has {plan.run_count} runs: {reasons}"))
        for broken_rule, text in self._faults:
            raise Violation(f"seed {self._seed}: {broken_rule}: after {step}, {text}")

    async def _finish(self):
        self.broken.clear()
        await self.client.repair_undone("default/")
        await self.site.advance(MINUTE)
        if self.owed:
            self._faults.append(("Repairable", f"{min(self.owed)} is still undone"))
        if repeated := [work for work, count in self._successes.items() if count > 1]:
            self._faults.append(("Repairable", f"{repeated[0]} has succeeded twice"))
        await self._review("Repairable", "the last repair")

    async def trigger(self, job, keys):
        first = len(self._first_calls) + 1
        triggers = [
            Trigger(job, key=key, args={"number": first + at}) for at, key in enumerate(keys)
        ]
        await self.client.trigger_many(triggers)
        await self.site.advance(timedelta(seconds=1))

    async def failing(self, job, work):
        self.broken.add(job)
        await work
        self.broken.remove(job)


# Steps. Each returns the rule that a difference in the list would break.


async def fail_timers(sim):
    keys = [f"key-{number}" for number in range(sim.around(RUNS_PER_JOB, sim.scale.rows))]
    await sim.failing(SEND, sim.trigger(SEND, keys))
    async for run in sim.client.list_runs(SEND):
        sim.keys[run.name] = run.key
    return "Settled"  # Earlier runs may have had these keys.


async def fail_followers(sim):
    count = sim.around(RUNS_PER_JOB, sim.scale.rows)
    await sim.failing(RECEIPT, sim.trigger(CHARGE, [None] * count))
    return "Repairable"


async def fail_times(sim):
    sim.fails_every = sim.rng.choice((1, 1, 2))
    count = sim.around(RUNS_PER_JOB, sim.scale.rows) * sim.fails_every
    await sim.failing(TICK, sim.site.advance(count * MINUTE))
    return "Repairable"


async def cancel_a_repair(sim):
    await sim.client.pause_queue("default")
    await sim.client.repair_undone("default/")
    runs = list(sim.owed)
    for start in range(0, len(runs), 1_000):
        await sim.client.cancel_runs(
            runs[start : start + 1_000], sim.rng.choice(POLICY_TEXTS), check=False
        )
    await sim.client.resume_queue("default")
    return "Repairable"


async def do_other_work(sim):
    """It also pushes the listed runs out of each job's history."""
    for job in SEND, CHARGE:
        await sim.trigger(job, [f"key-{number}" for number in range(sim.around(RUNS_PER_JOB))])
    sim.broken.discard(EXPORT)
    await sim.trigger(EXPORT, [None])
    return "Settled"


async def cancel_a_key(sim):
    if runs := sim.owed_by(SEND):
        key = sim.keys[sim.rng.choice(runs)]
        await sim.client.cancel_by_key(SEND, key)
        sim.write_off([run for run in runs if sim.keys[run] == key])
    return "Settled"


async def cancel_with_a_text(sim):
    """A person's own cancellation of a timer leaves no row, whatever its reason says."""
    run = await sim.client.trigger(SEND, delay="1d")
    await sim.client.cancel_runs([run.name], endings.REPLACED, check=False)
    return "Worded"


async def dismiss_runs(sim):
    runs = sim.owed_by(sim.rng.choice((TICK, TICK, SEND, RECEIPT)))
    for run in runs[:: sim.rng.choice((1, 2))][: sim.around(sim.scale.periods)]:
        await sim.client.dismiss(sim.owed[run].job, run=run)
        sim.write_off([run])
    return "Dismissed"


async def dismiss_a_period(sim):
    """With a start, it selects no triggered run."""
    job, end = sim.rng.choice((TICK, SEND, RECEIPT)), sim.site.now
    start = end - sim.rng.choice((5, 25, 100_000)) * MINUTE
    await sim.client.dismiss(job, from_time=start, to_time=end)
    times = {run: sim.owed[run].time for run in sim.owed_by(job)}
    sim.write_off([run for run, time in times.items() if time and start <= time <= end])
    return "Dismissed"


async def dismiss_a_job(sim):
    """A run that fails in the same instant is new work."""
    job = sim.rng.choice((SEND, RECEIPT))
    await sim.client.dismiss(job)
    sim.write_off(sim.owed_by(job))
    await sim.failing(RECEIPT, sim.trigger(CHARGE, [None]))
    return "Dismissed"


FAILURES = fail_timers, fail_followers, fail_times
REQUESTS = (
    *(cancel_a_repair, do_other_work, cancel_a_key, cancel_with_a_text),
    *(dismiss_runs, dismiss_a_period, dismiss_a_job),
)
