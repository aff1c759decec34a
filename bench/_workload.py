"""A seeded, company-like workload: many teams whose jobs all differ."""

import dataclasses
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

from bench._load import ZONES
from tocsin import Calendar, CalendarDates, Cron, Job, Queue, QueueKind, RateLimit, RetryPolicy

DEFAULT_TRAITS = ("teams", "specs", "queues", "rules", "quotas", "results", "failures", "aged")
EXTRA_TRAITS = ("sync", "fleet", "pinned", "rates", "calendars", "dependants")
FAILS_EVERY = 50  # jobs, of which one fails its first attempt
CALENDAR_TEAMS = 50  # the largest teams have one
PINNED_QUEUES = 3  # served by a pinned worker, unless it takes more to cover all queues
PROBE_HANDLER, TICK_HANDLER = "probe", "tick"  # of the jobs that are measured beside a herd
NOTE = "n" * 150  # brings a result to about 200 bytes


def parse_mix(text: str) -> frozenset[str]:
    """The traits named by a comma-separated list, in which `all` and `uniform` may appear."""
    known: dict[str, Sequence[str]] = {"all": DEFAULT_TRAITS, "uniform": ()}
    known |= {trait: (trait,) for trait in (*DEFAULT_TRAITS, *EXTRA_TRAITS)}
    if unknown := set(text.split(",")) - known.keys():
        raise ValueError(f"unknown traits {sorted(unknown)}; choose from {', '.join(known)}")
    return frozenset(trait for word in text.split(",") for trait in known[word])


@dataclass(frozen=True)
class Workload:
    """Generates the jobs, limits and calendars. bench/README.md describes the traits."""

    traits: frozenset[str] = frozenset(DEFAULT_TRAITS)
    namespaces: int = 2_000
    queues: int = 20
    handlers: int = 40
    jitter_s: int = 0
    seed: int = 1

    def team_names(self) -> list[str]:
        return [f"team{n}" for n in range(self.namespaces if "teams" in self.traits else 1)]

    def largest_team(self) -> str:
        return self.team_names()[0]

    def queue_names(self) -> list[str]:
        return [f"queue{n}" for n in range(self.queues if "queues" in self.traits else 1)]

    def handler_names(self) -> list[str]:
        return [f"task{n}" for n in range(self.handlers if "queues" in self.traits else 1)]

    def queues_of(self, worker: int, worker_count: int) -> list[str]:
        """The queues that one worker serves. Every queue has a worker."""
        names = self.queue_names()
        if "pinned" not in self.traits:
            return names
        own = names[worker % len(names) :: worker_count][: -(-len(names) // worker_count)]
        extra = random.Random(worker).choices(names, k=max(0, PINNED_QUEUES - len(own)))
        return sorted({*own, *extra})

    def limits(self) -> Iterator[Queue]:
        rated = "rates" in self.traits
        for number, team in enumerate(self.team_names()):
            most = 500 if "quotas" in self.traits else 0
            rate = RateLimit(1_000, burst=20) if rated and number % 10 == 1 else None
            if most or rate:
                yield Queue(
                    name=team, kind=QueueKind.NAMESPACE, max_concurrent_runs=most, rate_limit=rate
                )
        for name in self.queue_names()[::3] if rated else ():
            yield Queue(name=name, max_concurrent_runs=200, rate_limit=RateLimit(2_000, burst=100))

    def calendars(self) -> Iterator[Calendar]:
        """Calendars that planning must consult, but that exclude no measured run."""
        holiday = CalendarDates(datetime.now(ZoneInfo("UTC")).date() + timedelta(days=3))
        for team in self.team_names()[:CALENDAR_TEAMS] if "calendars" in self.traits else ():
            yield Calendar(name=f"{team}/holidays", time_zone="UTC", dates=(holiday,))

    def jobs(self, count: int, due_times_s: Sequence[int]) -> Iterator[Job]:
        """Jobs that each run once per due time. The times are whole minutes apart."""
        rng, crons = random.Random(self.seed), list(_crons(due_times_s))
        teams, queues, handlers = self.team_names(), self.queue_names(), self.handler_names()
        first_jobs: dict[int, str] = {}  # by team, until it has a dependant
        for number in range(count):
            team = int(rng.random() ** 2 * len(teams))
            job = Job(
                name=f"{teams[team]}/job{number}",
                queue=rng.choice(queues),
                handler=rng.choice(handlers),
                schedules=(crons[number % len(crons)],),
                jitter=timedelta(seconds=self.jitter_s) if self.jitter_s else None,
                **self._settings(number, rng),
            )
            if "dependants" in self.traits and team in first_jobs and rng.random() < 0.1:
                job = dataclasses.replace(
                    job, schedules=(), jitter=None, after=(first_jobs.pop(team),)
                )
            elif "calendars" in self.traits and team < CALENDAR_TEAMS:
                job = dataclasses.replace(job, exclusions=(f"{teams[team]}/holidays",))
            if job.schedules:
                first_jobs.setdefault(team, job.name)
            yield job

    def _settings(self, number: int, rng: random.Random) -> dict[str, Any]:
        varied = "specs" in self.traits
        retry = RetryPolicy(
            max_attempts=rng.choice((2, 3, 5)) if varied else 3,
            initial_backoff=timedelta(seconds=0.1),
        )
        settings: dict[str, Any] = {"retry_policy": retry, "payload": b"{}"}
        if varied:
            settings.update(
                payload=Job.json(number=number, data=rng.randbytes(rng.randint(20, 120)).hex()),
                priority=rng.choices((3, 5, 8), weights=(1, 3, 1))[0],
                attempt_timeout=timedelta(seconds=rng.choice((300, 600, 1_800, 3_600))),
                labels={"owner": f"user{rng.randrange(5_000)}", "tier": rng.choice("ab")},
            )
        rule = rng.randrange(15) if "rules" in self.traits else None
        if rule == 0:
            settings.update(start_deadline=timedelta(hours=1))
        elif rule == 1:
            settings.update(must_succeed_within=timedelta(days=32))
        elif rule == 2:
            settings.update(concurrency_key=f"key{rng.randrange(50)}", max_concurrent_per_key=20)
        return settings


def fails_first(run: str) -> bool:
    """Whether the first attempt of a run fails, by the number in its job's name."""
    return int(run.split("/")[1].removeprefix("job")) % FAILS_EVERY == 0


def _crons(due_times_s: Sequence[int]) -> Iterator[Cron]:
    """Hourly, daily and monthly expressions in several zones that match all the times."""
    for zone in ZONES[::3]:
        times = [datetime.fromtimestamp(due_s, ZoneInfo(zone)) for due_s in due_times_s]
        minutes, hours, days = (
            ",".join(sorted({str(getattr(time, unit)) for time in times}))
            for unit in ("minute", "hour", "day")
        )
        for hour, day in (("*", "*"), (hours, "*"), (hours, days)):
            yield Cron(f"{times[0].second} {minutes} {hour} {day} * *", time_zone=zone)
