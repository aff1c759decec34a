"""Fills a cluster with the application's jobs, many varied ones, and their runs.

    python -m bench.interfaces.fill JOBS RUNS

It uses the client of the version under test. The jobs differ in schedule, kind of work, payload and
options, so that no interface is fast only because it has seen a similar job. None is due for weeks.
"""

import itertools
import random
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from bench.interfaces.shop import FAILING, LOGGED, NAMESPACE, news, worker
from tocsin import Client, Cron, Every, Job, RetryPolicy
from tocsin.schedule import Schedule
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.shell_payload import ShellPayload

BATCH = 5_000
ZONES = ("UTC", "America/Chicago", "Asia/Tokyo", "Australia/Sydney", "Europe/Berlin")
WORDS = ("orders", "invoices", "stock", "refunds", "reviews", "prices", "visits", "returns")


def varied_jobs(count: int) -> list[Job]:
    """Of every four, two call the application, one runs a command and one sends a request."""
    chance = random.Random(1)
    kinds = itertools.cycle((_function, _command, _function, _request))
    return [_with_options(next(kinds)(number, chance), chance) for number in range(count)]


def _function(number: int, chance: random.Random) -> Job:
    optional = {"items": chance.randrange(500), "topics": chance.sample(WORDS, chance.randrange(4))}
    given = dict(chance.sample(list(optional.items()), chance.randrange(3)))
    return news.as_job(f"news-{number}", args={"customer": f"cus_{number:x}", **given})


def _command(number: int, chance: random.Random) -> Job:
    table = chance.choice(WORDS)
    steps = [
        f'dump --table {table} --customer {number} > "/var/tmp/{table}-{number}.csv"',
        f"gzip --force /var/tmp/{table}-{number}.csv",
        f"echo 'done: {table}'",
    ]
    command = chance.choice(("\n", " && ")).join(steps[: chance.randint(1, 3)])
    env = chance.choice(({}, {"SHARD": str(number % 16)}))
    payload = ShellPayload(command, env=env).to_json_bytes()
    return Job(name=f"{NAMESPACE}/dump-{number}", handler="shell", payload=payload)


def _request(number: int, chance: random.Random) -> Job:
    request = HttpPayload(url=f"https://shop.example/{chance.choice(WORDS)}?customer={number}")
    if chance.random() < 0.5:
        headers = {"Content-Type": "application/json"}
        request = replace(request, method="POST", headers=headers, body=f'{{"id": {number}}}')
    return Job(name=f"{NAMESPACE}/call-{number}", handler="http", payload=request.to_json_bytes())


def _with_options(job: Job, chance: random.Random) -> Job:
    topics = " and ".join(chance.sample(WORDS, 2))
    options = {
        "description": f"Refreshes the {topics} of account {chance.randrange(10**6)}.",
        "labels": {**job.labels, "team": chance.choice(WORDS), "tier": str(chance.randrange(4))},
        "priority": chance.randrange(10),
        "attempt_timeout": timedelta(minutes=chance.randint(1, 120)),
        "retry_policy": RetryPolicy(max_attempts=chance.randint(1, 10)),
    }
    given = dict(chance.sample(list(options.items()), chance.randrange(len(options) + 1)))
    return replace(job, schedules=(_schedule(chance),), **given)


def _schedule(chance: random.Random) -> Schedule:
    later = datetime.now(UTC).replace(microsecond=0) + timedelta(days=62)
    if chance.random() < 0.2:
        return Every(timedelta(minutes=chance.randint(1, 1_440)), start_time=later)
    minute = chance.choice((chance.randrange(60), f"*/{chance.choice((5, 10, 15, 30))}"))
    day, weekday = chance.choice(((chance.randint(1, 28), "*"), ("*", "1-5"), ("*", "*")))
    expression = f"{minute} {chance.randrange(24)} {day} {later.month} {weekday}"
    return Cron(expression, chance.choice(ZONES))


def main() -> None:
    job_count, run_count = map(int, sys.argv[1:])
    with Client(timeout=120) as client:
        worker.sync(client)
        if not job_count:
            return
        jobs = varied_jobs(job_count)
        broken = [
            news.as_job(name, args={"customer": "unknown"}, max_attempts=1) for name in FAILING
        ]
        client.apply_jobs([*jobs, *broken])
        names = [LOGGED]
        for name, share in FAILING.items():
            names += [name] * round(share * run_count)
        # No worker serves the commands and requests.
        served = itertools.cycle(job.name for job in jobs if job.handler == broken[0].handler)
        names += itertools.islice(served, run_count - len(names))
        for batch in itertools.batched(names, BATCH, strict=False):
            client.trigger_many(batch)


if __name__ == "__main__":
    main()
