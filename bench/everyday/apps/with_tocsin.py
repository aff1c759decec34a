"""The application on Tocsin. It must also run on the previous release, for `--against`."""

from collections.abc import Callable
from datetime import UTC, datetime

from bench.everyday.apps import CHAIN_LENGTH, LATER_S, PATIENCE_S, SLOTS, starts
from tocsin import Worker

worker = Worker(app="shop", slots=SLOTS)


@worker.job
def noop(number: int) -> None:
    starts.record()


@worker.job
def answer() -> float:
    return starts.record()


@worker.job(params=["key"], concurrency_key="key-{{param.key}}", overlap="in_order")
def ordered(key: str) -> None:
    starts.record()


def hop() -> None:
    starts.record()


first_hop = worker.job("hop-0")(hop)
for step in range(1, CHAIN_LENGTH):
    worker.job(f"hop-{step}", after=[f"hop-{step - 1}"])(hop)


def connect() -> None:
    """The first trigger connects."""


def send(number: int) -> None:
    noop.trigger(number)


def ask() -> float:
    return answer.trigger().wait(timeout=PATIENCE_S, check=True).result_json


def send_later() -> Callable[[], object]:
    return noop.using(delay=LATER_S).trigger(0).wait


def send_many(count: int) -> None:
    worker._client().trigger_many([noop.prepare(number) for number in range(count)])


def send_chain() -> None:
    first_hop.trigger()


def send_in_order() -> None:
    worker._client().trigger_many([ordered.prepare("one") for _ in range(CHAIN_LENGTH)])


def schedule(count: int, due_s: int, window_s: int) -> None:
    """Stores jobs that run once, spread by their jitter over the window after the due time."""
    at = datetime.fromtimestamp(due_s, UTC).isoformat()
    jobs = [
        noop.as_job(f"spread-{number}", at=at, jitter=f"{window_s}s", args={"number": 0})
        for number in range(count)
    ]
    worker._client().apply_jobs(jobs)
