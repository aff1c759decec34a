"""Runs the blocks of "Recipes" on PostgreSQL and virtual time, and judges by what handlers call.

tests/system/test_outbox.py tests the page's first section.
"""

import asyncio
import contextlib
import functools
import hmac
import importlib
import json
import shlex
import subprocess
import sys
from datetime import date, datetime, timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.docs.pages import ROOT, block
from tests.support.modules import new_module
from tests.support.postgres import running_pgbouncer, running_postgres
from tocsin import Context, Snooze, Unavailable
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster, run_handler

pytestmark = pytest.mark.slow

PAGE = "guide/recipes.md"


class Shop:
    """The module that a reader assembles from the page, and the cluster that runs it."""

    def __init__(self, cluster, module):
        self.cluster = cluster
        self.module = module
        self.calls = []  # the context of each handler call

    def add(self, part):
        exec(compile(block(PAGE, part), f"{PAGE}: {part}", "exec"), vars(self.module))  # noqa: S102

    async def start(self, part, **services):
        vars(self.module).update(services)
        self.add(part)
        self.module.worker.before_attempt(self.calls.append)
        await self.cluster.serve(self.module.worker)
        await self.module.worker.sync_async()

    def sql(self, statement):
        with self.module.connect() as db:
            cursor = db.execute(statement)
            return cursor.fetchall() if cursor.description else None

    async def tocsin(self, line):
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        result = await asyncio.to_thread(CliRunner().invoke, cli, shlex.split(line), obj=settings)
        assert result.exit_code == 0, (result.output, result.exception)
        await self.cluster.advance(5)

    async def repair(self):
        await self.cluster.client.repair_undone("shop/")
        await self.cluster.advance(5)

    async def undone(self):
        return [work.kind for work in await self.cluster.client.list_undone("shop/")]


@pytest.fixture(scope="module")
def server():
    with running_postgres() as server:
        yield server


@pytest.fixture(scope="module")
def postgres(server):
    return f"host={server.folder} user=tocsin dbname=postgres"


@pytest.fixture
async def shop(postgres, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", postgres)
    monkeypatch.setitem(sys.modules, "recipes", new_module("recipes"))
    async with Cluster.embedded(now="2027-01-01T00:30:00Z") as cluster:
        shop = Shop(cluster, sys.modules["recipes"])
        shop.add("def connect")
        shop.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        yield shop


class Payments:
    """A feed that returns its payments in pages."""

    def __init__(self):
        self.count = 0
        self.page_size = 2
        self.is_newest_first = False
        self.broken = None  # the ID of a payment that the database rejects
        self.meanwhile = []  # functions to call before a page is returned

    def payments(self, after):
        ids = range(after + 1, self.count + 1)[: self.page_size]
        if self.is_newest_first:
            ids = ids[::-1]
        page = [SimpleNamespace(id=n, cents="?" if n == self.broken else 100) for n in ids]
        if self.meanwhile:
            self.meanwhile.pop()()
        return page


@pytest.fixture
async def feed(shop):
    shop.sql(block(PAGE, "CREATE TABLE payment "))
    await shop.start("def import_payments", bank=Payments())
    return shop.module.bank


def imported(shop):
    return [each for (each,) in shop.sql("SELECT id FROM payment ORDER BY id")]


async def test_a_cursor_survives_a_failure_and_the_repair_of_an_older_time(shop, feed):
    await shop.cluster.client.update_job("shop/import_payments", latest_only=False)
    feed.count, feed.broken = 5, 4
    await shop.cluster.advance("1h")
    assert (len(shop.calls), imported(shop)) == (3, [1, 2])

    feed.broken = None
    await shop.cluster.advance("1h")
    assert imported(shop) == [1, 2, 3, 4, 5]

    feed.count = 6
    await shop.repair()
    assert imported(shop) == [1, 2, 3, 4, 5, 6]
    feed.count = 7
    await shop.tocsin(
        "job backfill shop/import_payments --from 2027-01-01T01:00Z --to 2027-01-01T01:30Z --again"
    )
    await shop.cluster.advance("1h")
    assert [ctx.nominal_time.hour for ctx in shop.calls] == [1, 1, 1, 2, 1, 1, 3]
    assert imported(shop) == [1, 2, 3, 4, 5, 6, 7]
    assert await shop.undone() == []


async def test_an_attempt_that_was_overtaken_does_not_store_its_page(shop, feed):
    feed.count = 3
    feed.meanwhile.append(lambda: run_handler(shop.module.import_payments, attempt=2))
    await shop.cluster.advance("1h")
    assert (len(shop.calls), feed.meanwhile, imported(shop)) == (1, [], [1, 2, 3])
    assert shop.cluster.handler_errors == []


@pytest.mark.parametrize("page_size", [4, 10])
async def test_a_page_that_is_newest_first_is_stored_once(shop, feed, page_size):
    feed.count, feed.page_size, feed.is_newest_first = 10, page_size, True
    await shop.cluster.advance("1h")
    assert (len(shop.calls), imported(shop)) == (1, list(range(1, 11)))


async def test_a_cursor_works_behind_pgbouncer(shop, feed, server, monkeypatch):
    feed.count, feed.page_size = 30, 10
    with running_pgbouncer(server) as pooled:
        monkeypatch.setenv("DATABASE_URL", pooled)
        await shop.cluster.advance("1h")
        assert (len(shop.calls), imported(shop)) == (1, list(range(1, 31)))


class Sms:
    def __init__(self, cluster):
        self.cluster = cluster
        self.sends = []  # the time and key of each call
        self.state = "down"

    async def send(self, phone, text, idempotency_key):
        self.sends.append((self.cluster.now, idempotency_key))
        if self.state == "down":
            raise ConnectionError("no route")
        if self.state == "hanging":
            await asyncio.Event().wait()


@pytest.fixture
async def sms(shop):
    class VirtualDatetime(datetime):
        @classmethod
        def now(cls, tz=None):
            return shop.cluster.now

    await shop.start("def announce_driver", sms=Sms(shop.cluster))
    shop.module.datetime = VirtualDatetime
    return shop.module.sms


async def test_nothing_is_sent_after_the_time_limit_even_by_a_repair(shop, sms):
    run = await shop.module.announce_driver.trigger_async("555-0100")
    await shop.cluster.advance("11m10s")
    times, keys = zip(*sms.sends, strict=True)
    assert timedelta(minutes=8) < times[-1] - run.due_time < timedelta(minutes=10)
    assert len(set(keys)) == 1
    assert (len(shop.calls), await shop.undone()) == (len(times) + 1, ["failed"])

    sms.state = "up"
    await shop.repair()
    assert (len(shop.calls), len(sms.sends)) == (len(times) + 2, len(times))
    await shop.tocsin("job dismiss shop/announce_driver")
    assert await shop.undone() == []


async def test_a_retry_within_the_time_limit_succeeds_and_a_delay_does_not_count(shop, sms):
    await shop.module.announce_driver.using(delay="1h").trigger_async("555-0100")
    await shop.cluster.advance("1h5s")
    sms.state = "up"
    await shop.cluster.advance("20m")
    assert (len(sms.sends), await shop.undone()) == (2, [])


async def test_the_time_limit_includes_the_queue_and_interrupts_a_call(shop, sms):
    sms.state = "hanging"
    await shop.tocsin("queue pause default")
    await shop.module.announce_driver.trigger_async("555-0100")
    await shop.cluster.advance(599.7)
    await shop.tocsin("queue resume default")
    await shop.cluster.advance("1m")
    errors = [type(each.error).__name__ for each in shop.cluster.handler_errors]
    assert (len(sms.sends), errors) == (1, ["TimeoutError", "Permanent"])


class Warehouse:
    def __init__(self):
        self.tasks = {}  # by key
        self.states = []  # by task
        self.lost_answers = 0
        self.first_state = "running"

    def start_export(self, day, idempotency_key):
        assert day == date(2027, 1, 1)
        if idempotency_key not in self.tasks:
            self.tasks[idempotency_key] = len(self.states)
            self.states.append(self.first_state)
        if self.lost_answers:
            self.lost_answers -= 1
            raise ConnectionError("no answer")
        return self.tasks[idempotency_key]

    def state(self, task):
        return self.states[task]


@pytest.fixture
async def warehouse(shop):
    await shop.start("def export_day", warehouse=Warehouse())
    return shop.module.warehouse


async def test_a_retry_starts_another_export_only_if_the_last_one_failed(shop, warehouse):
    warehouse.lost_answers = 1
    await shop.cluster.advance("2027-01-01T02:25:00Z")
    assert ([ctx.attempt for ctx in shop.calls], warehouse.states) == ([1, 2, 2, 2], ["running"])
    warehouse.states[0] = "failed"
    await shop.cluster.advance("20m")
    assert warehouse.states == ["failed", "running"]
    warehouse.states[1] = "succeeded"
    await shop.cluster.advance("10m")
    calls = len(shop.calls)
    await shop.cluster.advance("1h")
    assert (len(shop.calls), len(warehouse.states), await shop.undone()) == (calls, 2, [])


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_repair_starts_one_export_after_all_have_failed(shop, warehouse, is_edited):
    warehouse.first_state = "failed"
    await shop.cluster.advance("2027-01-01T03:00:00Z")
    assert (warehouse.states, await shop.undone()) == (["failed"] * 3, ["failed"])
    warehouse.first_state = "succeeded"
    if is_edited:
        await shop.cluster.client.update_job("shop/export_day", attempt_timeout="5m")
        await shop.repair()
        await shop.cluster.advance("1m")
        assert (len(shop.calls), warehouse.states) == (6, ["failed"] * 3)
    await shop.repair()
    assert (warehouse.states[3:], await shop.undone()) == (["succeeded"], [])


async def test_a_repair_waits_again_for_an_export_that_took_too_long(shop, warehouse):
    await shop.cluster.advance("2027-01-01T08:05:00Z")
    assert (len(shop.calls), await shop.undone()) == (37, ["failed"])
    await shop.repair()
    await shop.cluster.advance("5h")
    assert warehouse.states == ["running"]
    warehouse.states[0] = "succeeded"
    await shop.cluster.advance("10m")
    assert (warehouse.states, await shop.undone()) == (["succeeded"], [])


async def test_a_backup_that_stops_reporting_raises_an_alert(shop, tmp_path):
    events = []

    @shop.module.worker.job(notify_on=["alert_raised", "alert_cleared"])
    def page(ctx: Context) -> None:
        events.append(ctx.event.kind)

    async def back_up(exit_code):
        """Runs the page's line. Its `tocsin` prints the arguments for the test's own."""
        for name, body in (("backup.sh", f"exit {exit_code}"), ("tocsin", 'echo "$@"')):
            (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
            (tmp_path / name).chmod(0o700)
        words = ["/bin/sh", "-c", block(PAGE, "./backup.sh")]
        options = {"cwd": tmp_path, "env": {"PATH": str(tmp_path)}, "capture_output": True}
        done = await asyncio.to_thread(subprocess.run, words, text=True, **options)
        if done.stdout:
            await shop.tocsin(done.stdout)

    await shop.start("def backup_done")
    for exit_code in (0, 0, 1):
        assert events == []
        await back_up(exit_code)
        await shop.cluster.advance("24h")
    assert events == ["ALERT_RAISED"]
    await back_up(0)
    assert events == ["ALERT_RAISED", "ALERT_CLEARED"]


@pytest.fixture
def outbox(shop, monkeypatch):
    """The example's module. The tests call its relay themselves."""
    monkeypatch.syspath_prepend(ROOT / "examples")
    module = importlib.import_module("outbox")
    module.client = functools.cache(shop.cluster.sync_client)
    module.create_tables()
    yield module
    del sys.modules["outbox"]


async def relay(shop, outbox):
    with contextlib.suppress(Snooze):
        await asyncio.to_thread(run_handler, outbox.relay)
    await shop.cluster.advance(1)


@pytest.fixture
async def deliver(shop, outbox, monkeypatch):
    monkeypatch.setenv("WEBHOOK_SECRET", "shared")
    shop.sql("CREATE TABLE account (id INT, cents INT); INSERT INTO account VALUES (7, 0)")
    await shop.start("def receive")

    async def deliver(event_id, *, signature=None, **more):
        body = json.dumps({"id": event_id, "account": 7, "cents": 100, **more}).encode()
        if signature is None:
            signature = hmac.new(b"shared", body, "sha256").hexdigest()
        headers = {"Signature": signature, "Content-Type": "application/json"}
        post = shop.module.app.test_client().post
        answer = await asyncio.to_thread(post, "/webhooks/bank", data=body, headers=headers)
        if answer.status_code == 202:
            await relay(shop, outbox)
        return answer.status_code

    return deliver


def balance(shop):
    return shop.sql("SELECT cents FROM account")[0][0]


async def test_a_webhook_with_a_wrong_signature_runs_nothing(shop, deliver):
    assert [await deliver("a", signature=each) for each in ("", "0" * 64, "é")] == [401] * 3
    assert shop.calls == []


async def test_an_event_is_credited_once_however_late_it_is_delivered_again(shop, deliver):
    assert [await deliver("a", delivery=n) for n in (1, 2)] == [202, 202]
    assert (len(shop.calls), balance(shop)) == (2, 100)
    await shop.cluster.advance("3d")
    assert [await deliver("b"), await deliver("a")] == [202, 202]
    assert (len(shop.calls), balance(shop)) == (4, 200)


async def test_an_event_that_is_delivered_only_once_outlasts_a_refusal(shop, outbox, deliver):
    await shop.cluster.client.delete_job("shop/credit")
    status = await deliver("a")
    await shop.module.worker.sync_async()
    await relay(shop, outbox)
    assert (status, len(shop.calls), balance(shop)) == (202, 1, 100)


async def test_a_webhook_that_was_not_stored_is_an_error_for_its_sender(shop, deliver):
    shop.sql("ALTER TABLE outbox ADD CONSTRAINT closed CHECK (false)")
    assert await deliver("a") == 500
    shop.sql("ALTER TABLE outbox DROP CONSTRAINT closed")
    assert await deliver("a") == 202
    assert (len(shop.calls), balance(shop)) == (1, 100)


async def test_a_failed_credit_is_repaired_once(shop, deliver):
    shop.sql("ALTER TABLE account ADD CONSTRAINT frozen CHECK (cents = 0)")
    assert await deliver("a") == 202
    await shop.cluster.advance("1h")
    assert (len(shop.calls), balance(shop)) == (9, 0)
    shop.sql("ALTER TABLE account DROP CONSTRAINT frozen")
    await shop.repair()
    assert (len(shop.calls), balance(shop), await shop.undone()) == (10, 100, [])


class Refunds:
    def __init__(self):
        self.calls = []
        self.is_down = False

    def refund(self, refund_id, idempotency_key):
        self.calls.append((refund_id, idempotency_key))
        if self.is_down:
            raise ConnectionError("no answer")


@pytest.fixture
async def bank(shop):
    shop.sql(block(PAGE, "CREATE TABLE refund"))
    await shop.start("def settle_refund", bank=Refunds())
    await asyncio.to_thread(shop.module.ask_for_approval, 1)
    return shop.module.bank


async def decide(shop, refund_id, *, approved):
    changed = await asyncio.to_thread(shop.module.decide, refund_id, approved=approved)
    await shop.cluster.advance(1)
    return changed


async def test_only_a_refund_that_is_approved_first_and_in_time_is_paid(shop, bank):
    for refund_id in (2, 3):
        await asyncio.to_thread(shop.module.ask_for_approval, refund_id)
    await shop.cluster.advance("71h")
    assert (shop.calls, await shop.undone()) == ([], [])
    assert await decide(shop, 1, approved=True)
    assert await decide(shop, 2, approved=False)
    assert (len(shop.calls), bank.calls) == (2, [(1, "refund-1")])
    await shop.cluster.advance("2h")
    assert [await decide(shop, n, approved=True) for n in (1, 2, 3, 4)] == [False] * 4
    assert (len(shop.calls), bank.calls) == (3, [(1, "refund-1")])
    states = shop.sql("SELECT state FROM refund ORDER BY id")
    assert states == [("approved",), ("rejected",), ("expired",)]


async def test_a_failed_refund_is_repaired_with_its_key(shop, bank):
    bank.is_down = True
    await decide(shop, 1, approved=True)
    await shop.cluster.advance("4d")
    assert await shop.undone() == ["failed"]
    bank.is_down = False
    await shop.repair()
    assert (bank.calls, await shop.undone()) == ([(1, "refund-1")] * 4, [])


async def test_lost_triggers_leave_no_refund_unsettled(shop, bank, monkeypatch):
    def fail(**options):
        raise Unavailable("no node is reachable")

    with monkeypatch.context() as patch:
        patch.setattr(shop.module.settle_refund, "using", fail)
        with pytest.raises(Unavailable):
            shop.module.ask_for_approval(2)
        with pytest.raises(Unavailable):
            shop.module.decide(1, approved=True)
    assert shop.sql("SELECT id, state FROM refund") == [(1, "approved")]
    await shop.cluster.advance("73h")
    assert bank.calls == [(1, "refund-1")]


async def test_the_timer_of_a_refund_that_was_not_committed_pays_nothing(shop, bank):
    await shop.module.settle_refund.using(key="refund-2", delay="3d").trigger_async(2)
    await shop.cluster.advance("73h")
    assert (len(shop.calls), bank.calls, await shop.undone()) == (2, [], [])
