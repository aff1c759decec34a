"""The application on Celery, with its defaults. Only a task whose result is read stores one."""

import os
from collections.abc import Callable

from bench.everyday.apps import CHAIN_LENGTH, LATER_S, PATIENCE_S, starts
from celery import Celery, chain

app = Celery("shop", broker=os.environ["PEER_URI"], backend=os.environ["PEER_URI"])


@app.task(ignore_result=True)
def noop(number: int) -> None:
    starts.record()


@app.task
def answer() -> float:
    return starts.record()


def connect() -> None:
    """The first trigger connects."""


def send(number: int) -> None:
    noop.delay(number)


def ask() -> float:
    return answer.delay().get(timeout=PATIENCE_S)


def send_later() -> Callable[[], object]:
    task_id = noop.apply_async((0,), countdown=LATER_S, ignore_result=False).id
    # A result belongs to the connection of the thread that creates it.
    return lambda: app.AsyncResult(task_id).get()


def send_many(count: int) -> None:
    with app.producer_pool.acquire(block=True) as producer:
        for number in range(count):
            noop.apply_async((number,), producer=producer)


def send_chain() -> None:
    chain(noop.si(number) for number in range(CHAIN_LENGTH)).delay()


def send_in_order() -> None:
    """Celery has no order for a key. A chain is its way to run tasks one at a time."""
    send_chain()
