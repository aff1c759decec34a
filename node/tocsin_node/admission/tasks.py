"""Infers that the runs of a task execute side by side.

A task is a declared function that takes arguments and runs only when it is triggered. Admission
cannot see the function, but a sync gives such a function's job the label of its signature.
"""

from msgspec.structs import replace

from tocsin._owner_labels import APP_LABEL, SIGNATURE_LABEL
from tocsin_node.admission.every_time import with_reasons
from tocsin_node.core.model import JobSpec, Overlap

REASONS = {"task": "it is a function that takes arguments, and runs only when triggered"}


def applied(spec: JobSpec) -> JobSpec:
    if not (_has_label(spec, SIGNATURE_LABEL) and _has_independent_runs(spec)):
        return spec
    if not spec.infers("overlap") or spec.overlap is Overlap.ALLOW:
        return spec
    return with_reasons(replace(spec, overlap=Overlap.ALLOW), {"overlap": "task"})


def outdated(spec: JobSpec) -> list[str]:
    """The settings of a job with earlier defaults that a sync changes, if it finds a task.

    A sync of 0.9.0 stored no signature, so any job of an application may be one.
    """
    may_be_task = _has_label(spec, APP_LABEL) and _has_independent_runs(spec)
    return ["overlap"] if may_be_task and spec.overlap is Overlap.QUEUE_ONE else []


def _has_label(spec: JobSpec, label: str) -> bool:
    return any(key == label for key, _ in spec.labels)


def _has_independent_runs(spec: JobSpec) -> bool:
    starts_by_itself = spec.schedules or spec.fixed_delay_ms or spec.after or spec.notify
    return not (starts_by_itself or spec.fan_out or spec.concurrency_key)
