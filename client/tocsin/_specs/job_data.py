"""Reads the keys of a job file from a program: keywords of the client, or JSON over HTTP.

Values are literal, so `payload: "@FILE"` opens nothing.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import date, timedelta, tzinfo
from pathlib import PurePath
from typing import Any

from tocsin._input.documents import DocumentError, Parsed, definitions
from tocsin._input.tree import Fault, known_keys
from tocsin._specs.job_code import take_schedules, text_of
from tocsin._specs.job_documents import KEYS, BadDocuments, job_from, options_from
from tocsin._specs.job_fields import DEFINED_ATTRIBUTES, FIELDS
from tocsin._specs.job_guesses import GUESSES
from tocsin._specs.job_patch import Patch
from tocsin._specs.values import PAYLOAD, Text
from tocsin.types import After, Job, Need
from tocsin.worker._declared import is_declared

_LITERAL_FIELDS = tuple(
    replace(each, kind=Text("TEXT", str.encode)) if each.kind is PAYLOAD else each
    for each in FIELDS
)
# `paused` has no effect on a stored job.
_PATCH_KEYS = {each.key for each in FIELDS} - {"paused"}


def read(keys: Mapping[str, Any]) -> Job:
    """Returns the job, with the reader's warnings. Raises BadDocuments."""
    parsed = _parsed(keys)
    job = None if parsed.faults else job_from(parsed, fields=_LITERAL_FIELDS)
    if job is None:
        raise BadDocuments(parsed.faults)
    return replace(job, warnings=tuple(map(str, parsed.warnings)))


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
