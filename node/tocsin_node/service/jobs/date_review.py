"""Warns of an edit that changes which day a parameter means."""

from collections.abc import Callable, Iterator

from tocsin_node.core import dates
from tocsin_node.core.model import JobSpec, Param

SpecOf = Callable[[str], JobSpec | None]


def warnings(spec: JobSpec, before: JobSpec | None, spec_of: SpecOf) -> Iterator[str]:
    """A job that is moved to another hour or zone needs none; see moved_days.py."""
    if before is None:
        return
    known = {param.name: param for param in dates.day_params(before)}
    for param in dates.day_params(spec):
        if (old := known.get(param.name)) is None:
            continue
        if old.yesterday != param.yesterday and (spec.schedules or spec.after):
            change = f"{param.name} now defaults to {_word(param)}"
        elif upstream := _changed_upstream(spec, before, param, old, spec_of):
            change = f"{param.name} now takes its day from {upstream}"
            if param.today_zone:
                change = f"{param.name} is now counted in {param.today_zone}"
        else:
            continue
        yield f"{change}, so one day may repeat or be skipped{_way_back(before, old, param)}"


def _changed_upstream(
    spec: JobSpec, before: JobSpec, param: Param, old: Param, spec_of: SpecOf
) -> str:
    """An upstream job whose runs give a follower another day after the edit; "" if none does."""
    known = {after.job for after in before.after}
    for name in (after.job for after in spec.after if after.job in known):
        upstream = dates.of_time(spec_of, name, 0)
        if dates.of_param(before, old, 0, upstream) != dates.of_param(spec, param, 0, upstream):
            return name
    return ""


def _way_back(before: JobSpec, old: Param, param: Param) -> str:
    if old != param:
        return ""
    return f"; to keep its day, use the default: {_word(old)} in {dates.schedule_zone(before)}"


def _word(param: Param) -> str:
    return "yesterday" if param.yesterday else "today"
