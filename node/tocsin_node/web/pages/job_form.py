"""Converts between the editor's form and a job file's document.

Common keys have form fields. Every other key is YAML in the field `more`, so the editor accepts
what a job file does and loses nothing of an existing job.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from tocsin._input.files import no_file_access
from tocsin._input.tree import Fault
from tocsin._specs.job_documents import read_what_is_good
from tocsin._specs.job_words import dumped
from tocsin.errors import InvalidArgument
from tocsin.types import Job

_PLAIN = ("job", "description", "queue", "max_attempts", "attempt_timeout")
# Radio groups, with the fields that each choice enables.
_CHOICES: dict[str, dict[str, tuple[str, ...]]] = {
    "when": {"cron": ("cron", "tz"), "every": ("every",), "at": ("at", "tz")},
    "what": {"command": ("command",), "handler": ("handler",), "url": ("url",)},
}


def form_of(document: Mapping[str, Any]) -> dict[str, str]:
    rest, form = dict(document), defaultdict[str, str](str)
    if len(rest.get("schedules", ())) == 1:
        rest |= rest.pop("schedules")[0]
    for group, choices in _CHOICES.items():
        form[group] = next((key for key in choices if _fits(key, rest.get(key))), "")
    for key in _enabled(form):
        if _fits(key, rest.get(key)):
            form[key] = str(rest.pop(key))
    form["exclude"] = ", ".join(rest.pop("exclude", ()))
    # The form's fields will follow this text, so it must not end the YAML document.
    form["more"] = dumped(rest).replace("\n...\n", "\n") if rest else ""
    return form


def job_of(form: Mapping[str, str]) -> tuple[Job, list[str]]:
    """Returns the form's job and warnings. Raises InvalidArgument with one line per error."""
    document: dict[str, Any] = {
        key: form[key] if key in ("command", "description") else form[key].strip()
        for key in _enabled(form)
        if form.get(key, "").strip()
    }
    for key in ("job", *(form.get(group) for group in _CHOICES)):
        if key and key not in document:
            raise InvalidArgument(f"{key}: enter a value")
    if calendars := form.get("exclude", "").replace(",", " ").split():
        document["exclude"] = calendars
    more = form.get("more", "").removesuffix("\n") + "\n"
    with no_file_access():  # `payload: "@FILE"` would read this server's files
        read = read_what_is_good({"form": more + dumped(document)})
    if read.faults:
        raise InvalidArgument("\n".join(_located(fault, more) for fault in read.faults))
    first, *others = read.good
    if others:
        raise InvalidArgument("More settings must not contain a second job")
    return first.job, [_located(warning, more) for warning in read.warnings]


def _located(fault: Fault, more: str) -> str:
    key = "".join(fault.path.split(", ", 2)[2:])
    in_yaml = more.strip() and fault.line and fault.line <= more.count("\n")
    line = f"More settings, line {fault.line}" if in_yaml else ""
    return ": ".join(filter(None, (line, key, fault.message)))


def _enabled(form: Mapping[str, str]) -> list[str]:
    chosen = (choices.get(form.get(group, ""), ()) for group, choices in _CHOICES.items())
    return [*_PLAIN, *(key for keys in chosen for key in keys)]


def _fits(key: str, value: object) -> bool:
    """Whether a browser would return the value unchanged."""
    text = str(value).replace("\n", "").replace("\t", "") if key == "command" else str(value)
    return value is not None and text.isprintable()
