"""Triggers a job if, and only if, a PostgreSQL transaction commits. Needs `psycopg`.

Set DATABASE_URL, and start `tocsin dev` in this folder. Then:

    python3 outbox.py ann@example.com
    tocsin job sync outbox:worker
    tocsin worker run outbox:worker

The first command creates the tables and places an order. Its transaction also stores a trigger in
the table `outbox`, and the job `relay` sends that to Tocsin. See docs/guide/recipes.md.
"""

import contextlib
import functools
import os
import sys
from collections.abc import Awaitable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg.rows import namedtuple_row

from tocsin import Client, Context, JobFunction, Permanent, Worker, outbox
from tocsin.idempotency import create_table, once
from tocsin.outbox import Entry, Place

TABLES = """
CREATE TABLE IF NOT EXISTS outbox (
    id          BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    job         TEXT NOT NULL,
    request_id  TEXT NOT NULL,
    request     BYTEA NOT NULL,
    is_cancel   BOOLEAN NOT NULL,
    order_lane  BIGINT,
    timer_lane  BIGINT,
    days        TEXT NOT NULL,
    create_time TIMESTAMPTZ NOT NULL DEFAULT statement_timestamp(),
    error       TEXT
);
CREATE INDEX IF NOT EXISTS outbox_order ON outbox (order_lane, id);
CREATE INDEX IF NOT EXISTS outbox_timer ON outbox (timer_lane, id);
CREATE TABLE IF NOT EXISTS orders (
    id            BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    email         TEXT NOT NULL,
    confirmations INT NOT NULL DEFAULT 0
);
"""
INSERT = """
INSERT INTO outbox (job, request_id, request, is_cancel, order_lane, timer_lane, days)
VALUES (%(job)s, %(request_id)s, %(request)s, %(is_cancel)s, %(order_lane)s, %(timer_lane)s,
        %(days)s)
"""
PAGE = """
SELECT id, order_lane, timer_lane, error IS NOT NULL FROM outbox
WHERE id > %s ORDER BY id LIMIT %s
"""
IN_LANES = """
SELECT id, order_lane, timer_lane, error IS NOT NULL FROM outbox
WHERE (order_lane = ANY(%s) OR timer_lane = ANY(%s)) AND id <= %s ORDER BY id LIMIT %s
"""
LOAD = """
SELECT id, job, request_id, request, is_cancel, order_lane, timer_lane, days,
       extract(epoch FROM statement_timestamp() - create_time)::float AS age
FROM outbox WHERE id = ANY(%s)
"""
OLD_ROWS = """
SELECT count(*) OVER () AS total, id, job, error FROM outbox
WHERE create_time < now() - interval '5 minutes'
ORDER BY id
LIMIT 1
"""

worker = Worker(app="outbox", namespace="shop", slots=4)


@functools.cache
def client() -> Client:
    """Only the worker needs a client, so the application works without access to the cluster."""
    return Client()


def connect(*, autocommit: bool = False) -> psycopg.Connection[Any]:
    # Prepared statements can fail behind a pooler such as PgBouncer.
    return psycopg.connect(
        os.environ["DATABASE_URL"],
        autocommit=autocommit,
        row_factory=namedtuple_row,
        prepare_threshold=None,
    )


def enqueue(db: psycopg.Connection[Any], job: JobFunction[..., Any], /, **arguments: Any) -> None:
    """Stores a trigger in the caller's transaction. Wrong arguments raise at once."""
    db.execute(INSERT, outbox.trigger_entry(job, **arguments).columns())


def enqueue_cancel(db: psycopg.Connection[Any], job: JobFunction[..., Any], key: str) -> None:
    db.execute(INSERT, outbox.cancel_entry(job, key).columns())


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


@dataclass
class Store:
    """The queries of `tocsin.outbox.Store`, on a connection in autocommit mode."""

    db: psycopg.Connection[Any]

    def __str__(self) -> str:
        return "the outbox"

    def page(self, after_id: int, limit: int) -> list[Place]:
        return [Place(*row) for row in self.db.execute(PAGE, [after_id, limit])]

    def in_lanes(self, lanes: Collection[int], last_id: int, limit: int) -> list[Place]:
        rows = self.db.execute(IN_LANES, [list(lanes), list(lanes), last_id, limit])
        return [Place(*row) for row in rows]

    def load(self, ids: Sequence[int]) -> dict[int, Entry]:
        return {id: Entry(*values) for id, *values in self.db.execute(LOAD, [list(ids)])}

    def settle(self, accepted: Sequence[int], refused: Mapping[int, str]) -> None:
        self.db.execute("DELETE FROM outbox WHERE id = ANY(%s)", [list(accepted)])
        update = "UPDATE outbox SET error = %s WHERE id = %s AND error IS DISTINCT FROM %s"
        for id, error in refused.items():
            self.db.execute(update, [error, id, error])


@contextlib.contextmanager
def stores() -> Iterator[list[Store]]:
    with connect(autocommit=True) as db:
        yield [Store(db)]


@worker.before_attempt
def check_timer(ctx: Context) -> Awaitable[None] | None:
    """Stops a timer whose cancellation or move has not been relayed yet."""
    return outbox.check_timer(ctx, client, stores)


@worker.job(fixed_delay="1s", retry_initial="1s", priority=9)
def relay(ctx: Context) -> None:
    with stores() as opened:
        outbox.relay(ctx, client(), opened)


@worker.job(every="5m")
def check_outbox() -> None:
    """Fails while rows are stuck, so that they are reported like any other failure."""
    with connect() as db:
        oldest = db.execute(OLD_ROWS).fetchone()
    if oldest:
        raise Permanent(
            f"outbox rows older than 5 minutes: {oldest.total}; the oldest is row "
            f"{oldest.id}, for {oldest.job}: {oldest.error or 'not sent yet'}"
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
