"""`triggered` in each of Django's test classes. Both Django's runner and pytest run this file."""

import contextlib
import threading
from datetime import UTC, date, datetime, timedelta
from unittest import mock

from asgiref.sync import sync_to_async
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from pytest import raises  # noqa: PT013
from shop.jobs import confirm, hook

from tocsin.django import _store, cancel_on_commit, trigger_on_commit, triggered, worker
from tocsin.testing import Cluster

AT = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)


def orders():
    return [each.arguments["order_id"] for each in triggered(confirm)]


@contextlib.contextmanager
def rolled_back(using=None):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


class AnyClass:
    """Each test also shows that it sees no call of an earlier one."""

    def test_arguments_are_those_that_the_function_would_get(self):
        confirm.trigger(1, day=date(2027, 1, 2))
        hook.trigger(7)
        hook.trigger(8, event="paid")
        assert [each.arguments for each in triggered(confirm)] == [
            {"order_id": 1, "day": date(2027, 1, 2)}
        ]
        assert [each.arguments for each in triggered(hook)] == [
            {"customer": 7, "event": "new"},
            {"customer": 8, "event": "paid"},
        ]

    def test_options_timers_and_cancellations(self):
        confirm.using(key="a", delay="3d", priority=0, keep_existing=True).trigger(1)
        confirm.using(at=AT, request_id="own").trigger(2)
        confirm.cancel(["a", "b"])
        timer, later, *cancellations = triggered(confirm)
        assert (timer.key, timer.delay, timer.at) == ("a", timedelta(days=3), None)
        assert (timer.priority, timer.keep_existing, timer.is_cancel) == (0, True, False)
        assert (later.key, later.at, later.priority, later.request_id) == (None, AT, None, "own")
        assert [(each.is_cancel, each.key) for each in cancellations] == [(True, "a"), (True, "b")]

    def test_bulk_calls_aliases_and_threads(self):
        confirm.trigger_many({"order_id": n} for n in range(3))
        mail.outbox = []  # This is how a test forgets its mails, and only those.
        trigger_on_commit(confirm, 3)
        thread = threading.Thread(target=confirm.trigger, args=[4])
        thread.start()
        thread.join()
        assert orders() == [0, 1, 2, 3, 4]
        cancel_on_commit(confirm, "a")
        assert triggered(confirm)[-1].is_cancel

    async def test_async_code(self):
        await confirm.trigger_async(1)
        await confirm.trigger_many_async([{"order_id": 2}])
        confirm.trigger(3)
        assert orders() == [1, 2, 3]

    def test_mistakes_raise(self):
        with raises(ValueError, match="order_id"):
            confirm.trigger("one")
        assert triggered(confirm) == []
        with raises(ImproperlyConfigured, match="a Django test may not use"):
            confirm.trigger(1).wait()
        with raises(TypeError, match="has neither"):
            triggered("confirm")

    def test_a_mock_still_replaces_a_trigger(self):
        with mock.patch.object(confirm, "trigger") as trigger:
            confirm.trigger(1)
        assert (trigger.call_count, triggered(confirm)) == (1, [])


class WithDatabase(AnyClass):
    databases = "__all__"

    def test_a_rollback_undoes_a_call(self):
        with rolled_back():
            confirm.using(request_id="same").trigger(-1)
            assert orders() == [-1]
        with transaction.atomic():
            confirm.using(request_id="same").trigger(1)
            with rolled_back():
                confirm.trigger_many([{"order_id": -2}, {"order_id": -3}])
                confirm.cancel("a")
            point = transaction.get_connection().savepoint()
            confirm.trigger(-4)
            transaction.savepoint_rollback(point)
            confirm.trigger(2)
        confirm.trigger(3)
        with rolled_back("other"):
            confirm.trigger(-5)
        with transaction.atomic("other"):
            confirm.trigger(4)
        assert orders() == [1, 2, 3, 4]

    def test_a_rollback_undoes_a_call_in_a_database_without_an_outbox(self):
        router = mock.Mock(allow_migrate=lambda alias, *_, **__: alias == "default")
        with (
            override_settings(DATABASE_ROUTERS=[router]),
            mock.patch.object(_store, "_with_outbox", set()),
        ):
            with rolled_back("other"):
                confirm.trigger(-1)
            with transaction.atomic("other"):
                confirm.trigger(1)
            assert not _store.rows("other").exists()
        assert orders() == [1]

    async def test_async_code_with_a_transaction(self):
        await sync_to_async(transaction.atomic(confirm.trigger))(1)
        assert await sync_to_async(orders)() == [1]


class Simple(AnyClass, SimpleTestCase):
    async def test_the_calls_to_a_test_cluster_are_recorded_too(self):
        async with Cluster.embedded() as cluster:
            await cluster.serve(worker)
            await worker.sync_async()
            await confirm.trigger_async(1)
            assert len(await cluster.runs("confirm")) == 1
        assert orders() == [1]


class InTransaction(WithDatabase, TestCase):
    @classmethod
    def setUpTestData(cls):
        transaction.atomic(confirm.trigger)(99)

    def test_running_the_commit_hooks_sends_nothing(self):
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            confirm.trigger(1)
        assert orders() == [1]


class Committing(WithDatabase, TransactionTestCase):
    pass
