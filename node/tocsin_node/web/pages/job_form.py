"""Converts between the job form and a job file's document."""

import contextlib
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from tocsin._specs.values import NEED
from tocsin.params import ParamType, text_of, typed
from tocsin_node.web.pages.form_fields import (
    Draft,
    Form,
    Problem,
    cells_of,
    fits,
    more_of,
    move,
)

_PLAIN = ("description", "queue", "max_attempts", "attempt_timeout")
# Radio groups, with the fields that each choice enables. The first of those is required.
_CHOICES: dict[str, dict[str, tuple[str, ...]]] = {
    "when": {
        "cron": ("cron", "tz"),
        "every": ("every",),
        "at": ("at", "tz"),
        "fixed_delay": ("fixed_delay",),
    },
    "what": {"command": ("command",), "handler": ("handler",), "url": ("url",)},
}
_CHILD_LIMITS = ("max_parallel", "tolerate")
_LISTING_KEYS = {"command": "parts_command", "url": "parts_url"}  # by the choice of "what"
_PARAM_TEXTS = ("name", "default", "choices", "minimum", "maximum", "description")


def form_of(document: Mapping[str, Any]) -> dict[str, str]:
    rest, form = dict(document), defaultdict[str, str](str)
    if len(rest.get("schedules", ())) == 1:
        rest |= rest.pop("schedules")[0]
    command = rest.get("command", "")
    if command.strip() and command.replace("\n", "").replace("\t", "").isprintable():
        form["what"], form["command"] = "command", rest.pop("command")
    for group, choices in _CHOICES.items():
        for choice, keys in choices.items():
            if fits(rest.get(choice)):
                form[group] = choice
                move(rest, form, *keys)
    move(rest, form, "job", *_PLAIN)
    form["exclude"] = ", ".join(rest.pop("exclude", ()))
    form["on_excluded"] = "next" if rest.pop("on_excluded", "") == "next" else ""
    _show_dependencies(rest, form)
    _show_params(rest, form)
    _show_children(rest, form)
    form["more"] = more_of(rest)
    return form


def _show_dependencies(rest: dict[str, Any], form: dict[str, str]) -> None:
    needs, after = [], []
    for text in rest.pop("needs", ()):
        job, _, options = text.partition(":")
        needs.append({"job": job, **dict(each.split("=") for each in options.split(",") if each)})
    for text in rest.pop("after", ()):
        job, _, condition = text.partition(":")
        after.append({"job": job, "condition": condition})
    form |= cells_of("needs", needs) | cells_of("after", after)
    move(rest, form, "needs_timeout")


def _show_params(rest: dict[str, Any], form: dict[str, str]) -> None:
    rows = []
    for name, keys in rest.get("params", {}).items():
        cells = {key: text_of(value) for key, value in keys.items() if key != "choices"}
        choices = [text_of(each) for each in keys.get("choices", ())]
        if not all(map(fits, (*cells.values(), *choices))) or any(
            not each or "," in each for each in choices
        ):
            return
        required = {} if "default" in keys else {"required": "true"}
        rows.append({"name": name, **cells, "choices": ", ".join(choices), **required})
    rest.pop("params", None)
    form |= cells_of("params", rows)


def _show_children(rest: dict[str, Any], form: dict[str, str]) -> None:
    if isinstance(rest.get("parts"), dict) or rest.keys() & _LISTING_KEYS.values():
        form["split"] = "listed"
        rest.pop("parts", None)
        move(rest, form, "min_parts")
        if key := _LISTING_KEYS.get(form["what"]):
            move(rest, form, key)
    elif parts := rest.get("parts"):
        text = str(parts) if isinstance(parts, int) else ", ".join(parts)
        if isinstance(parts, list) and text.lstrip("-").isdecimal():
            return  # one name that would be read as a count
        form["split"], form["parts"] = "parts", text
        del rest["parts"]
    elif hosts := rest.pop("each_host", None):
        labels = {} if hosts is True else hosts
        form["split"] = "each_host"
        form["each_host"] = ", ".join(f"{key}={value}" for key, value in labels.items())
    move(rest, form, *_CHILD_LIMITS, "host_wait")
    if rest.pop("stop_on_failure", None):
        form["stop_on_failure"] = "true"


def draft_of(form: Form) -> Draft:
    draft = Draft(form)
    draft.take_name()
    draft.take(*_PLAIN)
    for group, choices in _CHOICES.items():
        if keys := choices.get(draft.text(group)):
            draft.take(keys[0], required=True)
            draft.take(*keys[1:])
    draft.take_names("exclude")
    if "exclude" in draft.document:
        draft.take("on_excluded")
    _take_dependencies(draft)
    _take_params(draft)
    _take_children(draft)
    return draft


def _take_dependencies(draft: Draft) -> None:
    for row, cells in draft.filled_rows("needs", "job", "offset"):
        need = {key: text.strip() for key, text in cells.items() if text.strip()}
        # A file reports only the first bad item of a list, and does not say which it is.
        for column, part in ("job", {"job": need["job"]}), ("offset", need):
            try:
                NEED.parse(NEED.join(part))
            except (ValueError, OverflowError) as error:
                draft.problems.append(Problem(f"{row}.{column}", str(error)))
                break
        _append(draft, "needs", row, need)
    if "needs" in draft.document:
        draft.take("needs_timeout")
    for row, cells in draft.filled_rows("after", "job"):
        job = draft.in_namespace(cells["job"].strip())
        _append(draft, "after", row, f"{job}:{cells.get('condition', '')}".removesuffix(":"))


def _append(draft: Draft, key: str, row: str, item: object) -> None:
    items = draft.document.setdefault(key, [])
    draft.rows[f"{key}[{len(items)}]"] = row
    items.append(item)


def _take_params(draft: Draft) -> None:
    for row, cells in draft.filled_rows("params", *_PARAM_TEXTS):
        keys: dict[str, Any] = {key: text.strip() for key, text in cells.items() if text.strip()}
        name, params = keys.pop("name"), draft.document.setdefault("params", {})
        if name in params:
            draft.problems.append(Problem(f"{row}.name", "another parameter has this name"))
        if keys.pop("required", ""):
            keys.pop("default", None)
        elif keys.get("type", "string") == "string" and "choices" not in keys:
            keys.setdefault("default", "")
        elif "default" not in keys:
            draft.problems.append(Problem(f"{row}.default", "enter a default, or tick Required"))
        if "choices" in keys:
            keys["choices"] = [each.strip() for each in keys["choices"].split(",") if each.strip()]
        for bound in keys.keys() & {"minimum", "maximum"}:
            if keys.get("type") not in ("integer", "number"):
                del keys[bound]  # its field is hidden
                continue
            with contextlib.suppress(ValueError):  # The job file's reader reports it.
                keys[bound] = typed(ParamType.NUMBER, keys[bound])
        draft.rows |= {f"params[{len(params)}]": row, f"params.{name}": row}
        params[name] = keys


def _take_children(draft: Draft) -> None:
    if draft.text("split") == "parts":
        draft.take("parts", required=True)
    elif draft.text("split") == "listed":
        draft.document["parts"] = {"listed": True}
        draft.take("min_parts")
        if key := _LISTING_KEYS.get(draft.text("what")):
            draft.take(key, required=key not in draft.text("more"))
    elif draft.text("split") == "each_host":
        draft.document["each_host"] = draft.text("each_host") or "true"
        draft.take("host_wait")
    else:
        return
    draft.take(*_CHILD_LIMITS, "stop_on_failure")
