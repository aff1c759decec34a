"""Finds all the problems of a form, and places each at its field.

The job file's reader and the cluster do the validating. Each stops at its first stage that fails,
so the form is checked again with the bad fields replaced, until nothing new is found.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TypeVar

from tocsin._specs.job_documents import Document, full_name
from tocsin.errors import ApiError
from tocsin_node.web.pages.form_fields import Draft, Form, Invalid, Problem

ROUNDS_MAX = 20
# Valid values for fields that other fields depend on. Any other bad field is left out.
STAND_INS = {
    "command": "true",
    "handler": "h",
    "url": "https://a.example",
    "url_secret": "a",
    "destination": "a",
    "program": "true",
    "cron": "0 0 * * *",
    "every": "1h",
    "parts": "10000",
}

_UNNAMED = "not-named-yet"
_OPTIONAL_CELLS = ("offset", "choices", "minimum", "maximum", "description")
_NEXT_VIOLATION = re.compile(r"; (?=job\.[^\s:]+(?: key)?: )")
_ROW_PATH = re.compile(r"job\.((?:needs|after|params)\[[0-9]+\][\w.]*): (.*)", re.S)
_EXPLAINED = re.compile(r"(?:line ([0-9]+), |job\.)([^:]*): (.*)", re.S)

_T = TypeVar("_T")


async def checked(form: Form, check: Callable[[Form], Awaitable[_T]], *, queue: str) -> _T:
    """The result of `check`, which raises Invalid. Raises that with the problems of all rounds.

    Args:
        queue: one that the form's namespace may use, to stand in for a bad one.
    """
    found: list[Problem] = []
    for _ in range(ROUNDS_MAX):
        try:
            result = await check(form)
        except Invalid as invalid:
            known = {each.field for each in found}
            new = [each for each in invalid.problems if each.field not in known]
        else:
            if not found:
                return result
            break
        found += new
        before, form = form, _without(form, new, queue)
        if form == before:
            break
    raise Invalid(list(dict.fromkeys(found)))


def _without(form: Form, problems: Sequence[Problem], queue: str) -> Form:
    rest = dict(form)
    for name, _ in problems:
        if name == "job":
            namespace = full_name(form.get("job", "").strip()).partition("/")[0]
            rest["job"] = f"{namespace}/{_UNNAMED}"
        elif name == "more":
            # Without its work or its schedules, a job would seem to have further problems.
            if (form.get("what") or form.get("to")) and "schedules:" not in form.get("more", ""):
                rest["more"] = ""
        elif name == "notify_on":
            rest = {key: text for key, text in rest.items() if not key.startswith("on_")}
            rest["on_dead_letter"] = "true"
        elif name == "notify_job":
            rest["watch"] = ""
        elif name == "queue":
            rest["queue"] = queue
        elif name == "at":
            rest |= {"at": "2999-01-01T00:00:00Z", "tz": ""}
        elif name in STAND_INS:
            rest[name] = STAND_INS[name]
        elif name.rpartition(".")[2] in _OPTIONAL_CELLS:
            rest[name] = ""
        elif name:
            row = name.rpartition(".")[0] or name
            rest = {key: text for key, text in rest.items() if not f"{key}.".startswith(f"{row}.")}
    return rest


def of_refusal(error: ApiError, draft: Draft, document: Document) -> list[Problem]:
    """Places the cluster's reasons for refusing a job."""
    if not error.message.startswith("job."):
        message = re.sub(rf"\S+/{_UNNAMED}\b", "this job", str(error))
        return [Problem(name, message) for name in list(_named_by(error, draft)) or [""]]
    problems = []
    for text in _NEXT_VIOLATION.split(error.message):
        if (row := _ROW_PATH.fullmatch(text)) and row[1].partition("[")[0] in draft.document:
            problems.append(draft.problem(row[1], row[2]))
        elif found := _EXPLAINED.fullmatch(document.explain(text)):
            problems.append(draft.problem(found[2], found[3], int(found[1] or 0)))
        else:
            problems.append(Problem("", text))
    return problems


def _named_by(error: ApiError, draft: Draft) -> Iterator[str]:
    """The fields that an error without a path is about."""
    if "queue" in error.metadata:
        yield "queue"
    elif rows := draft.upstream_in(error.message):
        yield from rows
    elif error.reason == "CALENDAR_NOT_FOUND":
        yield "exclude"
    elif error.reason == "PERMISSION_DENIED":
        yield "notify_on" if "alarms" in error.message else "job"
