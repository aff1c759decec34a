"""What the backend of Django's tasks shares with the modules that declare their jobs."""

from collections.abc import Sequence
from typing import Any

from django.tasks import Task, TaskResult
from django.tasks.backends.base import BaseTaskBackend

# Only Django's type stubs make these classes generic.
type AnyTask = Task[..., Any]
type AnyResult = TaskResult[Any, Any]

# The tasks that were created with Tocsin's backend, by path. Some are not globals of their modules.
created: dict[str, AnyTask] = {}


class OwnBackend(BaseTaskBackend):
    """Tells Tocsin's backend from the others in the settings."""

    _skipped: Sequence[str]  # the modules and packages that are not searched for tasks
