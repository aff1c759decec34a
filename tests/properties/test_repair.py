"""One repair finishes any broken pipeline, as judged by what its handlers saw.

Each seed builds a random pipeline, and breaks it for some days around a clock change. A repair of
that period must then run each time that has not succeeded, after its inputs, and repeat no success.
TOCSIN_HISTORIES=25 runs 150 seeds, and TOCSIN_SEED=N one.
"""

import os
import random
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest

from tocsin import Cron, Job, MisfirePolicy, Need, OverlapPolicy, RetryPolicy, Worker
from tocsin.errors import Conflict
from tocsin.testing import Cluster

SEEDS = (
    [int(os.environ["TOCSIN_SEED"])]
    if "TOCSIN_SEED" in os.environ
    else range(6 * int(os.environ.get("TOCSIN_HISTORIES", "1")))
)
CHANGES = [
    ("America/New_York", "2027-03-14"),
    ("America/New_York", "2027-11-07"),
    ("Europe/Berlin", "2027-03-28"),
    ("Europe/Berlin", "2027-10-31"),
    ("Australia/Lord_Howe", "2027-04-04"),
]
CRONS = ["0 0 * * *", "30 1 * * *", "30 2 * * *", "0 */6 * * *", "0 2,14 * * *", "15 1-4 * * *"]
OVERLAPS = ["SKIP", "QUEUE_ONE", "QUEUE_ALL"]
DAY, INSTANT = timedelta(days=1), timedelta(seconds=1)


class History:
    def __init__(self, cluster, seed, zone):
        self.cluster, self.client = cluster, cluster.client
        self.rng, self.zone, self.start = random.Random(seed), ZoneInfo(zone), cluster.now
        self.jobs, self.times, self.paused = {}, {}, set()
        self.failure_rate = 0.0
        self.done = {}  # by job and time: whether its latest call succeeded
        self.early = []  # job and time of each call that lacked an input
        self.calls = []  # job and time of each call, for every time that it covered

    async def step(self, ctx, works):
        name = ctx.job.partition("/")[2]
        covered = await self.covered(name, ctx)
        fails = not works or self.rng.random() < self.failure_rate
        for at in covered:
            self.calls.append((name, at))
            self.done[name, at] = not fails
            # A run that covers several times may take the inputs of its last.
            has_inputs = self.has_inputs(name, at) or (
                any(need.only == "last" for need in self.jobs[name].needs)
                and self.has_inputs(name, at, last=ctx.covers_to)
            )
            if not has_inputs:
                self.early.append((name, at))
        if fails:
            raise RuntimeError("broken")

    async def covered(self, name, ctx):
        between = [at for at in self.times[name] if ctx.covers_from <= at <= ctx.covers_to]
        if len(between) == ctx.covers_count:
            return between
        # Some times in between were skipped.
        ranges = await self.client.list_occurrences(name)
        own = [each for each in ranges if each.run == ctx.run]
        return [
            at
            for at in between
            if at == ctx.nominal_time or any(r.from_time <= at <= r.to_time for r in own)
        ]

    def has_inputs(self, name, at, last=None):
        inputs = self.inputs(name, at, last)
        return all(self.done.get(each) for each in inputs if each[1] > self.start)

    def may_start_early(self, name):
        return any(need.if_skipped == "ignore" for need in self.jobs[name].needs)

    def inputs(self, name, at, last=None):
        before = max(each for each in self.times[name] if each < at)
        for need in self.jobs[name].needs:
            upstream = need.job.rpartition("/")[2]
            until = self.window_end(need, last if last and need.only == "last" else at)
            after = self.window_end(need, before)
            if need.match == "day":
                after = min(after, self.window_end(replace(need, offset=need.offset - DAY), at))
            earlier = [each for each in self.times[upstream] if each <= until]
            within = [each for each in earlier if each > after and need.only == "all"]
            yield from ((upstream, each) for each in within or earlier[-1:])

    def window_end(self, need, at):
        local = at.astimezone(self.zone)
        if need.match == "day":
            midnight = datetime.combine(local.date() + need.offset + DAY, time(), self.zone)
            return midnight.astimezone(UTC) - INSTANT
        return (local + need.offset).astimezone(UTC) if need.offset else at

    async def build(self):
        rng, worker = self.rng, Worker(slots=8)
        worker.add_handler("step", self.step)
        await self.cluster.serve(worker)
        for number in range(rng.randint(2, 5)):
            above = rng.sample(sorted(self.jobs), min(len(self.jobs), rng.randint(1, 2)))
            self.jobs[f"j{number}"] = Job(
                name=f"j{number}",
                handler="step",
                payload=Job.json(works=True),
                needs=[self.need(name) for name in above],
                needs_timeout=timedelta(hours=rng.choice([3, 24, 200])) if above else None,
                overlap_policy=OverlapPolicy["QUEUE_ALL" if above else rng.choice(OVERLAPS)],
                misfire_policy=MisfirePolicy[rng.choice(["LATEST", "ALL", "SKIP"])],
                start_deadline=rng.choice([None, None, timedelta(hours=1)]),
                keep_runs=rng.choice([1, 3, 100]),
                retry_policy=RetryPolicy(max_attempts=rng.choice([1, 1, 2])),
            )
            await self.set_schedule(f"j{number}")

    def need(self, name):
        rng = self.rng
        match = rng.choice(["time", "time", "day"])
        return Need(
            name,
            match=match,
            only=rng.choice(["all", "all", "last"]),
            offset=-DAY if match == "day" else rng.choice([0, 0, -1]) * DAY,
            if_skipped=rng.choice(["wait", "ignore"]),
            on_failure=rng.choice(["wait", "fail"]),
        )

    async def set_schedule(self, name):
        cron, now = Cron(self.rng.choice(CRONS), time_zone=self.zone.key), self.cluster.now
        past = [at for at in self.times.get(name, ()) if at <= now]
        preview = await self.client.preview(cron, after=now if past else now - 4 * DAY, count=70)
        self.times[name] = past + [fire.time for fire in preview.fires]
        await self.edit(name, schedules=[cron])

    async def edit(self, name, **changes):
        self.jobs[name] = replace(self.jobs[name], **changes)
        await self.client.apply_job(self.jobs[name])

    async def disturb(self):
        rng, client, name = self.rng, self.client, self.rng.choice(sorted(self.jobs))
        kinds = "fail fail pause pause resume outage edit edit schedule cancel again force repair"
        kind = rng.choice(kinds.split())
        print(self.cluster.now, kind, name)
        past = [at for at in self.times[name] if self.start < at < self.cluster.now]
        unfinished = [run for run in await self.cluster.runs(name) if not run.end_time]
        if kind == "fail":
            self.failure_rate = rng.choice([0, 0.3, 0.8])
        elif kind == "pause":
            await client.pause_job(name, hold=rng.random() < 0.5)
            self.paused.add(name)
        elif kind == "resume" and self.paused:
            await self.resume(rng.choice(sorted(self.paused)))
        elif kind == "outage":
            await client.pause_queue("default")
            await self.cluster.advance(rng.randint(2, 20) * 3_600)
            await self.cluster.kill_leader()
            await client.resume_queue("default")
        elif kind == "edit":
            await self.edit(name, payload=Job.json(works=rng.random() < 0.3))
        elif kind == "schedule" and name not in self.paused:
            await self.set_schedule(name)
        elif kind == "cancel" and unfinished:
            await client.cancel_runs([rng.choice(unfinished).name])
        elif kind == "force" and (waiting := [run for run in unfinished if run.awaits_needs]):
            await self.force(name, rng.choice(waiting))
        elif kind == "again" and past:
            at = rng.choice(past)
            try:
                await client.backfill(name, at, at, again=True, downstream=True)
            except Conflict:
                print("another backfill is active")
        elif kind == "repair" and past:
            await client.repair_undone(name, from_time=rng.choice(past))

    async def force(self, name, run):
        """Ignores a run's needs if one of them has failed. Its output then lacks that input."""
        is_failed = " failed" in run.state_reason and "blocked" not in run.state_reason
        if is_failed and len(list(self.inputs(name, run.nominal_time))) == run.covers_count == 1:
            await self.client.retry_runs([run.name], ignore_needs=True)

    async def resume(self, name):
        await self.client.resume_job(name, skip=self.rng.random() < 0.3)
        self.paused.remove(name)

    async def backfill_evicted_times(self, end):
        """A repair refuses a time that is neither listed nor stored, and advises this."""
        while True:
            period = {"from_time": self.start, "to_time": end}
            plan = await self.client.repair_undone("default/", **period, validate_only=True)
            step = next((each for each in plan.steps if each.action == "refuse"), None)
            if step is None:
                return
            assert step.reason.startswith("its run is no longer kept"), step
            await self.client.backfill(step.job, step.from_time, step.to_time, again=True)
            await self.cluster.advance(120)
            await self.client.repair_undone("default/", **period)
            await self.cluster.advance(120)

    async def remove_faults(self):
        self.failure_rate = 0
        for name in self.jobs:
            await self.edit(name, payload=Job.json(works=True))
        for name in sorted(self.paused):
            await self.resume(name)


@pytest.mark.parametrize("seed", SEEDS)
async def test_one_repair_leaves_every_time_processed_after_its_inputs(seed):
    zone, date = CHANGES[seed % len(CHANGES)]
    start = datetime.fromisoformat(f"{date}T00:07:00Z") - 2 * DAY
    async with Cluster.embedded(now=start) as cluster:
        history, client = History(cluster, seed, zone), cluster.client
        await history.build()
        print(
            f"seed {seed}", *(f"{job.name} {job.needs}" for job in history.jobs.values()), sep="\n"
        )
        while cluster.now < start + 4 * DAY:
            await history.disturb()
            await cluster.advance(history.rng.randint(1, 12) * 3_600)
        await history.remove_faults()
        await cluster.advance(120)

        end, done_before = cluster.now, dict(history.done)
        # A further run of a time that was asked for earlier, and has not succeeded, is still owed.
        owed = Counter(
            (run.name.split("/")[1], run.nominal_time)
            for run in await cluster.runs("default/")
            if "~" in run.name and run.state.name != "SUCCEEDED"
        )
        history.calls.clear()
        history.early.clear()
        await client.repair_undone("default/", from_time=start, to_time=end)
        if history.rng.random() < 0.3:
            await cluster.kill_leader()
        await cluster.advance(120)
        await history.backfill_evicted_times(end)

        calls = Counter(history.calls)
        assert [each for each in calls if calls[each] > 1 + owed[each]] == []
        assert [each for each in history.early if not history.may_start_early(each[0])] == []
        left = await client.repair_undone("default/", from_time=start, to_time=end)
        assert (left.steps, left.in_progress) == ((), False)
        assert [each for each in calls if done_before.get(each) and not owed[each]] == []
        wanted = [
            (job, at) for job in history.jobs for at in history.times[job] if start < at <= end
        ]
        assert [each for each in wanted if not history.done.get(each)] == []

        history.calls.clear()
        await cluster.advance(120)
        assert (left.complete, history.calls) == (True, [])
