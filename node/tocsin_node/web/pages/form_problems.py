"""Finds all the problems of a form, and places each at its field.

The job file's reader and the cluster do the validating. Each stops at its first stage that fails,
so the form is checked again with the bad fields replaced, until nothing new is found.
"""

import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TypeVar

from tocsin._specs.job_documents import Document, comes_after, full_name
from tocsin.errors import ApiError
from tocsin.types import Job
from tocsin_node.core.model import namespace_of
from tocsin_node.web.pages.form_fields import Draft, Form, Invalid, Problem
from tocsin_node.web.pages.subscription_form import ALARMS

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
    "fixed_delay": "1h",
    "parts": "10000",
}

_UNNAMED = "not-named-yet"
_OPTIONAL_CELLS = ("offset", "choices", "minimum", "maximum", "description")
_ROWS = ("needs", "after", "params")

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
    if not error.violations:
        message = re.sub(rf"\S+/{_UNNAMED}\b", "this job", str(error))
        return [
            Problem(name, message) for name in list(_named_by(error, draft, document.job)) or [""]
        ]
    problems = []
    for field, message in error.violations:
        path, line = field.removeprefix("job."), 0
        key, is_row, _ = path.partition("[")
        if not (is_row and key in _ROWS and key in draft.document):
            path, line = document.place_of(field)
        problems.append(draft.problem(path, message, line))
    return problems


def _named_by(error: ApiError, draft: Draft, job: Job) -> Iterator[str]:
    """The fields that an error without a path is about."""
    if "queue" in error.metadata:
        yield "queue"
    elif rows := draft.upstream_cells(_upstream_jobs(error, job)):
        yield from rows
    elif error.reason == "CALENDAR_NOT_FOUND":
        yield "exclude"
    elif error.reason == "PERMISSION_DENIED":
        is_for_all = job.notify is not None and job.notify.all_namespaces
        has_alarms = any(draft.form.get(f"on_{name}") for name in ALARMS)
        needs_admin = error.metadata.get("role") == "admin"
        yield "notify_on" if needs_admin and has_alarms and not is_for_all else "job"


def _upstream_jobs(error: ApiError, job: Job) -> list[str]:
    """The job's upstream jobs that an error is about."""
    named, role = set(error.metadata.values()), error.metadata.get("role")
    return [
        name for name in comes_after(job) if name in named or role == f"viewer:{namespace_of(name)}"
    ]
