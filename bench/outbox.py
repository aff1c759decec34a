"""What Django's outbox adds to a trigger, and how one key's backlog drains. Needs PostgreSQL.

Each case alternates with the same calls through `using(client)`, which bypasses the outbox. A
task's `enqueue` alternates with a job's `trigger`. The database syncs each commit. No worker runs,
and this process calls the relay's function itself.

python -m bench.outbox [--rounds 200] [--backlog 20000] [--json]
"""

import argparse
import asyncio
import contextlib
import statistics
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import django
from django import db
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from django.tasks import task
from psycopg.conninfo import conninfo_to_dict

from bench import _cluster
from bench._cluster import Cluster
from bench.peers import _servers
from tocsin import Snooze
from tocsin.django import _relay, _store
from tocsin.django._worker import project_worker
from tocsin.outbox import trigger_entry
from tocsin.testing import run_handler

type Call = Callable[[], object]


def main() -> None:
    options = _cluster.parser(__doc__, rounds=200, backlog=20_000).parse_args()
    _cluster.run("outbox", options, measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        await cluster.leader(client)
    with _servers.scratch() as (folder, processes):
        address = conninfo_to_dict(_servers.postgres(folder, processes))
        database = {"NAME": "postgres", "HOST": address["host"], "USER": address["user"]}
        settings.configure(
            INSTALLED_APPS=["tocsin.django"],
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
            TOCSIN={"app": "shop", "endpoints": str(cluster.scratch.config)},
            TASKS={"default": {"BACKEND": "tocsin.django.tasks.Backend"}},
        )
        return await asyncio.to_thread(_measure, options)


def receipt(to: str) -> None: ...


def _measure(options: argparse.Namespace) -> dict[str, Any]:
    django.setup()
    call_command("migrate", verbosity=0)
    worker = project_worker()

    @worker.job
    def mail(to: str) -> None: ...

    @worker.job(params=["account"], concurrency_key="account-{{param.account}}")
    def post(account: str, step: int) -> None: ...

    receipt_task = task(receipt)
    worker.sync()
    try:
        db.connection.cursor().execute("CREATE TABLE orders (number INT)")
        plain_mail, plain_post = mail.using(worker._client()), post.using(worker._client())
        calls: dict[str, tuple[Call, Call]] = {
            "one": (lambda: mail.trigger("a"), lambda: plain_mail.trigger("a")),
            "one_in_order": (lambda: post.trigger("a", 1), lambda: plain_post.trigger("a", 1)),
        }
        cases = {f"outside_{name}": pair for name, pair in calls.items()}
        calls["twenty"] = _repeated(calls["one"][0]), _repeated(calls["one"][1])
        cases |= {f"transaction_{name}": _in_transaction(*pair) for name, pair in calls.items()}
        found: dict[str, Any] = {name: _compare(*pair, options) for name, pair in cases.items()}
        enqueue = _compare(lambda: receipt_task.enqueue("a"), calls["one"][0], options)
        found["enqueue"] = dict(zip(("ms", "trigger_ms", "ratio"), enqueue.values(), strict=True))

        sizes = options.backlog // 10, options.backlog
        small, large = (_drain(post, size) for size in sizes)
        found["backlog"] = dict(zip(map(str, sizes), (small, large), strict=True))
        found["backlog_ratio"] = {name: round(large[name] / small[name], 2) for name in small}
        return found
    finally:
        db.connections.close_all()


def _repeated(call: Call) -> Call:
    return lambda: [call() for _ in range(20)]


def _in_transaction(through_outbox: Call, plain: Call) -> tuple[Call, Call]:
    @transaction.atomic
    def place_order(trigger: Call) -> None:
        db.connection.cursor().execute("INSERT INTO orders VALUES (1)")
        trigger()

    return (
        lambda: place_order(through_outbox),
        lambda: place_order(lambda: transaction.on_commit(plain)),
    )


def _compare(through_outbox: Call, plain: Call, options: argparse.Namespace) -> dict[str, float]:
    rounds = [(_time_ms(through_outbox), _time_ms(plain)) for _ in range(options.rounds)]
    outbox_ms, plain_ms = map(statistics.median, zip(*rounds, strict=True))
    found = {"outbox_ms": outbox_ms, "plain_ms": plain_ms, "ratio": outbox_ms / plain_ms}
    return {name: round(value, 2) for name, value in found.items()}


def _time_ms(call: Call) -> float:
    start = time.perf_counter()
    call()
    return (time.perf_counter() - start) * 1_000


def _drain(post: Any, size: int) -> dict[str, float]:
    """The table has no statistics for these rows, as just after an outage."""
    _store.insert("default", [trigger_entry(post, f"of-{size}", step) for step in range(size)])
    time.sleep(_relay.HEAD_START.total_seconds())
    sql_s = 0.0

    def timed(execute: Callable[..., object], *arguments: object) -> object:
        nonlocal sql_s
        start = time.perf_counter()
        try:
            return execute(*arguments)
        finally:
            sql_s += time.perf_counter() - start

    tracemalloc.start()
    start = time.perf_counter()
    with db.connection.execute_wrapper(timed):
        while _store.rows("default").exists():
            with contextlib.suppress(Snooze):
                run_handler(_relay.relay)
    total_s = time.perf_counter() - start
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return {
        "ms_per_row": round(total_s / size * 1_000, 2),
        "sql_ms_per_row": round(sql_s / size * 1_000, 3),
        "peak_kib": round(peak_bytes / 1_024),
    }


if __name__ == "__main__":
    main()
