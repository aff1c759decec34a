"""examples/outbox.py on a real PostgreSQL server, judged by the calls of its handler.

Kills use real nodes and workers. The other tests use virtual time, and call the relay themselves.
"""

import asyncio
import contextlib
import enum
import functools
import importlib
import itertools
import re
import shlex
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from unittest import mock

import pytest

from tests.docs.pages import ROOT, block, blocks
from tests.support import waiting
from tests.support.cluster import running
from tests.support.postgres import running_pgbouncer, running_postgres
from tests.support.timer_threads import ending_timer_threads
from tocsin import ApiError, Client, Permanent, Snooze, Worker
from tocsin.testing import Cluster, run_handler

EXAMPLES = ROOT / "examples"
CONFIRM = "shop/confirm"
RECORDING_WORKER = """
import os
from outbox import worker

@worker.before_attempt
def record(ctx):
    os.write(1, f"\\ncall of {ctx.run} attempt {ctx.attempt}\\n".encode())

worker.run()
"""
BLOCK_DELETIONS = """
CREATE OR REPLACE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RAISE lock_not_available; END';
CREATE OR REPLACE TRIGGER wait BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION wait()
"""


@pytest.fixture(scope="module")
def server():
    with running_postgres() as server:
        yield server


@pytest.fixture(scope="module")
def postgres(server):
    return f"host={server.folder} user=tocsin dbname=postgres"


@pytest.fixture
def outbox(postgres, monkeypatch):
    """The example's module, with empty tables."""
    monkeypatch.setenv("DATABASE_URL", postgres)
    monkeypatch.syspath_prepend(EXAMPLES)
    module = importlib.import_module("outbox")
    with module.connect() as db:
        db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    module.create_tables()
    yield module
    del sys.modules["outbox"]


def query(outbox, statement, *values):
    with outbox.connect() as db:
        cursor = db.execute(statement, values or None)
        return [row[0] for row in cursor] if cursor.description else None


def place(outbox, count=1):
    with outbox.connect() as db:
        return [outbox.place_order(db, "ann@example.com") for _ in range(count)]


def relay(outbox):
    with contextlib.suppress(Snooze):
        run_handler(outbox.relay)


def rows(outbox):
    return query(outbox, "SELECT request_id FROM outbox")


def confirmations(outbox):
    return query(outbox, "SELECT confirmations FROM orders ORDER BY id")


def test_the_page_shows_the_example():
    shown = [each.text for each in blocks("docs/guide/recipes.md")[:2]]
    source = (EXAMPLES / "outbox.py").read_text()
    assert [text in source for text in shown] == [True, True]


class Site:
    """Three nodes, and workers that run the example."""

    def __init__(self, outbox, scratch, client):
        self.outbox = outbox
        self.scratch = scratch
        self.client = client
        self.until = functools.partial(waiting.until, logs=self.output)
        self.workers = []

    def start(self, name, arguments):
        self.scratch.environment[name] = {
            "TOCSIN_ENDPOINTS": str(self.scratch.config),
            "PYTHONUNBUFFERED": "1",
        }
        self.scratch.start(name, arguments)
        return self.scratch.processes[name]

    def start_worker(self, arguments=("-c", RECORDING_WORKER)):
        self.workers.append(f"worker-{len(self.workers)}")
        self.start(self.workers[-1], list(arguments))

    def output(self):
        return "\n".join(self.scratch.tail(name, 100_000) for name in self.workers)

    def confirmed(self):
        return Counter(map(int, re.findall(r"confirming order (\d+)", self.output())))

    def leader(self):
        try:
            return self.client.cluster_status().leader_id
        except ApiError:
            return ""

    def is_idle(self):
        if rows(self.outbox):
            return False
        return all(run.state == "SUCCEEDED" for run in self.client.list_runs(CONFIRM))

    def send_without_deleting(self, blocker):
        """Returns the process ID of the relay's backend, once it waits to delete accepted rows."""
        blocker.execute("SELECT pg_advisory_xact_lock(1)")
        query(self.outbox, BLOCK_DELETIONS)
        orders = place(self.outbox, 5)
        blocked = "SELECT pid FROM pg_stat_activity WHERE %s = ANY(pg_blocking_pids(pid))"
        (backend,) = self.until(lambda: query(self.outbox, blocked, blocker.info.backend_pid))
        for request_id in rows(self.outbox):
            self.client.wait_run(f"{CONFIRM}/manual-{request_id}", waiting.PATIENCE_S)
        assert set(orders) <= set(self.confirmed())
        return backend

    def assert_one_run_for_each_order(self):
        self.until(self.is_idle)
        orders = query(self.outbox, "SELECT id FROM orders")
        assert sorted(self.confirmed()) == sorted(orders)
        # A slow machine may add attempts, but only a second run repeats an attempt's number.
        calls = re.findall(rf"call of ({CONFIRM}/\S+) attempt (\d+)", self.output())
        assert len(calls) == len(set(calls))
        assert len({run for run, _ in calls}) == len(orders) - 1  # the first worker records none
        assert set(confirmations(self.outbox)) == {1}


@pytest.fixture
def site(outbox, tmp_path, monkeypatch):
    monkeypatch.chdir(EXAMPLES)
    with running(tmp_path, 3) as cluster, Client(cluster.scratch.config, timeout=60) as client:
        yield Site(outbox, cluster.scratch, client)


def follow_the_page(site):
    order, sync, work = map(shlex.split, block("guide/recipes.md", "outbox:worker").splitlines())
    assert site.start("order", order[1:]).wait(60) == 0, site.scratch.tail("order")
    assert site.scratch.tail("order") == "placed order 1"
    assert site.start("sync", ["-m", *sync]).wait(60) == 0, site.scratch.tail("sync")
    site.start_worker(["-m", *work])
    site.until(site.is_idle)
    assert site.confirmed() == {1: 1}


def test_each_commit_gets_one_run_despite_rollbacks_and_kills(site, outbox):
    follow_the_page(site)
    site.scratch.processes["worker-0"].terminate()
    assert site.scratch.processes["worker-0"].wait(60) == 0
    site.start_worker()

    with outbox.connect() as db:
        outbox.place_order(db, "rolled-back@example.com")
        db.rollback()
        outbox.place_order(db, "kept@example.com")
        with db.transaction(force_rollback=True):
            outbox.place_order(db, "savepoint@example.com")
    site.assert_one_run_for_each_order()
    assert site.confirmed().keys() == {1, 3}

    # The relay is killed after Tocsin has accepted its rows.
    with outbox.connect() as blocker:
        backend = site.send_without_deleting(blocker)
        site.scratch.kill(site.workers[-1])
    site.until(lambda: backend not in query(outbox, "SELECT pid FROM pg_stat_activity"))
    assert len(rows(outbox)) == 5
    query(outbox, "DROP TRIGGER wait ON outbox")
    site.start_worker()
    site.assert_one_run_for_each_order()

    # The leader that accepted the rows is killed, and the relay sends them to the next one.
    with outbox.connect() as blocker:
        backend = site.send_without_deleting(blocker)
        leader = site.until(site.leader)
        site.scratch.kill(leader)
        assert query(outbox, "SELECT pg_terminate_backend(%s)", backend) == [True]
    query(outbox, "DROP TRIGGER wait ON outbox")
    site.assert_one_run_for_each_order()

    # The leader is killed while the relay works through a backlog.
    site.scratch.start_node(leader)
    before = len(site.confirmed())
    place(outbox, 60)
    leader = site.until(site.leader)
    site.until(lambda: len(site.confirmed()) > before)
    place(outbox, 20)
    site.scratch.kill(leader)
    place(outbox, 20)
    site.assert_one_run_for_each_order()


class Shop:
    """The example on virtual time, with its schedules paused."""

    def __init__(self, outbox, cluster):
        self.outbox = outbox
        self.cluster = cluster
        self.keys = []  # of the calls of `confirm`

    def record(self, ctx):
        if ctx.job == CONFIRM:
            self.keys.append(ctx.idempotency_key)

    async def relay(self):
        await asyncio.to_thread(relay, self.outbox)
        await self.cluster.advance(1)

    async def send_without_deleting(self):
        with mock.patch.object(self.outbox.Store, "settle"):
            await self.relay()

    async def trigger_another_run(self):
        """It evicts the run before it, and lets the cluster forget expired request IDs."""
        await self.cluster.client.trigger(CONFIRM, args={"order_id": 0})
        await self.cluster.advance(1)
        self.keys.pop()


@pytest.fixture
async def shop(outbox):
    async with Cluster.embedded() as cluster:
        shop = Shop(outbox, cluster)
        outbox.client = functools.cache(cluster.sync_client)
        outbox.worker.before_attempt(shop.record)
        await cluster.serve(outbox.worker)
        await outbox.worker.sync_async()
        await cluster.advance(0.5)
        for job in (outbox.relay, outbox.check_outbox):
            await cluster.client.pause_job(job.name, hold=False)
        with ending_timer_threads():
            yield shop


async def test_a_row_that_commits_after_a_newer_one_is_sent(shop, outbox):
    with outbox.connect() as slow:
        outbox.place_order(slow, "slow@example.com")
        place(outbox)
        await shop.relay()
        assert (len(shop.keys), confirmations(outbox)) == (1, [1])
    await shop.relay()
    assert (len(shop.keys), confirmations(outbox), rows(outbox)) == (2, [1, 1], [])


async def test_a_timer_does_not_run_while_its_cancellation_waits_for_the_relay(shop, outbox):
    with outbox.connect() as db:
        for key in ("cancelled", "wanted"):
            outbox.enqueue(db, outbox.confirm.using(key=key, delay="1m"), order_id=0)
    await shop.relay()
    with outbox.connect() as db:
        outbox.enqueue_cancel(db, outbox.confirm, "cancelled")
    await shop.cluster.advance("2m")
    wanted = await shop.cluster.client.get_by_key(CONFIRM, "wanted")
    cancelled = await shop.cluster.client.get_by_key(CONFIRM, "cancelled")
    assert (shop.keys, cancelled.state, rows(outbox)) == ([wanted.idempotency_key], "CANCELLED", [])


async def test_two_relays_that_read_the_same_rows_create_one_run_each(shop, outbox, monkeypatch):
    barrier = threading.Barrier(2, timeout=waiting.PATIENCE_S)
    load = outbox.Store.load

    def load_together(store, ids):
        entries = load(store, ids)
        assert len(entries) == 10
        barrier.wait()
        return entries

    monkeypatch.setattr(outbox.Store, "load", load_together)
    place(outbox, 10)
    with ThreadPoolExecutor(2) as pool:
        await asyncio.gather(*(asyncio.wrap_future(pool.submit(relay, outbox)) for _ in range(2)))
    await shop.cluster.advance(1)
    assert (len(shop.keys), confirmations(outbox), rows(outbox)) == (10, [1] * 10, [])


async def test_refused_rows_stay_and_are_reported_while_the_others_are_sent(shop, outbox):
    newer = Worker(app="newer", namespace="shop")
    notes = []

    @newer.job
    async def note(text: str):
        notes.append(text)

    with outbox.connect() as db:
        outbox.enqueue(db, note, text=" " * 500_000)
        outbox.place_order(db, "ann@example.com")
        for number in range(600):
            outbox.enqueue(db, note, text=str(number))
    await shop.relay()
    assert confirmations(outbox) == [1]
    reasons = Counter(query(outbox, "SELECT split_part(error, ':', 1) FROM outbox"))
    assert reasons == {"PAYLOAD_TOO_LARGE": 1, "JOB_NOT_FOUND": 600}
    outbox.check_outbox()

    query(outbox, "UPDATE outbox SET create_time = create_time - interval '6 minutes'")
    place(outbox)
    await shop.relay()
    assert confirmations(outbox) == [1, 1]
    with pytest.raises(Permanent, match=r"minutes: 601; .* for shop/note: PAYLOAD_TOO_LARGE"):
        outbox.check_outbox()

    query(outbox, "DELETE FROM outbox WHERE id = 1")
    await shop.cluster.serve(newer)
    await newer.sync_async()
    await shop.relay()
    assert (sorted(map(int, notes)), rows(outbox)) == (list(range(600)), [])
    outbox.check_outbox()


async def test_the_relay_works_behind_pgbouncer(shop, outbox, server, monkeypatch):
    """psycopg would prepare the sixth equal statement, under a name that every client uses."""
    unknown = Worker(namespace="shop").job(name="typo")(rows)
    with running_pgbouncer(server) as pooled:
        monkeypatch.setenv("DATABASE_URL", pooled)
        for _ in range(3):
            with outbox.connect() as db:
                for _ in range(6):
                    outbox.enqueue(db, unknown, outbox="any")
            place(outbox)
            await shop.relay()
        assert (len(shop.keys), confirmations(outbox), len(rows(outbox))) == (3, [1, 1, 1], 18)


def test_a_trigger_that_can_never_work_fails_its_transaction(outbox):
    with outbox.connect() as db:
        with pytest.raises(TypeError, match="order"):
            outbox.enqueue(db, outbox.confirm, order=1)
        with pytest.raises(ValueError, match="366 days"):
            outbox.enqueue(db, outbox.confirm.using(delay="400d"), order_id=1)
        with pytest.raises(ValueError, match="key"):
            outbox.enqueue_cancel(db, outbox.confirm, "")
    assert rows(outbox) == []


async def test_timers_are_set_and_cancelled_in_order(shop, outbox):
    with outbox.connect() as db:
        for key in "kept", "cancelled":
            outbox.enqueue(db, outbox.confirm.using(key=key, delay="1h"), order_id=1)
            outbox.enqueue_cancel(db, outbox.confirm, key)
        outbox.enqueue(db, outbox.confirm.using(key="kept", delay="2h"), order_id=1)
    await shop.relay()
    await shop.cluster.advance("90m")
    assert shop.keys == []
    await shop.cluster.advance("1h")
    assert len(shop.keys) == 1


@pytest.mark.parametrize(
    ("time", "keep_runs", "calls"),
    [
        ("2027-01-01T23:59:00Z", 1, 1),
        ("2027-01-02T00:01:00Z", 10, 1),
        ("2027-01-02T00:01:00Z", 1, 2),
    ],
)
async def test_a_request_id_protects_a_row_for_a_day_or_while_its_run_is_kept(
    shop, outbox, time, keep_runs, calls
):
    await shop.cluster.client.update_job(CONFIRM, keep_runs=keep_runs)
    place(outbox)
    await shop.send_without_deleting()
    await shop.cluster.advance("12h")
    await shop.send_without_deleting()  # A repeat does not extend the protection.
    await shop.cluster.advance(time)
    await shop.trigger_another_run()
    await shop.relay()
    assert (len(shop.keys), len(set(shop.keys))) == (calls, 1)
    assert (confirmations(outbox), rows(outbox)) == ([1], [])


class Currency(enum.Enum):
    EURO = "EUR"
    POUND = "GBP"


class Ledger:
    """Two jobs that share each account's order, and one that has only parameters."""

    def __init__(self):
        self.steps, self.settled = {}, []
        self.worker = Worker(app="ledger", namespace="bank")
        key = {"concurrency_key": "account-{{param.account}}"}

        @self.worker.job(params=["account"], overlap="in_order", **key)
        async def post(account: str, step: int):
            self.steps.setdefault(account, []).append(step)

        @self.worker.job(params=["account", "step"], **key)
        async def refund(step: int, account: str = "acme"):
            self.steps.setdefault(account, []).append(step)

        @self.worker.job(params=["day", "currency", "rate", "is_final"])
        async def settle(day: date, currency: Currency, rate: float, is_final: bool):
            self.settled.append((day, currency, rate, is_final))

        self.post, self.refund, self.settle = post, refund, settle


@pytest.fixture
async def ledger(shop):
    ledger = Ledger()
    await shop.cluster.serve(ledger.worker)
    await ledger.worker.sync_async()
    return ledger


async def test_parameters_arrive_with_their_types(shop, outbox, ledger):
    values = {"day": date(2027, 1, 5), "currency": Currency.POUND, "rate": 1.5, "is_final": False}
    with outbox.connect() as db:
        outbox.enqueue(db, ledger.settle, **values)
    assert query(outbox, "SELECT order_lane FROM outbox") == [None]
    await shop.relay()
    assert ledger.settled == [tuple(values.values())]


async def test_a_key_runs_in_the_order_of_its_lock(shop, outbox, ledger):
    with outbox.connect() as first, outbox.connect() as second:
        second.execute("SELECT 1")  # It begins first, but gets the lock last.
        for step, db in enumerate((first, second)):
            db.execute("SELECT pg_advisory_xact_lock(7)")
            outbox.enqueue(db, ledger.post, account="acme", step=step)
            db.commit()
    await shop.relay()
    assert ledger.steps == {"acme": [0, 1]}


async def test_two_relays_keep_the_order_of_rows_that_have_moved_on_disk(shop, outbox, ledger):
    accounts, steps = ("acme", "globex", "initech"), list(range(12))
    with outbox.connect() as db:
        for step, account in itertools.product(steps, accounts):
            job = ledger.post if step % 3 else ledger.refund
            outbox.enqueue(db, job, account=account, step=step)
        db.execute("UPDATE outbox SET error = NULL WHERE mod(id, 2) = 1")
    with ThreadPoolExecutor(2) as pool:
        while rows(outbox):
            relays = [asyncio.wrap_future(pool.submit(relay, outbox)) for _ in range(2)]
            await asyncio.gather(*relays)
    await shop.cluster.advance(1)
    assert ledger.steps == dict.fromkeys(accounts, steps)


async def test_a_refused_row_holds_up_its_key_and_no_other(shop, outbox, ledger):
    await shop.cluster.client.delete_job(ledger.refund.name)
    with outbox.connect() as db:
        outbox.enqueue(db, ledger.post, account="acme", step=0)
        outbox.enqueue(db, ledger.refund, step=1)  # The account is the parameter's default.
        for account in "acme", "globex":
            outbox.enqueue(db, ledger.post, account=account, step=2)
    for _ in range(2):
        await shop.relay()
        assert ledger.steps == {"acme": [0], "globex": [2]}

    await ledger.worker.sync_async()
    await shop.relay()
    assert (ledger.steps, rows(outbox)) == ({"acme": [0, 1, 2], "globex": [2]}, [])


async def test_a_backlog_of_one_key_does_not_delay_another(shop, outbox, ledger, monkeypatch):
    monkeypatch.setattr("tocsin.outbox._relay.LONG_LANES_S", 0)
    with outbox.connect() as db:
        for step in range(600):
            outbox.enqueue(db, ledger.post, account="acme", step=step)
        outbox.enqueue(db, ledger.post, account="globex", step=0)
    await shop.relay()
    assert ledger.steps == {"acme": list(range(10)), "globex": [0]}


async def test_a_relay_that_keeps_sending_still_reports_stuck_rows(shop, outbox):
    def relay_and_report(ctx):
        with outbox.connect(autocommit=True) as db:
            stores = [outbox.Store(db)]
            outbox.outbox.relay(ctx, outbox.client(), stores, stuck=lambda store: "row 7 is stuck")

    for snoozes, error in (0, Snooze), (15, Permanent):
        place(outbox)
        with pytest.raises(error):
            await asyncio.to_thread(run_handler, relay_and_report, after_snoozes=snoozes)
    assert rows(outbox) == []


async def test_a_row_that_commits_between_two_pages_is_not_passed(
    shop, outbox, ledger, monkeypatch
):
    monkeypatch.setattr("tocsin.outbox._relay.PAGE_ROWS", 2)
    page = outbox.Store.page
    with outbox.connect() as slow:
        outbox.enqueue(slow, ledger.post, account="acme", step=0)
        place(outbox, 2)
        outbox.enqueue(slow, ledger.post, account="acme", step=1)

        def page_and_commit(store, after_id, limit):
            places = page(store, after_id, limit)
            slow.commit()
            return places

        monkeypatch.setattr(outbox.Store, "page", page_and_commit)
        await shop.relay()
    assert (ledger.steps, rows(outbox)) == ({"acme": [0, 1]}, [])
