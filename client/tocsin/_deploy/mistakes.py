"""Decides which mistakes in files and code refuse a deploy.

A mistake refuses only the deploy that introduces it, and never a rollback. Otherwise it is a
warning. The cluster applies the same rule to the mistakes that it can see without the source.
"""

import re
from dataclasses import dataclass, replace
from typing import Any

from tocsin._deploy.rollbacks import Rollbacks
from tocsin._input.tree import Fault, matching_key
from tocsin._mistakes import Mistake
from tocsin._owner_labels import BYPASSED_LABEL
from tocsin._specs.job_diff import stored_job
from tocsin._specs.job_documents import Document
from tocsin._specs.job_fields import ATTRIBUTE_FIELDS, SCHEDULE_FIELDS
from tocsin._specs.job_words import document_of
from tocsin.types import Applied, Job
lazy from tocsin.client import Client


@dataclass(frozen=True)
class Verdict:
    """The mistakes in the source of one job."""

    errors: list[str]
    warnings: list[str]


def verdict(client: Client, document: Document, answer: Applied, rollbacks: Rollbacks) -> Verdict:
    """Judges a validated document. It calls the cluster only about one that has mistakes."""
    new = _introduced(client, document, answer)
    if not new or rollbacks.includes(document.name):
        return Verdict([], document.mistake_warnings())
    errors = [Mistake(each.mistake).refusal(str(each)) for each in new]
    known = tuple(each for each in document.mistakes if each not in new)
    return Verdict(errors, replace(document, mistakes=known).mistake_warnings())


def _introduced(client: Client, document: Document, answer: Applied) -> list[Fault]:
    if not document.mistakes or not (answer.created or answer.changed):
        return list(filter(_is_only_in_code, document.mistakes))
    stored = None if answer.created else stored_job(client, document.name)
    if stored is None:
        return list(document.mistakes)
    return [each for each in document.mistakes if not _has(stored, each, answer.job)]


def _is_only_in_code(fault: Fault) -> bool:
    """A default of a function is not stored, so no job is known to have had its mistake."""
    return fault.mistake == Mistake.FIXED_DATE and not fault.path


def _has(stored: Job, fault: Fault, proposed: Job) -> bool:
    """Whether the stored job has a mistake of the proposed one too, or may have it."""
    match fault.mistake:
        case Mistake.DECORATOR:
            return BYPASSED_LABEL in stored.labels or stored.has_earlier_defaults
        case Mistake.FIXED_PARTS:  # The names can differ from one deploy to the next.
            return bool(stored.parts) and not isinstance(stored.parts, int) and not stored.is_listed
        case Mistake.FIXED_DATE if _is_only_in_code(fault):
            return False
        case Mistake.FIXED_DATE:  # So can the date.
            return _form_of_date(stored, fault.path) == _form_of_date(proposed, fault.path)
        case _:
            return bool(_setting(stored, fault.path) == _setting(proposed, fault.path))


def _form_of_date(job: Job, path: str) -> str:
    """A setting without the numbers in it, which another day would change."""
    value = _setting(job, f"{path}.default" if path.startswith("params.") else path)
    return re.sub(r"[0-9]+(\.[0-9]+)?", "0", str(value))


def _setting(job: Job, path: str) -> Any:
    """The value at a path of a job file, or else the nearest value that contains it."""
    key, *steps = re.findall(r"[^.\[\]]+", path) or [""]
    if matching_key(key, [each.key for each in SCHEDULE_FIELDS]):
        return job.schedules
    try:
        written = document_of(job)
    except ValueError:
        return job.payload
    if (found := matching_key(key, written)) is None:
        is_attribute = matching_key(key, [each.key for each in ATTRIBUTE_FIELDS])
        return None if is_attribute else job.payload
    value = written[found]
    for step in steps:
        if isinstance(value, dict):
            value = value.get(step, value)
        elif isinstance(value, list) and step.isdecimal() and int(step) < len(value):
            value = value[int(step)]
    return value
