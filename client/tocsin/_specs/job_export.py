"""Converts many jobs to documents, as `document_of` does one.

`document_of` proves each document by reading it back, which is slow. Jobs that differ only in their
name, schedules, and the values of their labels and simple arguments form a family. Only its first
job is converted that way, and the others get that document with their own values.
"""

import math
import operator
from collections.abc import Callable, Hashable
from typing import Any

from tocsin._specs.job_documents import are_schedules
from tocsin._specs.job_fields import DEFINED_ATTRIBUTES
from tocsin._specs.job_words import document_of, written_schedule
from tocsin._specs.payload import json_object
from tocsin.params import BUILT_IN_HANDLERS
from tocsin.schedule import Schedule
from tocsin.types import Job

FAMILIES_KEPT = 10_000
# Arguments within these limits are far from those of a job file.
PAYLOAD_BYTES_MAX = 16 * 1024
DEPTH_MAX = 10

_OWN = {"payload", "schedules", "labels"}
_MAY_BE_MAPPINGS = {"each_host"}
_shared = operator.attrgetter(
    *sorted(DEFINED_ATTRIBUTES - _OWN - _MAY_BE_MAPPINGS),
    *("inferred", "has_earlier_defaults", "outdated_defaults"),
)


class Exporter:
    """Takes jobs as the cluster returns them. Its documents share values, so do not change them.

    Args:
        defaults_for: The `defaults` of `document_of`. They may depend on a job's namespace,
            handler, queue and `notify`.
    """

    def __init__(self, defaults_for: Callable[[Job], Job | None]) -> None:
        self._defaults_for = defaults_for
        self._defaults: dict[Hashable, Job | None] = {}
        self._models: dict[Hashable, dict[str, Any]] = {}
        self._schedules: dict[Schedule, dict[str, str] | None] = {}

    def document(self, job: Job) -> dict[str, Any]:
        """Raises ValueError if no document can express the job."""
        scope = job.name.partition("/")[0], job.handler, job.queue, repr(job.notify)
        if scope not in self._defaults:
            self._defaults[scope] = self._defaults_for(job)
        defaults = self._defaults[scope]
        schedules = [self._written(each) for each in job.schedules]
        if None in schedules or "params" in job.outdated_defaults:  # Those depend on the schedules.
            return document_of(job, defaults)

        own: dict[str, Any] = {"job": job.name}
        if schedules:
            own["schedules"] = schedules
        work: Hashable = job.payload, tuple(sorted(job.labels.items()))
        if arguments := _simple_arguments(job):
            own["args"] = arguments
            has_labels = bool(job.labels) and (defaults is None or job.labels != defaults.labels)
            if has_labels:
                own["labels"] = dict(sorted(job.labels.items()))
            work = tuple(arguments), tuple(sorted(job.labels))
        family = scope, _shared(job), repr(job.each_host), work, tuple(own)
        if (model := self._models.get(family)) is not None:
            return model | own
        document = document_of(job, defaults)
        if len(self._models) < FAMILIES_KEPT and document | own == document:
            self._models[family] = document
        return document

    def _written(self, schedule: Schedule) -> dict[str, str] | None:
        """A schedule as in a job file; None if that could not be read."""
        if schedule not in self._schedules:
            written = written_schedule(schedule)
            self._schedules[schedule] = written if are_schedules([written]) else None
        return self._schedules[schedule]


def _simple_arguments(job: Job) -> dict[str, Any] | None:
    """The job's `args`, if a job file is sure to give its payload and labels back."""
    if job.handler in BUILT_IN_HANDLERS or len(job.payload) > PAYLOAD_BYTES_MAX:
        return None
    arguments = json_object(job.payload)
    if not arguments or not _is_simple(arguments, DEPTH_MAX):
        return None
    if not all(map(str.isprintable, job.labels.values())):
        return None
    return arguments if Job.json(**arguments) == job.payload else None


def _is_simple(value: Any, depth: int) -> bool:
    if isinstance(value, str):
        return value.isprintable()
    if isinstance(value, dict):
        return all(map(str.isidentifier, value)) and _is_simple(list(value.values()), depth)
    if isinstance(value, list):
        return depth > 0 and all(_is_simple(item, depth - 1) for item in value)
    return not isinstance(value, float) or math.isfinite(value)
