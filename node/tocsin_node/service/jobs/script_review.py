"""Finds likely mistakes in a shell job's command, for `Job.warnings`."""

import re
from collections.abc import Iterator

from tocsin import _scripts
from tocsin.workers.shell_mistakes import (
    ONLY_COMMENTS,
    hidden_failures,
    listing_of,
    mistakes,
    prints_set_tag,
    psql_problem,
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
        yield from hidden_failures(members)
    if _scripts.is_imported(dict(spec.labels)) and (problem := psql_problem(members)):
        yield problem  # For any other job, it is a mistake.
    if (listing := listing_of(members)) is not None and prints_set_tag(listing):
        yield (
            "its parts_command has a SET statement, for which psql prints a line that becomes "
            "a part named SET; add -q"
        )
    zones = {each.time_zone for each in spec.schedules if each.kind is ScheduleKind.CRON} - {"UTC"}
    names_zone = re.search(rb'\bTZ["=]', spec.payload) if is_new and zones else True
    if not names_zone and _CALLS_DATE.search(members["command"], 0, _scripts.EXAMINED_CHARS_MAX):
        yield (
            f"its schedule is in {min(zones)}, but date uses the zone of the worker's host; if "
            f"that differs, set the variable TZ={min(zones)} for the job"
        )
