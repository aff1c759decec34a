"""Triggers a job if, and only if, a PostgreSQL transaction commits. Needs `psycopg`.

Set DATABASE_URL, and start `tocsin dev` in this folder. Then:

    python3 outbox.py ann@example.com
    tocsin job sync outbox:worker
    tocsin worker run outbox:worker

The first command creates the tables and places an order. Its transaction also stores a trigger in
the table `outbox`, and the job `relay` sends that to Tocsin. See docs/guide/recipes.md.
"""

import enum
import functools
import json
import os
import sys
import time
from typing import Any

import psycopg
from psycopg.rows import namedtuple_row

from tocsin import Client, Context, JobFunction, Permanent, Trigger, Worker
from tocsin.idempotency import create_table, once

# The checks on size keep one row from making a whole batch too large to send.
TABLES = """
CREATE TABLE IF NOT EXISTS outbox (
    request_id  UUID PRIMARY KEY DEFAULT gen_random_uuid(),
    position    BIGINT GENERATED ALWAYS AS IDENTITY,
    job         VARCHAR(127) NOT NULL,
    payload     TEXT CHECK (octet_length(payload) <= 524288),
    params      JSON NOT NULL DEFAULT '{}' CHECK (octet_length(params::text) <= 524288),
    order_key   TEXT,
    create_time TIMESTAMPTZ NOT NULL DEFAULT now(),
    send_time   TIMESTAMPTZ NOT NULL DEFAULT now(),
    error       TEXT
);
CREATE INDEX IF NOT EXISTS outbox_order ON outbox (order_key, position);
CREATE TABLE IF NOT EXISTS orders (
    id            BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    email         TEXT NOT NULL,
    confirmations INT NOT NULL DEFAULT 0
);
"""

# Only the first row of each key is due, because Tocsin could refuse it and accept the next.
# New rows come first, so that any number of refused rows cannot hold up those of other keys.
DUE_ROWS = """
SELECT request_id::text, job, payload, params, order_key FROM outbox
WHERE send_time <= now() AND NOT EXISTS (
    SELECT FROM outbox AS earlier
    WHERE earlier.order_key = outbox.order_key AND earlier.position < outbox.position
)
ORDER BY error IS NOT NULL, position
LIMIT 1000
"""
INSERT = "INSERT INTO outbox (job, payload, params, order_key) VALUES (%s, %s, %s, %s)"
POSTPONE = """
UPDATE outbox SET error = %s, send_time = now() + interval '1 minute' WHERE request_id = %s
"""
OLD_ROWS = """
SELECT count(*) OVER () AS total, request_id, job, error FROM outbox
WHERE create_time < now() - interval '5 minutes'
ORDER BY position
LIMIT 1
"""
RELAY_SECONDS = 10  # how long one run of the relay continues with the next rows of keys

worker = Worker(app="outbox", namespace="shop", slots=4)


@functools.cache
def client() -> Client:
    """Only the relay needs a client, so the application works without access to the cluster."""
    return Client()


def connect() -> psycopg.Connection[Any]:
    # Prepared statements can fail behind a pooler such as PgBouncer.
    url = os.environ["DATABASE_URL"]
    return psycopg.connect(url, row_factory=namedtuple_row, prepare_threshold=None)


def enqueue(db: psycopg.Connection[Any], job: JobFunction[..., Any], /, **arguments: Any) -> None:
    """Stores a trigger in the caller's transaction. Wrong arguments raise at once."""
    trigger = job.prepare(**arguments)
    if trigger != Trigger(trigger.job, trigger.payload, trigger.params):
        raise TypeError("the outbox stores only arguments, and no option such as a delay or key")
    payload = None if trigger.payload is None else trigger.payload.decode()
    params = json.dumps(trigger.params or {}, default=plain)
    db.execute(INSERT, [trigger.job, payload, params, job.order_key(**arguments) or None])


def plain(value: object) -> object:
    """A parameter's value that JSON has no type for, such as a date."""
    return value.value if isinstance(value, enum.Enum) else str(value)


def place_order(db: psycopg.Connection[Any], email: str) -> int:
    [order] = db.execute("INSERT INTO orders (email) VALUES (%s) RETURNING id", [email])
    enqueue(db, confirm, order_id=order.id)
    return int(order.id)


@worker.job
def confirm(ctx: Context, order_id: int) -> None:
    print(f"confirming order {order_id}")
    with connect() as db, once(db, ctx.idempotency_key) as first:
        if first:
            db.execute(
                "UPDATE orders SET confirmations = confirmations + 1 WHERE id = %s", [order_id]
            )


@worker.job(fixed_delay="1s", retry_initial="1s", attempt_timeout="1m", priority=9)
def relay() -> None:
    """Sends the rows that are due, and deletes those that Tocsin has accepted.

    It remembers no place, so rows may commit in any order. It does not lock the rows that it sends,
    because a request ID creates one run however many relays send it.
    """
    deadline = time.monotonic() + RELAY_SECONDS
    with connect() as db:
        while time.monotonic() < deadline:
            accepted = relay_batch(db)
            db.commit()
            if not any(row.order_key for row in accepted):
                break  # No key has a next row that has just become due.


def relay_batch(db: psycopg.Connection[Any]) -> list[Any]:
    """Returns the rows that Tocsin has accepted."""
    rows = db.execute(DUE_ROWS).fetchall()
    errors = send(rows)
    accepted = [row for row in rows if row.request_id not in errors]
    request_ids = [row.request_id for row in accepted]
    db.execute("DELETE FROM outbox WHERE request_id = ANY(%s)", [request_ids])
    for request_id, error in errors.items():
        print(f"row {request_id} was refused: {error}")
        db.execute(POSTPONE, [error, request_id])
    return accepted


def trigger_of(row: Any) -> Trigger:
    payload = None if row.payload is None else row.payload.encode()
    return Trigger(row.job, payload, row.params, request_id=row.request_id)


def send(rows: list[Any]) -> dict[str, str]:
    """Triggers a run for each row, and returns the errors by request ID."""
    triggers = [trigger_of(row) for row in rows]
    runs = client().trigger_many(triggers, check=False)
    with_run = {run.name.rpartition("/manual-")[2] for run in runs}
    without_run = [row.request_id for row in rows if row.request_id not in with_run]
    return {
        request_id: f"{refusal.reason}: {refusal.message}"
        for request_id, refusal in zip(without_run, runs.refused, strict=True)
        # This reason means that the row was accepted before, and its run has left the history.
        if refusal.reason != "RUN_NOT_FOUND"
    }


@worker.job(every="5m")
def check_outbox() -> None:
    """Fails while rows are stuck, so that they are reported like any other failure."""
    with connect() as db:
        oldest = db.execute(OLD_ROWS).fetchone()
    if oldest:
        raise Permanent(
            f"outbox rows older than 5 minutes: {oldest.total}; the oldest is "
            f"{oldest.request_id}, for {oldest.job}: {oldest.error or 'not sent yet'}"
        )


def create_tables() -> None:
    with connect() as db:
        db.execute(TABLES)
        create_table(db)


if __name__ == "__main__":
    create_tables()
    with connect() as connection:
        for address in sys.argv[1:]:
            print(f"placed order {place_order(connection, address)}")
