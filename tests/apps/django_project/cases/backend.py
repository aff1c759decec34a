"""`tocsin.django.tasks.Backend` on the test cluster."""

import contextlib
import pickle
from datetime import timedelta

import django
from asgiref.sync import sync_to_async
from django.db import transaction
from django.db.transaction import TransactionManagementError
from django.tasks import TaskResultStatus, default_task_backend, signals, task
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.test import TestCase, TransactionTestCase, override_settings
from django.utils import timezone
from pytest import raises  # noqa: PT013
from shop import tasks
from shop.jobs import confirm
from shop.tasks import calls

from tocsin.django import triggered, worker
from tocsin.errors import NotFound, Permanent, ResultUnavailable
from tocsin.testing import Cluster, run_handler


@contextlib.asynccontextmanager
async def serving(*, sync=True):
    calls.clear()
    async with Cluster.embedded(now=timezone.now().astimezone()) as cluster:
        await cluster.serve(worker)
        if sync:
            await worker.sync_async()
        yield cluster


async def finished(cluster, own_task, /, *args, **kwargs):
    result = await own_task.aenqueue(*args, **kwargs)
    await cluster.advance("10m")
    await result.arefresh()
    return result


@contextlib.contextmanager
def receiving():
    """Also connects receivers that raise, which must change nothing."""
    seen = []

    def receive(signal, task_result, **_):
        name = next(name for name, each in vars(signals).items() if each is signal)
        seen.append((name, task_result.status, task_result.attempts))
        if signal is not signals.task_enqueued:
            raise RuntimeError("a broken receiver")

    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.connect(receive)
    yield seen


class Backend(TransactionTestCase):
    databases = "__all__"

    async def test_a_task_gets_its_arguments_and_has_a_result(self):
        args = [1, "é", None, [1.5, {"$date": "x"}]]
        kwargs = {"delay": 1, "ctx": 2, "args": (3,), "by_number": {4: b"four"}}
        arrived = {"delay": 1, "ctx": 2, "args": [3], "by_number": {"4": "four"}}
        async with serving() as cluster:
            before = timezone.now() - timedelta(minutes=1)
            result = await finished(cluster, tasks.echo, *args, **kwargs)
            found = await default_task_backend.aget_result(result.id)
            greeting = await finished(cluster, tasks.greet, "Ann", ctx="!")
            odd = tasks._A_Name_That_No_Job_May_Have_And_That_Is_Far_Too_Long_For_One
            assert (await finished(cluster, odd)).return_value == "ran"
        assert calls == [(args, arrived)]
        assert (found.args, found.kwargs, found.return_value) == (args, arrived, [args, arrived])
        assert (found.status, found.attempts, found.errors) == ("SUCCESSFUL", 1, [])
        assert before < found.enqueued_at <= found.started_at <= found.finished_at
        assert found.task == tasks.echo
        assert len(found.id) < 64
        if django.VERSION >= (6, 1):  # Before that, Django cannot pickle a task.
            assert pickle.loads(pickle.dumps(found)) == found  # noqa: S301
        assert greeting.return_value == "shop Ann !"

    async def test_a_wrong_call_raises_and_enqueues_nothing(self):
        async with serving() as cluster:
            with raises(TypeError, match=r"shop\.tasks\.note: missing a required argument: 'text'"):
                await tasks.note.aenqueue()
            with raises(TypeError, match="Unsupported type"):
                await tasks.note.aenqueue(timezone.now())
            with raises(ValueError, match="more than any cluster allows"):
                await tasks.note.aenqueue("x" * 600_000)
            with raises(ValueError, match="366 days"):
                await tasks.note.using(run_after=timezone.now() + timedelta(400)).aenqueue("a")
            with raises(InvalidTask, match="Queue 'reports' is not valid"):
                tasks.note.using(queue_name="reports")
            twin = task(tasks.with_sender(tasks.note.func))
            with raises(InvalidTask, match=r"two functions have the path shop\.tasks\.note"):
                await twin.aenqueue()
            assert await cluster.runs("default/") == []

    async def test_a_task_without_a_job_raises(self):
        async with serving(sync=False):
            with raises(NotFound, match=r"import shop\.tasks in the jobs module"):
                await tasks.note.aenqueue("a")

    async def test_an_unknown_result_does_not_exist(self):
        async with serving():
            result = await tasks.note.aenqueue("a")
            for wrong in "", "7", 7, "0" * 12 + "-a", result.id + "0", result.id + "/../x":
                with raises(TaskResultDoesNotExist):
                    await default_task_backend.aget_result(wrong)
            with raises(TaskResultMismatch):
                await tasks.echo.aget_result(result.id)

    async def test_higher_priorities_start_first(self):
        slots, worker.slots = worker.slots, 1
        try:
            async with serving() as cluster:
                await cluster.client.pause_queue("default")
                for priority in -100, -1, 0, 1, 100:
                    await tasks.note.using(priority=priority).aenqueue(priority)
                await tasks.urgent.using(priority=-30).aenqueue(-30)
                await tasks.note.using(priority=40).aenqueue(40)
                await tasks.urgent.aenqueue(80)
                await cluster.client.resume_queue("default")
                await cluster.advance("1m")
        finally:
            worker.slots = slots
        assert sorted(calls[:2]) == [80, 100]  # They share a level.
        assert calls[2:] == [40, 1, 0, -1, -30, -100]

    async def test_a_task_runs_on_its_queue(self):
        async with serving() as cluster:
            own = await finished(cluster, tasks.queue)
            other = await finished(cluster, tasks.queue.using(queue_name="default"))
            assert (await tasks.queue.aget_result(other.id)).task.queue_name == "default"
        assert (own.return_value, other.return_value) == ("mail", "default")

    async def test_run_after_delays_a_task(self):
        for use_tz in True, False:
            async with serving() as cluster:
                with override_settings(USE_TZ=use_tz):
                    later = timezone.now() + timedelta(hours=1)
                    result = await tasks.note.using(run_after=later).aenqueue("later")
                    await tasks.note.using(run_after=later - timedelta(days=2)).aenqueue("past")
                    await cluster.advance("58m")
                    await result.arefresh()
                    assert (calls, result.status) == (["past"], TaskResultStatus.READY)
                    await cluster.advance("4m")
                    await result.arefresh()
                    assert calls == ["past", "later"]
                    assert abs(result.started_at - later) < timedelta(seconds=1)

    async def test_a_failure_is_retried_with_the_context_and_signals(self):
        async with serving() as cluster:
            with receiving() as seen, self.assertLogs("django.dispatch"):
                result = await finished(cluster, tasks.flaky, 1)
        assert calls == [(1, result.id, "RUNNING"), (2, result.id, "RUNNING")]
        assert (result.return_value, result.attempts) == (2, 2)
        assert [each.exception_class for each in result.errors] == [tasks.Declined]
        assert "attempt 1" in result.errors[0].traceback
        assert sorted(seen) == [
            ("task_enqueued", "READY", 0),
            ("task_finished", "SUCCESSFUL", 2),
            ("task_started", "RUNNING", 1),
            ("task_started", "RUNNING", 2),
        ]

    async def test_only_the_last_failure_finishes_a_task(self):
        for own_task, argument, attempts, kind in (
            (tasks.flaky, 9, 3, tasks.Declined),
            (tasks.awaited, 0, 3, ZeroDivisionError),
            (tasks.control, "permanent", 1, Permanent),
        ):
            async with serving() as cluster:
                with receiving() as seen, self.assertLogs("django"):
                    result = await finished(cluster, own_task, argument)
                    undone = await cluster.client.list_undone()
            assert [each for each in seen if each[0] == "task_finished"] == [
                ("task_finished", "FAILED", attempts)
            ]
            assert result.status == TaskResultStatus.FAILED
            assert [each.exception_class for each in result.errors] == [kind] * attempts
            assert len(undone) == 1

    async def test_an_async_task_returns_its_value(self):
        async with serving() as cluster:
            assert (await finished(cluster, tasks.awaited, 4)).return_value == 0.25

    async def test_a_snooze_is_no_failure(self):
        async with serving() as cluster:
            result = await finished(cluster, tasks.control, "snooze")
        assert (len(calls), result.status, result.errors) == (5, "SUCCESSFUL", [])
        assert result.attempts == 1

    async def test_a_value_that_cannot_be_kept_does_not_repeat_the_work(self):
        async with serving() as cluster:
            for kind in "large", "object":
                result = await finished(cluster, tasks.control, kind)
                assert result.status == TaskResultStatus.SUCCESSFUL
                with raises(ResultUnavailable):
                    _ = result.return_value
            with self.assertLogs("django.tasks"):
                assert (await finished(cluster, tasks.control, "lazy")).status == "FAILED"
        assert calls == ["large", "object", "lazy"]

    async def test_a_retried_task_enqueues_its_child_under_the_same_key(self):
        async with serving() as cluster:
            await finished(cluster, tasks.parent)
        assert (len(calls), len(set(calls))) == (2, 1)

    async def test_an_enqueue_commits_with_the_data(self):
        def enqueue(text, *, rolls_back):
            with transaction.atomic():
                result = tasks.note.enqueue(text)
                assert tasks.note.get_result(result.id).args == [text]
                transaction.set_rollback(rolls_back)
            return result

        async with serving() as cluster:
            undone = await sync_to_async(enqueue)("undone", rolls_back=True)
            kept = await sync_to_async(enqueue)("kept", rolls_back=False)
            await cluster.advance("1m")
            assert (await tasks.note.aget_result(kept.id)).status == "SUCCESSFUL"
            with raises(TaskResultDoesNotExist):
                await undone.arefresh()
        assert calls == ["kept"]


class WithoutCluster(TestCase):
    def test_an_enqueue_is_recorded_and_stays_ready(self):
        later = (timezone.now() + timedelta(hours=1)).replace(microsecond=0)
        result = tasks.flaky.using(priority=50, run_after=later).enqueue(2)
        with transaction.atomic():
            tasks.flaky.using(queue_name="mail").enqueue(failures=3)
        with transaction.atomic():
            undone = tasks.flaky.enqueue(4)
            transaction.set_rollback(True)
        first, second = triggered(tasks.flaky)
        assert (first.arguments, first.priority, first.at) == ({"failures": 2}, 7, later)
        assert (second.arguments, second.job) == ({"failures": 3}, "shop.tasks.flaky-mail")
        assert triggered(tasks.note) == []
        result.refresh()
        assert result.status == TaskResultStatus.READY
        with raises(TaskResultDoesNotExist):
            undone.refresh()

    def test_a_recorded_task_runs_as_on_a_worker(self):
        def run(own_task, /, *args, **kwargs):
            own_task.enqueue(*args, **kwargs)
            return run_handler(own_task, arguments=triggered(own_task)[-1].arguments).result

        assert run(tasks.flaky, 0) == 1
        assert run(tasks.echo, 1, 2, to="ann") == [[1, 2], {"to": "ann"}]
        assert run(tasks.greet, "ann", ctx="hi") == "shop ann hi"
        assert run_handler(tasks.echo, to="ann").result == [[], {"to": "ann"}]
        assert run_handler(tasks.flaky, attempt=2, failures=1).result == 2
        with raises(tasks.Declined):
            run_handler(tasks.flaky, failures=1)
        with raises(TypeError, match="missing a required argument: 'failures'"):
            run_handler(tasks.flaky, failure=1)

    async def test_an_async_task_runs_as_on_a_worker(self):
        assert (await run_handler(tasks.awaited, value=2)).result == 0.5

    def test_a_wait_after_the_atomic_block_says_that_a_test_case_never_commits(self):
        with transaction.atomic():
            run = confirm.trigger(1)
            with raises(TransactionManagementError, match="after the atomic block"):
                run.wait()
        with raises(TransactionManagementError, match="use a TransactionTestCase"):
            run.wait()
