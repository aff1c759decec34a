"""The record of a job that runs one of Django's tasks."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from tocsin.django._task_parameters import TaskParameters
from tocsin.django._task_types import AnyTask
from tocsin.worker import JobFunction
from tocsin.worker._declaring._declared import Triggering, as_handler


@dataclass(frozen=True, kw_only=True)
class TaskJob:
    """The job of one task on one queue.

    Attributes:
        task: It names that queue, and a Tocsin backend.
        tag: Identifies the job in the ID of a result, which has no room for its name.
    """

    task: AnyTask
    tag: str
    function: JobFunction[..., Any]
    parameters: TaskParameters

    @property
    def handler(self) -> Callable[..., Any]:
        return as_handler(self.function)

    @property
    def triggering(self) -> Triggering:
        return cast("Triggering", vars(self.function)["_tocsin_triggering"])

    def result_id(self, run: str) -> str:
        return f"{self.tag}-{run.rpartition('/')[2].removeprefix('manual-')}"
