"""Runs one attempt of a Django task, with its context and signals.

The task's exception reaches the worker unchanged, so retry rules and hooks treat it like any other.
A receiver's exception is only logged, because it must not repeat a task that has done its work.
"""

import traceback
from collections.abc import Mapping
from typing import Any

from django.tasks import TaskContext, TaskResultStatus, signals
from django.tasks.base import TaskError
from django.utils import timezone
from django.utils.json import normalize_json

from tocsin.context import Context
from tocsin.django import _task_results
from tocsin.django._task_job import TaskJob
from tocsin.errors import Snooze
from tocsin.worker._attempts._arguments import encoded_result
from tocsin.worker._attempts._exception_groups import unwrapped
lazy from tocsin.django._worker import project_worker


class Attempt:
    def __init__(self, job: TaskJob, ctx: Context, arguments: Mapping[str, Any]) -> None:
        self._job, self._ctx = job, ctx
        self._sender = type(job.task.get_backend())
        self._result = _task_results.ready(
            job.task, job.result_id(ctx.run), arguments, enqueued_at=ctx.due_time
        )
        now = timezone.now()
        # A worker's credential cannot read the run, so earlier attempts are only counted.
        _task_results.update(
            self._result,
            status=TaskResultStatus.RUNNING,
            started_at=now,
            last_attempted_at=now,
            worker_ids=[""] * (ctx.attempt - 1) + [ctx.worker_id],
        )

    def run(self) -> Any:
        signals.task_started.send_robust(self._sender, task_result=self._result)
        try:
            value = self._succeed(self._call())
        except Exception as error:
            if self._is_last(error):
                self._fail(error)
                signals.task_finished.send_robust(self._sender, task_result=self._result)
            raise
        signals.task_finished.send_robust(self._sender, task_result=self._result)
        return value

    async def run_async(self) -> Any:
        await signals.task_started.asend_robust(self._sender, task_result=self._result)
        try:
            value = self._succeed(await self._call())
        except Exception as error:
            if self._is_last(error):
                self._fail(error)
                await signals.task_finished.asend_robust(self._sender, task_result=self._result)
            raise
        await signals.task_finished.asend_robust(self._sender, task_result=self._result)
        return value

    def _call(self) -> Any:
        task, result = self._job.task, self._result
        first: list[object] = [TaskContext(task_result=result)] if task.takes_context else []
        return task.func(*first, *result.args, **result.kwargs)

    def _succeed(self, value: object) -> Any:
        try:
            value = normalize_json(value)
        except TypeError, ValueError:
            # The work is done, so it must not be retried, unless the value shows that it is not.
            encoded_result(value, raw=False)
        self._finish(TaskResultStatus.SUCCESSFUL)
        _task_results.update(self._result, _return_value=value)
        return value

    def _is_last(self, error: Exception) -> bool:
        """Whether the cluster will fail the run for this error, instead of trying again."""
        cause = unwrapped(error)
        if isinstance(cause, Snooze):
            return False
        worker = project_worker()
        job = worker._declarations[self._job.function.name].document.job
        failure = worker._handlers[job.handler].retry.failure(cause, self._ctx.attempt)
        final_kinds = job.retry_policy.non_retryable_errors if job.retry_policy else ()
        if not failure.retryable or failure.kind in final_kinds:
            return True
        return self._ctx.attempt >= self._ctx.max_attempts

    def _fail(self, error: Exception) -> None:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        text = "".join(traceback.format_exception(error))
        self._result.errors.append(TaskError(exception_class_path=path, traceback=text))
        self._finish(TaskResultStatus.FAILED)

    def _finish(self, status: TaskResultStatus) -> None:
        _task_results.update(self._result, status=status, finished_at=timezone.now())
