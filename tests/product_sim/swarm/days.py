"""Day seeds: a daily pipeline is moved between hours and zones, around a change of the clocks.

Handlers record their `day`. The rules are those of guide/parameters.md, "The run's day", and of
guide/pipelines.md, "Run it for past days":

    Once      each day from the first to the last succeeds exactly once
    Follower  a job that runs after it gets the same days
    Inputs    a backfill publishes a day once, and only when both of its inputs exist
"""

import random
from collections import Counter, defaultdict
from datetime import UTC, date, datetime, timedelta

from tests.product_sim.restored import simulation
from tests.product_sim.restored.cluster import Worker
from tocsin import Cron, Job, Need, Param, Permanent

HOUR_MS = 3_600_000
ZONES = "UTC", "Europe/Berlin", "America/New_York", "Asia/Tokyo", "Pacific/Honolulu"
# The clocks change in New York or Berlin two or three days after each of these.
STARTS = (2028, 3, 10), (2028, 3, 23), (2028, 10, 27), (2028, 11, 2)
BILL, REPORT = "shop/bill", "shop/report"
INPUTS, PUBLISH = ("shop/orders", "shop/visits"), "shop/publish"
STEPS = 10


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    return Days(seed, verbose).play()


class _Worker(Worker):
    def _handler(self, name):
        async def handle(context, payload):
            self._sim.work(context.job, context.params["day"])

        return handle


class Days(simulation.Simulation):
    def __init__(self, seed, verbose):
        super().__init__(seed, False, verbose)
        rng = self.rng = random.Random(f"days {seed}")
        self.package = __package__
        self.days = defaultdict(list)  # by job, the days that have succeeded
        self._word = rng.choice(("today", "yesterday"))
        self._jitter = timedelta(hours=rng.choice((0, 0, 3)))
        self._zones = rng.sample(ZONES, rng.choice((1, 2, 5)))
        self._is_paused = False

    def start_workers(self):
        _Worker(self, simulation.QUEUES, slots=8, token=self.token)

    def work(self, job, text):
        self.note(f"{job} starts for {text}")
        if not text[0].isdigit():
            self.fail(f"Once: {job} got {text!r} for its day")
            return
        day = date.fromisoformat(text)
        if job in self.failing:
            raise Permanent("on purpose")
        if job == PUBLISH and any(day not in self.days[each] for each in INPUTS):
            self.fail(f"Inputs: {day} is published without one of its inputs")
        self.days[job].append(day)

    def random_steps(self):
        rng = self.rng
        start = datetime(*rng.choice(STARTS), tzinfo=UTC)
        self.pass_time(max(0, int(start.timestamp()) * 1_000 - self.now_ms))
        self._move()
        self.client.apply_job(self._job(REPORT, after=[BILL]))
        self.pass_time(30 * HOUR_MS)
        if rng.random() < 0.3:  # Several days await their repair while the job moves.
            self.failing.add(BILL)
            self.pass_time(72 * HOUR_MS)
        for _ in range(STEPS):
            rng.choice((self._move, self._move, self._move, self._break, self._pause))()
            self.pass_time(rng.choice((0, 1, 5, 11, 17)) * HOUR_MS + rng.randrange(HOUR_MS))
        self._check_days()
        self._backfill_inputs()

    def repair_after_a_move(self):
        """A fixed story, as few seeds leave several days undone when the zone moves."""
        self.move_to(Cron("0 23 * * *"))
        self.client.apply_job(self._job(REPORT, after=[BILL]))
        self.failing.add(BILL)
        self.pass_time(84 * HOUR_MS)
        self.move_to(Cron("0 5 * * *", "Asia/Tokyo"))
        self._check_days()

    def again_after_a_move(self):
        """A fixed story, in which the job keeps its times but they fall on other days."""
        self.move_to(Cron("0 23 * * *"))
        self.pass_time(84 * HOUR_MS)
        self.move_to(Cron("0 8 * * *", "Asia/Tokyo"))
        self.pass_time(HOUR_MS)
        billed = self.days.pop(BILL)
        self.command(f"job backfill {BILL} --from 2027-01-01T00:00Z --again --yes")
        self.pass_time(4 * HOUR_MS)
        again = sorted(self.days[BILL])
        self.require(again == billed, f"Once: billed {_text(billed)}, and again {_text(again)}")

    def _job(self, name, **fields):
        params = [Param("day", default=self._word)]
        return Job(name=name, handler="one", queue="red", params=params, keep_runs=2, **fields)

    def _move(self):
        rng = self.rng
        cron = Cron(f"{rng.choice((0, 30))} {rng.randrange(24)} * * *", rng.choice(self._zones))
        self.move_to(cron)

    def move_to(self, cron):
        self.note(f"{BILL} moves to {cron}")
        job = self._job(BILL, schedules=[cron], jitter=self._jitter)
        if self.rng.random() < 0.5:
            self.client.apply_job(job)
        else:
            self.client.apply_jobs([job])

    def _break(self):
        self.failing ^= {self.rng.choice((BILL, REPORT))}
        self.note(f"failing: {sorted(self.failing)}")

    def _pause(self):
        self.command(f"job {'resume' if self._is_paused else 'pause'} {BILL}")
        self._is_paused = not self._is_paused

    def _check_days(self):
        self.failing.clear()
        if self._is_paused:
            self._pause()
        self.pass_time(30 * HOUR_MS)
        for name in BILL, REPORT:
            self.command(f"job repair {name} --yes --no-wait")
            self.pass_time(4 * HOUR_MS)
        billed, reported = sorted(self.days[BILL]), sorted(self.days[REPORT])
        every = [billed[0] + timedelta(days=number) for number in range(len(billed))]
        self.require(billed == every, f"Once: billed {_text(billed)}")
        self.require(reported == billed, f"Follower: {_text(reported)} for {_text(billed)}")

    def _backfill_inputs(self):
        """Backfills both inputs of a new job, for periods before its creation that overlap."""
        rng, schedules = self.rng, [Cron("0 2 * * *")]
        for name in INPUTS:
            self.client.apply_job(self._job(name, schedules=schedules))
        self.client.apply_job(
            self._job(PUBLISH, schedules=schedules, needs=list(map(Need, INPUTS)))
        )
        for name in rng.sample(INPUTS, 2):
            first = datetime(2026, 6, rng.randint(1, 3), tzinfo=UTC)
            last = first + timedelta(days=rng.choice((3, 12)))
            self.client.backfill(name, first, last, again=True, downstream=True)
            if rng.random() < 0.5:
                self.settle()
        self.pass_time(60_000)
        both = Counter(self.days[INPUTS[0]]) & Counter(self.days[INPUTS[1]])
        published = self.days[PUBLISH]
        self.require(Counter(published) == both, f"Inputs: published {_text(published)}")


def _text(days):
    return " ".join(f"{day:%m-%d}" for day in days)
