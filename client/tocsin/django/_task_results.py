"""Builds Django's `TaskResult` from a trigger or a run."""

import builtins
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.conf import settings
from django.tasks import TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.utils import timezone

from tocsin import errors
from tocsin.django._task_types import AnyResult, AnyTask
from tocsin.errors import ResultUnavailable
from tocsin.types import Attempt, AttemptOutcome, Run, RunState

_STATUS = {
    RunState.LEASED: TaskResultStatus.RUNNING,
    RunState.SUCCEEDED: TaskResultStatus.SUCCESSFUL,
    RunState.FAILED: TaskResultStatus.FAILED,
    RunState.CANCELLED: TaskResultStatus.FAILED,
}
_UNCOUNTED = AttemptOutcome.RELEASED, AttemptOutcome.SNOOZED


@dataclass(frozen=True, slots=True, kw_only=True)
class Result(TaskResult):  # type: ignore[misc, type-arg]  # The stubs lack `frozen`.
    """A task can succeed although its value was not kept, which must not look like None."""

    @property
    def return_value(self) -> Any:
        value = super().return_value
        if isinstance(value, ResultUnavailable):
            raise value
        return value


def ready(
    task: AnyTask, id: str, arguments: Mapping[str, Any], enqueued_at: datetime | None
) -> Result:
    """The result of a task that has not started. `arguments` are those of its job."""
    return Result(
        task=task,
        id=id,
        status=TaskResultStatus.READY,
        enqueued_at=local(enqueued_at),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=arguments.get("args") or [],
        kwargs=arguments.get("kwargs") or {},
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def of_run(task: AnyTask, id: str, run: Run) -> Result:
    result = ready(task, id, json.loads(run.payload or b"{}"), run.create_time)
    update(result, status=_STATUS.get(run.state, result.status), finished_at=local(run.end_time))
    if attempts := [each for each in run.attempts if each.outcome not in _UNCOUNTED]:
        update(
            result,
            started_at=local(attempts[0].start_time),
            last_attempted_at=local(attempts[-1].start_time),
            worker_ids=[each.worker_id for each in attempts],
            errors=[_error(each) for each in attempts if each.error],
        )
    if run.state is RunState.SUCCEEDED:
        try:
            update(result, _return_value=run.result_json)
        except ResultUnavailable as error:
            update(result, _return_value=error)
    return result


def update(result: AnyResult, **fields: Any) -> None:
    """A result is frozen, and Django's own backends change it in this way."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def local(time: datetime | None) -> datetime | None:
    """Makes a time comparable with `timezone.now()`, which is naive without `USE_TZ`."""
    if time is None or settings.USE_TZ or timezone.is_naive(time):
        return time
    return timezone.make_naive(time, timezone.get_default_timezone())


def _error(attempt: Attempt) -> TaskError:
    assert attempt.error is not None, "only a failed attempt is converted"
    traceback = attempt.details.traceback if attempt.details else ""
    return TaskError(
        exception_class_path=_class_path(attempt.error.kind, traceback),
        traceback=traceback or str(attempt.error),
    )


def _class_path(kind: str, traceback: str) -> str:
    """The kind of an error is its class's name. Only the traceback has the class's module."""
    modules = re.findall(rf"^((?:\w+\.)*){re.escape(kind)}(?::|$)", traceback, re.MULTILINE)
    if modules and modules[-1]:
        return f"{modules[-1]}{kind}"
    for module in (builtins, errors):
        found = getattr(module, kind, None)
        if isinstance(found, type) and issubclass(found, BaseException):
            return f"{module.__name__}.{kind}"
    return "tocsin.errors.AttemptFailed"  # A lost worker, for example, has raised nothing.
