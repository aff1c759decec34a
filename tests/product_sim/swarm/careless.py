"""The careless twin: the obvious code must do the same work as code that sets every option.

Two teams live through one seeded history. Both then follow the list of undone work to its end.
Each date, scheduled time and accepted trigger must have had its effect once, judged by the calls
of the handlers and their arguments.

It uses the public test cluster, so that it also runs with an earlier release:

    python tests/product_sim/swarm/careless.py SEED...
"""

import asyncio
import logging
import random
import sys
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

from tocsin import Context, Permanent, Snooze, Worker
from tocsin.testing import Cluster

START = datetime(2027, 3, 22, 12, 5, tzinfo=UTC)  # Europe changes its clocks on the 28th.
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
CUSTOMERS = ["acme", "globex"]
ZONES = ["Europe/Berlin", "America/New_York", "Asia/Tokyo", "UTC"]
SCHEDULED = ["bill", "export", "meter"]
JOBS = [*SCHEDULED, "report", "remind"]
EVERY_TIME = {"misfire": "all", "overlap": "queue_all"}
CAREFUL = {
    "bill": EVERY_TIME | {"min_parts": 1},
    "export": EVERY_TIME,
    "meter": EVERY_TIME,
    "report": {"latest_only": False},
    "remind": {"overlap": "allow"},
}
REPAIRS_MAX = 12


class Team:
    """An application. A careless one sets no option that its work does not need."""

    def __init__(self, play, name):
        self.play, self.name, self.is_careful = play, name, name == "careful"
        self.effects = Counter()
        self.attempted = set()
        self.accepted = set()  # the effects that its triggers have asked for
        self.due_times = {}  # of the newest reminder with each key
        self.worker = None

    def work(self, job, *arguments):
        effect = job, *arguments
        self.attempted.add(effect)
        fate = self.play.fates.get(job)
        if fate == "hangs" or self.play.slow_customer in arguments:
            raise Snooze(6 * 3_600)  # A handler that really hangs makes virtual days slow.
        if fate == "fails":
            raise Permanent("broken")
        if fate in arguments:
            raise Permanent("card expired")
        self.effects[effect] += 1

    def application(self):
        play, work = self.play, self.work
        worker = Worker(app=self.name, namespace=self.name, queue=self.name, tz=play.zone)
        options = CAREFUL if self.is_careful else {job: {} for job in JOBS}
        nightly = {"cron": f"0 {play.hour} * * *"}

        async def customers():
            return [] if play.is_source_broken else CUSTOMERS

        @worker.job(**nightly, parts=customers, params={"day": "today"}, **options["bill"])
        async def bill(ctx: Context, day: date):
            work("bill", day, ctx.part)

        @worker.job(after=[bill], params={"day": "today"}, **options["report"])
        async def report(day: date):
            work("report", day)

        @worker.job(**nightly, params={"day": "today", "only": ""}, **options["export"])
        async def export(day: date, only: str):
            work(*(("export", day) if not only else ("export-one", only)))

        @worker.job(cron=f"*/{play.meter_minutes} * * * *", tz="UTC", **options["meter"])
        async def meter(ctx: Context):
            work("meter", ctx.nominal_time)

        @worker.job(**options["remind"])
        async def remind(customer: str, number: int):
            work("remind", customer, number)

        return worker

    async def deploy(self):
        await self.application().sync_async(self.play.client)

    async def start_worker(self):
        self.worker = self.application()
        await self.play.cluster.serve(self.worker)

    async def pause(self, job):
        options = {"hold": True} if self.is_careful else {}
        await self.play.client.pause_job(f"{self.name}/{job}", **options)

    async def remind(self, customer, number, delay):
        """The key is the customer, unless that would move a reminder which is not yet due."""
        now = self.play.cluster.now
        would_move = self.due_times.get(customer, now) > now
        key = f"{customer}-{number}" if self.is_careful or would_move else customer
        self.due_times[key] = now + delay
        arguments = {"customer": customer, "number": number}
        await self.play.client.trigger(f"{self.name}/remind", args=arguments, key=key, delay=delay)
        self.accepted.add(("remind", customer, number))

    async def export_one(self, number):
        await self.play.client.trigger(f"{self.name}/export", params={"only": f"order-{number}"})
        self.accepted.add(("export-one", f"order-{number}"))


class Play:
    def __init__(self, seed, cluster, *, verbose):
        self.seed, self.rng, self.verbose = seed, random.Random(seed), verbose
        self.cluster, self.client = cluster, cluster.client
        self.zone, self.hour = self.rng.choice(ZONES), self.rng.randrange(24)
        self.meter_minutes = self.rng.choice((20, 30))
        self.fates = {}  # by job: "fails", "hangs", or the customer for whom it fails
        self.slow_customer = None  # The work for this customer hangs.
        self.teams = [Team(self, "careless"), Team(self, "careful")]
        self.trace = []
        self._number = 0

    @property
    def is_source_broken(self):
        """In odd seeds, trouble with all of the billing also empties the list of customers."""
        return self.seed % 2 == 1 and self.fates.get("bill") in ("fails", "hangs")

    def note(self, text):
        self.trace.append(f"{self.cluster.now:%m-%d %H:%M} {text}")
        if self.verbose:
            print(self.trace[-1])

    async def each(self, step, *arguments):
        for team in self.teams:
            await step(team, *arguments)

    async def live(self, length):
        """Lets time pass, with an edit or some triggers on the way."""
        share = self.rng.random()
        await self.cluster.advance(timedelta(minutes=share * length // timedelta(minutes=1)))
        await self.rng.choice((self.edit, self.trigger, self.trigger))()
        await self.cluster.advance(timedelta(minutes=(1 - share) * length // timedelta(minutes=1)))

    async def edit(self):
        if self.rng.random() < 0.5:
            self.hour = self.rng.randrange(24)
        else:
            self.zone = self.rng.choice(ZONES)
        self.note(f"the nightly jobs move to {self.hour}:00 in {self.zone}")
        await self.each(Team.deploy)

    async def trigger(self):
        self._number += 1
        self.note(f"triggers {self._number}")
        for customer in CUSTOMERS:
            await self.each(Team.remind, customer, self._number, self.rng.randint(1, 5) * HOUR)
        await self.each(Team.export_one, self._number)

    async def workers_down(self):
        length = self.rng.choice((1, 2, 3, 6)) * DAY  # on both sides of 100 waiting times
        self.note(f"no workers for {length}")
        for team in self.teams:
            team.worker.drain()
        await self.live(length)
        await self.each(Team.start_worker)

    async def outage(self):
        length = self.rng.choice((5 * HOUR, DAY, 3 * DAY))
        self.note(f"the cluster is down for {length}")
        embedded = self.cluster._embedded

        async def restart():
            await embedded._kill("n1")
            embedded._base_ms += length // timedelta(milliseconds=1)
            embedded._start_node("n1")
            await embedded._elect("n1")

        await embedded.call(restart())

    async def trouble(self):
        jobs = self.rng.sample(JOBS, self.rng.randint(1, 3))
        self.fates = {job: self.rng.choice(("fails", "hangs", *CUSTOMERS)) for job in jobs}
        self.note(f"trouble: {self.fates}")
        await self.live(DAY)
        await self.trigger()
        await self.live(self.rng.choice((HOUR, DAY)))
        self.fates = {}

    async def pause(self):
        job, length = self.rng.choice(JOBS), self.rng.choice((1, 3)) * DAY
        self.note(f"{job} is paused for {length}")
        await self.each(Team.pause, job)
        before = [team.effects.copy() for team in self.teams]
        await self.live(length)
        for team, effects in zip(self.teams, before, strict=True):
            during = [each for each in team.effects - effects if each[0] == job]
            assert not during, f"{team.name} ran {during} during a pause"
            await self.client.resume_job(f"{team.name}/{job}")

    async def one_reminder_hangs(self):
        self.note("one customer's reminder hangs")
        self.slow_customer = "initech"
        await self.each(Team.remind, "initech", 0, timedelta(0))
        await self.each(Team.remind, "umbrella", 0, timedelta(minutes=1))
        await self.cluster.advance(timedelta(minutes=2))
        self.slow_customer = None
        for team in self.teams:
            assert team.effects["remind", "umbrella", 0], f"{team.name}: a reminder is held up"

    async def follow_the_list(self, team):
        for _ in range(REPAIRS_MAX):
            rows = await self.client.list_undone(f"{team.name}/")
            if not rows:
                return
            self.note(f"{team.name} repairs {len(rows)} rows")
            await self.client.repair_undone(f"{team.name}/")
            await self.cluster.advance(HOUR)
        raise AssertionError(f"{team.name} cannot finish {rows}")

    async def run(self):
        await self.each(Team.deploy)
        await self.each(Team.start_worker)
        first_day = await self._next_day()
        episodes = [self.workers_down, self.outage, self.trouble, self.pause]
        for episode in self.rng.sample(episodes, len(episodes)):
            await episode()
            await self.live(self.rng.choice((HOUR, 8 * HOUR)))
        await self.one_reminder_hangs()
        await self.cluster.advance(7 * HOUR)  # Snoozes end, and the last timers come due.
        for team in self.teams:
            await self.follow_the_list(team)
        await self.cluster.advance(timedelta(minutes=1))
        end_day = await self._next_day()
        for team in self.teams:
            self.judge(team, first_day, end_day)

    async def _next_day(self):
        """The date of the next nightly run. An edit may have moved it by a day."""
        job = await self.client.get_job("careful/export")
        return job.next_fire_time.astimezone(ZoneInfo(self.zone)).date()

    def judge(self, team, first_day, end_day):
        done = {each[1] for each in team.effects if each[0] == "export"}
        last_day = max([*done, end_day - 2 * DAY])
        days = [first_day + n * DAY for n in range((last_day - first_day).days + 1)]
        step = timedelta(minutes=self.meter_minutes)
        first_time = START.replace(minute=0) + step
        times = [first_time + n * step for n in range((self.cluster.now - first_time) // step + 1)]
        expected = Counter(
            [
                *(("bill", day, customer) for day in days for customer in CUSTOMERS),
                *((job, day) for job in ("report", "export") for day in days),
                *(("meter", time) for time in times),
                *team.accepted,
            ]
        )
        lost, extra = expected - team.effects, team.effects - expected
        problems = [
            f"{word} {_shown(each)}" for word, each in (("lost", lost), ("extra", extra)) if each
        ]
        assert not problems, f"{team.name}: {'; '.join(problems)}"


def _shown(effects):
    first = ", ".join(" ".join(map(str, each)) for each in list(effects)[:4])
    return f"{effects.total()} ({first})"


async def _play(seed, verbose):
    async with Cluster.embedded(now=START, patience=60) as cluster:
        played = Play(seed, cluster, verbose=verbose)
        try:
            await played.run()
        except AssertionError as error:
            cluster.handler_errors.clear()  # They are all part of the history.
            raise AssertionError("\n".join([f"seed {seed}: {error}", *played.trace])) from None
        return played


def play(seed, *, verbose=False):
    logging.disable(logging.CRITICAL)
    try:
        return asyncio.run(_play(seed, verbose))
    finally:
        logging.disable(logging.NOTSET)


if __name__ == "__main__":
    for each_seed in sys.argv[1:]:
        play(int(each_seed))
