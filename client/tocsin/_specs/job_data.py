"""Reads the keys of a job file from a program: keywords of the client, or JSON over HTTP.

Values are literal, so `payload: "@FILE"` opens nothing.
"""

import enum
import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import date, datetime, timedelta, tzinfo
from pathlib import PurePath
from typing import Any

from tocsin._input.documents import DocumentError, Parsed, definitions
from tocsin._input.tree import Fault, known_keys
from tocsin._signature import is_declared
from tocsin._specs.job_documents import KEYS, BadDocuments, job_from, options_from, split_warnings
from tocsin._specs.job_fields import DEFINED_ATTRIBUTES, FIELDS
from tocsin._specs.job_guesses import GUESSES
from tocsin._specs.job_patch import Patch
from tocsin._specs.times import shown_duration
from tocsin._specs.values import AFTER, NEED, PAYLOAD, Text
from tocsin.schedule import At, Cron, Every, Schedule
from tocsin.types import After, Job, Need

_LITERAL_FIELDS = {
    each.key: replace(each, kind=Text("TEXT", str.encode)) if each.kind is PAYLOAD else each
    for each in FIELDS
}
# `paused` has no effect on a stored job.
_PATCH_KEYS = {each.key for each in FIELDS} - {"paused"}


def read(keys: Mapping[str, Any]) -> Job:
    """Returns the job, with the reader's warnings. Raises BadDocuments."""
    parsed = _parsed(keys)
    job = None if parsed.faults else job_from(parsed, fields=_LITERAL_FIELDS)
    if job is None:
        raise BadDocuments(parsed.faults)
    mistakes, doubts = split_warnings(job, parsed.warnings)
    return replace(job, warnings=tuple(map(str, (*mistakes, *doubts))))


def attributes(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """The `Job` attributes that some keywords set, including `handler` and `warnings`.

    Raises:
        TypeError: a keyword is unknown.
        ValueError: a value is invalid.
    """
    unknown: list[Fault] = []
    known = known_keys(keywords, KEYS - {"job"}, "", unknown, GUESSES)
    if unknown:
        raise TypeError("; ".join(map(str, unknown)))
    keys = {key: value for key, value in known.items() if value is not None}
    objects = take_schedules(keys)
    try:
        job = read({"job": "", **keys})
    except BadDocuments as error:
        raise ValueError(str(error)) from None
    job, blank = replace(job, schedules=(*job.schedules, *objects)), Job(name="", handler="")
    values = {name: getattr(job, name) for name in (*DEFINED_ATTRIBUTES, "warnings")}
    return {name: value for name, value in values.items() if value != getattr(blank, name)}


def patch(keywords: Mapping[str, Any]) -> Patch:
    """The edit of `tocsin job update` for some keywords. None or an empty collection unsets one."""
    if unknown := keywords.keys() - _PATCH_KEYS:
        raise TypeError(f"update_job cannot set {', '.join(sorted(unknown))}")
    try:
        options = options_from(_parsed(keywords), _LITERAL_FIELDS)
    except BadDocuments as error:
        raise ValueError(str(error)) from None
    return Patch(options, [key for key in keywords if options[key] in (None, (), {})])


def in_namespace(job: Job, namespace: str) -> Job:
    """Puts a bare job name, and the bare names in `after`, in a namespace."""

    def full(name: str) -> str:
        return name if "/" in name else f"{namespace}/{name}"

    after = [
        replace(each, job=full(each.job)) if isinstance(each, After) else full(each)
        for each in job.after
    ]
    return replace(job, name=full(job.name), after=tuple(after))


def take_schedules(keys: dict[str, Any]) -> list[Schedule]:
    """Removes and returns the schedules that are given as objects instead of text."""
    objects: list[Schedule] = []
    for key in ("cron", "every", "at", "schedule", "schedules"):
        value = keys.get(key)
        listed = value if isinstance(value, list | tuple) else [value]
        if found := [each for each in listed if isinstance(each, Cron | Every | At)]:
            objects += found
            del keys[key]
            if others := [each for each in listed if each not in found]:
                keys[key] = others
    return objects


def text_of(value: Any) -> str:
    """A single Python value as the text of a job file."""
    if value is None:
        return ""
    if is_declared(value):
        return str(value.name)
    if isinstance(value, After):
        return AFTER.write(value)
    if isinstance(value, Need):
        return NEED.write(value)
    if isinstance(value, timedelta):
        return shown_duration(value)
    if isinstance(value, datetime):
        return value.isoformat()
    return str(value.value if isinstance(value, enum.Enum) else value)


def _parsed(keys: Mapping[str, Any]) -> Parsed:
    """Passes through JSON text, so that the limits of job files apply."""
    members = []
    for key, value in keys.items():
        try:
            text = json.dumps(value, default=_plain, allow_nan=False)
        except (TypeError, ValueError, RecursionError) as error:
            raise BadDocuments([Fault(key, str(error))]) from None
        members.append(f"{json.dumps(key)}: {text}")
    try:
        return next(definitions(f"{{{', '.join(members)}}}", is_json=True))
    except DocumentError as error:
        raise BadDocuments([replace(error.fault, line=0)]) from None


def _plain(value: object) -> object:
    if isinstance(value, Mapping):
        return dict(value)
    textual = After | Need | PurePath | date | enum.Enum | timedelta | tzinfo
    if isinstance(value, textual) or is_declared(value):
        return text_of(value)
    raise TypeError(f"got {type(value).__name__}, expected a value that a job file can hold")
