"""The application that fills the cluster: two declared jobs, and one more for each customer.

    python -m bench.interfaces.shop JOBS RUNS

This stores the jobs and triggers the runs, with the client of the version under test.
"""

import itertools
import logging
import sys
from datetime import UTC, datetime

from tocsin import Client, Job, Worker

NAMESPACE = "shop"
JOB = f"{NAMESPACE}/news-0"
# Jobs whose every run fails, each with its share of all runs.
FEW_FAILURES, MANY_FAILURES = "broken/few", "broken/many"
FAILING = {FEW_FAILURES: 0.03, MANY_FAILURES: 0.3}
LOGGED = f"{NAMESPACE}/receipt"
BATCH = 5_000
# This module imports nothing of the benchmarks, since that would add to the cost of each sync.
ZONES = ("UTC", "America/Chicago", "Asia/Tokyo", "Australia/Sydney", "Europe/Berlin")

worker = Worker(app="shop", namespace=NAMESPACE, slots=200, prefetch=True)
log = logging.getLogger(__name__)


@worker.job(overlap="allow")
async def news(customer: str, items: int = 10) -> None:
    if customer == "unknown":
        raise LookupError("no such customer")


@worker.job()
def receipt() -> None:
    log.warning("sent")


def customer_jobs(count: int) -> list[Job]:
    """Each has its own arguments, and one of 7,200 schedules that are not due for weeks."""
    month = (datetime.now(UTC).month + 1) % 12 + 1
    return [
        news.as_job(
            f"news-{number}",
            cron=f"{number % 60} {number // 60 % 24} 1 {month} *",
            tz=ZONES[number // 1_440 % len(ZONES)],
            args={"customer": f"cus_{number:x}", "items": number % 50},
        )
        for number in range(count)
    ]


def main() -> None:
    job_count, run_count = map(int, sys.argv[1:])
    with Client(timeout=120) as client:
        worker.sync(client)
        if not job_count:
            return
        jobs = customer_jobs(job_count)
        broken = [
            news.as_job(name, args={"customer": "unknown"}, max_attempts=1) for name in FAILING
        ]
        client.apply_jobs([*jobs, *broken])
        names = [LOGGED]
        for name, share in FAILING.items():
            names += [name] * round(share * run_count)
        names += (
            job.name for job in itertools.islice(itertools.cycle(jobs), run_count - len(names))
        )
        for batch in itertools.batched(names, BATCH, strict=False):
            client.trigger_many(batch)


if __name__ == "__main__":
    main()
