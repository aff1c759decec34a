"""The requests of twin seeds. To add a story, list it in `STORIES`.

The work that a story leads to must not depend on timing. So a schedule has an end, and handlers
are only broken or fixed while no run can start.
"""

import asyncio
import json
import random
from collections import Counter
from dataclasses import replace
from datetime import timedelta

from tests.product_sim import site
from tests.product_sim.definitions import seconds
from tocsin import Calendar, Snooze
from tocsin.errors import ApiError
from tocsin.schedule import Cron
from tocsin.types import After, Job, Need, RetryPolicy

HOUR = timedelta(hours=1)
STARTS_WITHIN = 40  # seconds
LOSSLESS = ("ALLOW", "QUEUE_ALL", "QUEUE_ONE", "PER_KEY")  # overlap policies


class Episode:
    """One story of one team, with jobs of its own.

    Attributes:
        work: counts each outcome of each piece of work, which is a trigger or a scheduled time.
    """

    def __init__(self, sim, number):
        self.sim = sim
        self.rng = random.Random(f"episode {number} {sim.seed}")
        self.story = self.rng.choice(STORIES)
        self.team = self.rng.choice(site.TEAMS)
        self.name = f"{self.team}/e{number}"  # its first job, and the prefix of the others
        self.work = Counter()
        self.was_refused = False
        self.is_broken = False  # whether the first job's handler fails
        self._duration = self.rng.choice((0, 0.3, 1.5))
        self._times = {}  # the label of each scheduled time
        self._pieces = {}  # by run
        self._trigger_count = 0

    async def play(self):
        self.sim.note(f"{self.name}: {self.story.__name__}")
        await self.story(self, self.rng)
        await self.sim.settle()
        assert self.work or self.was_refused, f"{self.name} did nothing"

    # For stories

    async def call(self, method, *args, **kwargs):
        """Returns None after a refusal."""
        reply = await self._send(method, *args, **kwargs)
        await self.sim.variation.between(self.sim, self.team)
        return reply

    def refused(self, reason):
        self.sim.note(f"refused: {reason}")
        assert self.sim.variation.may_refuse(reason), f"{self.name} is refused: {reason}"
        self.was_refused = True

    def job(self, suffix="", *, attempts=2, backoff=1, **fields):
        wait = seconds(backoff)
        return Job(
            name=self.name + suffix,
            handler="one",
            queue=self.team,
            payload=b"{}",
            misfire_grace=HOUR,
            retry_policy=RetryPolicy(max_attempts=attempts, initial_backoff=wait, max_backoff=wait),
            **fields,
        )

    async def trigger(self, fate="succeed", **options):
        """Returns the label of the piece of work."""
        self._trigger_count += 1
        label = f"trigger {self._trigger_count}"
        payload = json.dumps({"label": label, "fate": fate}).encode()
        await self.call("trigger", self.name, payload=payload, **options)
        return label

    def called_runs(self):
        return list(self._pieces)

    async def fire(self, jobs, count):
        """Gives jobs `count` times on even seconds, and waits until those have passed."""
        now = self.sim.now().replace(microsecond=0)
        start = now + seconds(4 - now.second % 2)
        times = [start + seconds(2 * at) for at in range(count)]
        for time in times:
            self._times[time] = f"time {len(self._times)}"
        for job in jobs:
            step = 1 if job.exclusions else 2
            cron = Cron(f"*/{step} * * * * *", start_time=start, end_time=times[-1] + seconds(1))
            await self._send("apply_job", job if job.after else replace(job, schedules=[cron]))
        await self.sim.variation.between(self.sim, self.team)
        await asyncio.sleep((times[-1] - self.sim.now()).total_seconds() + 1)

    async def await_outcome(self, label, outcome):
        """Waits for an outcome. That it came before the next request is part of the work."""
        deadline = self.sim.world.now + STARTS_WITHIN
        while self.sim.world.now < deadline:
            if self.work[self.name, label, "", outcome]:
                self.work[self.name, label, "", "awaited"] += 1
                return
            await asyncio.sleep(0.25)

    # For workers

    async def handle(self, context, payload):
        order = json.loads(payload)
        fate = order.get("fate")
        labels = [order["label"]] if order else self._covered(context)
        self._pieces[context.run] = labels
        await asyncio.sleep(self._duration)
        if fate == "snooze" and context.snooze_count < 3:
            raise Snooze(1)
        if fate == "fail halfway":
            await context.save_checkpoint_async(b"halfway")
        fails = fate == "fail" or (fate in ("fail once", "fail halfway") and context.attempt == 1)
        fails |= self.is_broken and context.job == self.name
        outcome = "failed" if fails else "succeeded"
        self.work.update((context.job, label, context.part, outcome) for label in labels)
        if fails:
            raise ConnectionError

    def receive(self, event):
        labels = self._pieces.get(event.run, ["a run without a handler call"])
        self.work.update((event.job, label, "", str(event.kind)) for label in labels)

    def _covered(self, context):
        if context.covers_from is None:
            return ["after a trigger"]
        first, last = context.covers_from, context.covers_to
        return [label for time, label in self._times.items() if first <= time <= last]

    async def _send(self, method, *args, **kwargs):
        self.sim.note(f"{self.team}: {method} {args} {kwargs}")
        try:
            return await getattr(self.sim.clients[self.team], method)(*args, **kwargs)
        except ApiError as error:
            self.refused(f"{error.reason}: {error.message}")
            return None


async def triggers(episode, rng):
    """Triggers and timers with various fates. The failed ones may be retried."""
    overlap = rng.choice(LOSSLESS)
    parts = 0 if overlap == "PER_KEY" else rng.choice((0, 0, 3))
    await episode.call("apply_job", episode.job(overlap_policy=overlap, parts=parts))
    if rng.random() < 0.3:
        follower = episode.job("-then", after=[After(episode.name)], overlap_policy="ALLOW")
        await episode.call("apply_job", follower)
    for number in range(rng.randint(2, 5)):
        fate = rng.choice(("succeed", "fail", "fail once", "snooze"))
        key = rng.choice(({}, {"key": f"order-{number}"}))
        await episode.trigger(fate, delay=rng.choice((None, 1, 5)), **key)
    if rng.random() < 0.5:
        await episode.sim.settle()
        await episode.call("retry_matching", "state=FAILED", episode.name)


async def changed_timers(episode, rng):
    """Distant timers are replaced or cancelled by key."""
    await episode.call("apply_job", episode.job(overlap_policy=rng.choice(LOSSLESS)))
    keys = [f"order-{number}" for number in range(rng.randint(2, 4))]
    for key in keys:
        await episode.trigger(key=key, delay=HOUR)
    await episode.call("cancel_by_key", episode.name, keys.pop())
    for key in keys:
        await episode.trigger(rng.choice(("succeed", "fail")), key=key, delay=1)


async def correction(episode, rng):
    """A job with waiting retries is held, edited and tried out. Then their backoffs are ended.

    Retries with a checkpoint keep their definition, because the edit changes the payload.
    """
    fate = rng.choice(("fail once", "fail halfway"))
    await episode.call("apply_job", episode.job(overlap_policy="ALLOW", backoff=3_600))
    for label in [await episode.trigger(fate) for _ in range(rng.randint(1, 5))]:
        await episode.await_outcome(label, "failed")
    failed = episode.called_runs()
    await episode.call("pause_job", episode.name, hold=True)
    corrected = replace(episode.job(overlap_policy=rng.choice(LOSSLESS)), payload=b'{"fixed": 1}')
    await episode.call("apply_job", corrected)
    await episode.await_outcome(await episode.trigger(ignore_pause=True), "succeeded")
    await episode.call("resume_job", episode.name, skip=True)
    for run in failed:  # A variation may have hidden the run from its team.
        await episode.sim.clients["admin"].reschedule_run(run, delay=0)


async def outage(episode, rng):
    """Scheduled times fail and are repaired. The repair may wait while further times fire."""
    began = episode.sim.now()
    job = episode.job(overlap_policy=rng.choice(LOSSLESS), backoff=rng.choice((1, 5)))
    if rng.random() < 0.5:
        odd = Calendar(name=f"{episode.name}-odd", crons=["1-59/2 * * * * *"])
        await episode.call("create_calendar", odd)
        job = replace(job, exclusions=[odd.name])
    need = Need(job.name, on_failure="fail")
    links = rng.choice(({}, {"after": [After(job.name)]}, {"needs": [need]}))
    jobs = [job, episode.job("-then", overlap_policy="ALLOW", **links)] if links else [job]
    episode.is_broken = True
    await episode.fire(jobs, rng.randint(2, 5))
    await episode.sim.settle()
    episode.is_broken = False
    await episode.call("pause_queue", episode.team, kind="NAMESPACE")
    plan = await episode.call("repair_undone", job.name, from_time=began)
    if plan and any(step.action == "refuse" for step in plan.steps):
        episode.refused("UNKNOWN_TIMES")
    if rng.random() < 0.7:
        await episode.fire([job], rng.randint(1, 4))
    await episode.call("resume_queue", episode.team, kind="NAMESPACE", force=True)


STORIES = (triggers, triggers, changed_timers, correction, outage, outage)
