"""Declares a job for each of Django's tasks, on each queue that `Task.using` could choose.

A job is named after its task's path, so every process arrives at the same name by itself. A sync
and a worker declare all the jobs. A web process declares only those that it uses.
"""

import functools
import hashlib
import inspect
import re
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

from django.tasks import DEFAULT_TASK_QUEUE_NAME, Task, task_backends
from django.tasks.exceptions import InvalidTask

from tocsin._owner_labels import GENERATED_LABEL, TASK
from tocsin._specs.origins import Site
from tocsin.client._handlers import DEFAULT_QUEUE
from tocsin.context import Context
from tocsin.django import _task_discovery
from tocsin.django._task_attempts import Attempt
from tocsin.django._task_job import TaskJob
from tocsin.django._task_parameters import TaskParameters
from tocsin.django._task_types import AnyTask, OwnBackend, created
lazy from tocsin.django._worker import project_worker

_JOB_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_NAME_END_CHARS = 45  # of a path that is not a valid name, between `task-` and its tag

_jobs: dict[str, TaskJob] = {}  # by tag
_named: dict[str, TaskJob] = {}  # by name, without the namespace
_parameters: dict[str, TaskParameters] = {}  # by path; the jobs of a task share one handler
_lock = threading.Lock()


def backends() -> list[OwnBackend]:
    return [each for each in task_backends.all() if isinstance(each, OwnBackend)]


def queues() -> list[str]:
    """The queues that the settings name for tasks, apart from the project's default one."""
    return sorted(set().union(*(each.queues for each in backends())) - {DEFAULT_TASK_QUEUE_NAME})


def declare_all() -> None:
    """Includes the tasks of other backends, because `Task.using` can choose this one."""
    own = backends()
    _import_modules(tuple(name for each in own for name in each._skipped))
    found = [*_task_discovery.loaded_tasks(), *created.values()]
    for task in {each.module_path: _original(each) for each in found}.values():
        for backend in own:
            for queue in sorted(backend.queues or [task.queue_name]):
                job_of(task.using(backend=backend.alias, queue_name=queue))


_import_modules = functools.cache(_task_discovery.import_modules)


def tagged(tag: str) -> TaskJob | None:
    if tag not in _jobs:
        declare_all()
    return _jobs.get(tag)


def jobs_of(task: AnyTask) -> list[TaskJob]:
    """Those of a task's jobs that this process has declared."""
    return [each for each in list(_jobs.values()) if each.task.module_path == task.module_path]


def job_of(task: AnyTask) -> TaskJob:
    """Raises InvalidTask if a sync would not create a job that runs this task."""
    original = _original(task)
    if task.func is not original.func:
        raise InvalidTask(
            f"two functions have the path {task.module_path}, so a worker could run the wrong one"
        )
    if not task.get_backend().queues and task.queue_name != original.queue_name:
        raise InvalidTask(
            f"{task.module_path} has no job on the queue {task.queue_name}; list the queues in "
            f"TASKS[{task.backend!r}]['QUEUES']"
        )
    tag = _tag(_full_name(task))
    with _lock:
        if tag not in _jobs:
            job = _declare(original.using(backend=task.backend, queue_name=task.queue_name))
            _jobs[tag] = _named[job.function.name.partition("/")[2]] = job
        return _jobs[tag]


def _original(task: AnyTask) -> AnyTask:
    """The task that a worker finds at this one's path, without the changes of `using`."""
    found = getattr(sys.modules.get(task.func.__module__), task.func.__qualname__, None)
    return found if isinstance(found, Task) else created.get(task.module_path, task)


def _declare(task: AnyTask) -> TaskJob:
    worker = project_worker()
    if task.module_path not in _parameters:
        _parameters[task.module_path] = TaskParameters(_caller(task), task)
    parameters = _parameters[task.module_path]
    options: dict[str, Any] = {
        "name": _job_name(_full_name(task)),
        "handler": f"{worker.app}.{_job_name(task.module_path)}",
        "labels": {GENERATED_LABEL: TASK},
    }
    if task.queue_name != DEFAULT_TASK_QUEUE_NAME:
        options["queue"] = task.queue_name
    elif "queue" not in worker._job_defaults and DEFAULT_QUEUE not in worker.queues:
        options["queue"] = worker.queues[0]
    if inspect.iscoroutinefunction(task.func):  # These defaults are for plain functions.
        options |= {"executor": "thread", "interrupt": False}
    function = worker._declare(parameters.function, options, Site.of(sys._getframe()), parameters)
    worker._job_definitions.pop(function.name, None)  # No decorator can be above this function.
    return TaskJob(task=task, tag=_tag(_full_name(task)), function=function, parameters=parameters)


def _caller(task: AnyTask) -> Callable[..., Any]:
    """The function of the task's jobs. It has the task's name, which messages show."""

    def plain(
        ctx: Context, args: list[Any] | None = None, kwargs: dict[str, Any] | None = None
    ) -> Any:
        return _attempt(task, ctx, {"args": args, "kwargs": kwargs}).run()

    async def awaited(
        ctx: Context, args: list[Any] | None = None, kwargs: dict[str, Any] | None = None
    ) -> Any:
        return await _attempt(task, ctx, {"args": args, "kwargs": kwargs}).run_async()

    caller = awaited if inspect.iscoroutinefunction(task.func) else plain
    for name in ("__module__", "__name__", "__qualname__"):
        setattr(caller, name, getattr(task.func, name))
    return caller


def _attempt(task: AnyTask, ctx: Context, arguments: Mapping[str, Any]) -> Attempt:
    """The run may be of a queue that the settings no longer name. It has no result to read then."""
    job = _named.get(ctx.job.partition("/")[2]) or job_of(task)
    return Attempt(job, ctx, arguments)


def _full_name(task: AnyTask) -> str:
    if task.queue_name == DEFAULT_TASK_QUEUE_NAME:
        return task.module_path
    return f"{task.module_path}-{task.queue_name}"


def _job_name(full_name: str) -> str:
    if _JOB_NAME.fullmatch(full_name):
        return full_name
    readable = re.sub(r"[^a-z0-9._-]", "-", full_name.lower())[-_NAME_END_CHARS:]
    return f"task-{readable}-{_tag(full_name)}"


def _tag(full_name: str) -> str:
    return hashlib.sha256(full_name.encode()).hexdigest()[:12]
