"""The application in the cluster: two declared jobs, from which `fill` makes more.

This module imports nothing of the benchmarks, since that would add to the cost of each sync.
"""

import logging

from tocsin import Worker

NAMESPACE = "shop"
JOB = f"{NAMESPACE}/news-0"
# Jobs whose every run fails, each with its share of all runs.
FEW_FAILURES, MANY_FAILURES = "broken/few", "broken/many"
FAILING = {FEW_FAILURES: 0.03, MANY_FAILURES: 0.3}
LOGGED = f"{NAMESPACE}/receipt"

worker = Worker(app="shop", namespace=NAMESPACE, slots=200, prefetch=True)
log = logging.getLogger(__name__)


@worker.job(overlap="allow")
async def news(customer: str, items: int = 10, topics: list[str] | None = None) -> None:
    if customer == "unknown":
        raise LookupError("no such customer")


@worker.job()
def receipt() -> None:
    log.warning("sent")
