"""Finds likely mistakes in a shell job's command, for `Job.warnings`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from tocsin import _scripts
from tocsin.workers.shell_mistakes import (
    ONLY_COMMENTS,
    hides_sql_errors,
    mistakes,
    prints_set_tag,
)
from tocsin_node.core.model import JobSpec, ScheduleKind

_CALLS_DATE = re.compile(r"(?:^|[(`;&|])[ \t]{0,8}(?:/usr)?(?:/bin/)?date\b(?! +(-u|--utc))", re.M)


def warnings(spec: JobSpec, before: JobSpec | None) -> Iterator[str]:
    """Compares a definition with the stored one. Both must have their payloads."""
    if spec.handler != _scripts.HANDLER or (members := _scripts.read(spec.payload)) is None:
        return
    is_new = before is None or before.payload != spec.payload
    if is_new and before is not None and members.get("shebang"):
        old = _scripts.read(before.payload)
        counted = members["shebang"], _scripts.LINE_EXTENDED
        if old is not None and old.get("shebang") not in counted:
            yield (
                "its #! line now chooses the interpreter, so its runs need a worker that has that "
                "program; to keep the earlier behaviour, set shell"
            )
    if _scripts.ignores_line(members):
        yield "its #! line is ignored, because it is stored with a shell; apply it without shell"
    elif _scripts.passes_comment(members):
        yield (
            "the comment on its #! line is passed to the interpreter; remove it, or apply the job "
            "again"
        )
    elif _scripts.has_late_line(members):
        yield (
            "its #! line is a comment, because it is not the first line; move it to the top, and "
            "do not set shell"
        )
    if not (_scripts.ignores_line(members) or _scripts.has_late_line(members)):
        found = (each for each in mistakes(members) if each is not ONLY_COMMENTS)  # see mistakes.py
        yield from (f"{each.message}; {each.fix}" for each in found)
    yield from _of_psql(members)
    zones = {each.time_zone for each in spec.schedules if each.kind is ScheduleKind.CRON} - {"UTC"}
    names_zone = re.search(rb'\bTZ["=]', spec.payload) if is_new and zones else True
    if not names_zone and _CALLS_DATE.search(members["command"], 0, _scripts.EXAMINED_CHARS_MAX):
        yield (
            f"its schedule is in {min(zones)}, but date uses the zone of the worker's host; if "
            f"that differs, set the variable TZ={min(zones)} for the job"
        )


def _of_psql(members: dict[str, Any]) -> Iterator[str]:
    scripts = {"command": members}
    if isinstance(listing := members.get("parts_command"), str):
        shebang = _scripts.shebang_for(listing)
        scripts["parts_command"] = members | {"command": listing, "shebang": shebang}
    for key, script in scripts.items():
        if hides_sql_errors(script):
            yield (
                f"its {key} gives psql a script, and psql exits with 0 even if a statement fails; "
                "add -v ON_ERROR_STOP=1"
            )
        if key == "parts_command" and prints_set_tag(script):
            yield (
                "its parts_command has a SET statement, for which psql prints a line that becomes "
                "a part named SET; add -q"
            )
