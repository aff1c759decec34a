"""The application on procrastinate, with its defaults.

procrastinate stores no results, so a task writes its result to a table and sends a notification.
Each waiting process listens on one connection. Polling is more common, but its interval would
decide the figures. procrastinate has no chains either, so each task defers the next.
"""

import atexit
import functools
import json
import os
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import Future

import procrastinate
import psycopg

from bench.everyday.apps import CHAIN_LENGTH, LATER_S, PATIENCE_S, SLOTS, starts

URI = os.environ["PEER_URI"]
STORE_RESULT = """
    WITH stored AS (INSERT INTO results VALUES (%(name)s, %(value)s) RETURNING *)
    SELECT pg_notify('results', row_to_json(stored)::text) FROM stored
"""

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=URI))
_awaited: dict[str, Future[float]] = {}


@app.task(name="noop")
def noop(number: int) -> None:
    starts.record()


@app.task(name="answer")
def answer(name: str) -> None:
    app.connector.get_sync_connector().execute_query(STORE_RESULT, name=name, value=starts.record())


@app.task(name="hop")
def hop(left: int) -> None:
    starts.record()
    if left:
        hop.defer(left=left - 1)


def create_tables() -> None:
    with app.open():
        app.schema_manager.apply_schema()
        app.connector.get_sync_connector().execute_query(
            "CREATE TABLE results (name text PRIMARY KEY, value float8)"
        )


def work() -> None:
    app.run_worker(concurrency=SLOTS)


def connect() -> None:
    app.open()
    atexit.register(app.close)


def send(number: int) -> None:
    noop.defer(number=number)


def ask() -> float:
    return _send_awaited().result(PATIENCE_S)


def send_later() -> Callable[[], object]:
    return _send_awaited(schedule_in={"seconds": LATER_S}).result


def send_many(count: int) -> None:
    noop.batch_defer(*({"number": number} for number in range(count)))


def send_chain() -> None:
    hop.defer(left=CHAIN_LENGTH - 1)


def send_in_order() -> None:
    noop.configure(lock="one").batch_defer(*({"number": number} for number in range(CHAIN_LENGTH)))


def _send_awaited(**options: object) -> Future[float]:
    _listen()
    name = uuid.uuid4().hex
    result = _awaited[name] = Future()
    answer.configure(**options).defer(name=name)
    return result


@functools.cache
def _listen() -> None:
    connection = psycopg.connect(URI, autocommit=True)
    connection.execute("LISTEN results")

    def deliver() -> None:
        for notification in connection.notifies():
            row = json.loads(notification.payload)
            if result := _awaited.pop(row["name"], None):
                result.set_result(row["value"])

    threading.Thread(target=deliver, daemon=True).start()
