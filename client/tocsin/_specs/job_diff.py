"""How a job would change: its settings and its next times, before and after."""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from typing import Any

from tocsin._job_masking import masked, masked_versions
from tocsin._specs.job_fields import DEFINED_ATTRIBUTES
from tocsin._specs.job_words import payload_words, with_own_days, words_of
from tocsin._specs.line_diff import changed_lines
from tocsin._specs.times import shown_instant
from tocsin.errors import NotFound
from tocsin.types import Applied, Job, JobChange
lazy from tocsin.client import Client

TIMES = 5  # how many upcoming times are compared
NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True)
class Change:
    """One job that would change: its masked fields before and after, and its next times."""

    name: str
    created: bool
    fields: dict[str, tuple[Any, Any]]
    words: dict[str, tuple[str | None, str | None]]  # by job file key; None if it does not apply
    times: tuple[tuple[datetime, ...], tuple[datetime, ...]]

    def lines(self) -> list[str]:
        lines = [f"{'+' if self.created else '~'} {self.name}"]
        for key, (before, after) in self.words.items():
            lines += _setting_lines(key, None if self.created else before, after)
            if key == "paused" and not self.created:
                lines.append("  (paused applies only to a new job; use tocsin job pause or resume)")
            if key == "latest_only" and after == "False" and not self.created:
                lines.append("  (every time must succeed: a later success settles no failed one)")
            if key == "hold_key" and after == "True" and not self.created:
                lines.append("  (a failed run now holds its key until it is repaired or dismissed)")
        before_times, after_times = self.times
        gone = [time for time in before_times if time not in after_times]
        new = [time for time in after_times if time not in before_times]
        lines += [f"  - fires {shown_instant(time)}" for time in gone]
        lines += [f"  + fires {shown_instant(time)}" for time in new]
        return lines


def _setting_lines(key: str, before: str | None, after: str | None) -> list[str]:
    if any("\n" in text.rstrip("\n") for text in (before, after) if text):
        changed = changed_lines(before, after)
        return [f"  ~ {key}:", *(f"  {mark}   {line}" for mark, line in changed)]
    marked = ("-", before), ("+", after)
    return [f"  {mark} {key}: {text}" for mark, text in marked if text is not None]


def change_of(client: Client, written: Job, applied: Applied, *, fires: bool = True) -> Change:
    """Compares a validated job with the stored one. A new job lists no defaults.

    Args:
        fires: Whether the job's times get runs after the change.
    """
    before = None if applied.created else stored_job(client, applied.job.name)
    old = before or Job(name=applied.job.name, handler="")
    old, new = masked_versions(old, applied.job if before is not None else written)
    changed = {
        field.name: (getattr(old, field.name), getattr(new, field.name))
        for field in fields(Job)
        if field.name in DEFINED_ATTRIBUTES and getattr(old, field.name) != getattr(new, field.name)
    }
    stays_paused = old.paused and not fires  # A pause that continues changes no time.
    before_times, before_end = _times(client, None if stays_paused else before, before)
    after_times, after_end = _times(client, applied.job if fires else None, before)
    # Compare only the period that both lists cover.
    end = min(before_end, after_end)
    times = (
        tuple(time for time in before_times if time <= end),
        tuple(time for time in after_times if time <= end),
    )
    return Change(applied.job.name, before is None, changed, _changed_words(old, new), times)


def difference_lines(old: Job, new: Job) -> list[str]:
    """The settings that differ, as `job diff` prints them."""
    words = _changed_words(*masked_versions(old, new))
    return Change(old.name, False, {}, words, ((), ())).lines()[1:]


def history_lines(change: JobChange) -> list[str]:
    """What a past change did. A job's first known definition lists its schedule and work."""
    old, new = change.before, change.after
    if new is None:
        return []
    if old is None:
        new = masked(new)
        brief = Job(
            name=new.name, handler=new.handler, payload=new.payload, schedules=new.schedules
        )
        words = _changed_words(
            Job(name=new.name, handler=""), replace(brief, fixed_delay=new.fixed_delay)
        )
        lines = Change(new.name, True, {}, words, ((), ())).lines()[1:]
        return lines + ["  (the earlier definition is not known)"] * (change.kind != "created")
    is_hidden = old.payload_hidden or new.payload_hidden
    return difference_lines(old, new) + ["  (the payload needs the operator role)"] * is_hidden


def _changed_words(old: Job, new: Job) -> dict[str, tuple[str | None, str | None]]:
    before, after = words_of(with_own_days(old)), words_of(with_own_days(new))
    changed = {
        key: (before.get(key), after.get(key))
        for key in dict.fromkeys([*before, *after])
        if before.get(key) != after.get(key)
    }
    if not changed and old.payload != new.payload:
        # The bytes differ but display the same, such as JSON with different whitespace.
        changed["payload"] = (payload_words(old), payload_words(new))
    return changed or _changed_origins(old, new, before)


def _changed_origins(
    old: Job, new: Job, words: Mapping[str, str]
) -> dict[str, tuple[str | None, str | None]]:
    """The settings that keep their values, but are now chosen or inferred."""
    origins = [
        dict.fromkeys(job.outdated_defaults, " (from before 0.10.0)")
        | {each.setting: " (inferred)" for each in job.inferred if each.reason}
        for job in (old, new)
    ]
    before, after = origins
    return {
        key: (words[key] + before.get(key, ""), words[key] + after.get(key, ""))
        for key in sorted(before.keys() | after.keys())
        if key in words and before.get(key) != after.get(key)
    }


def stored_job(client: Client, name: str) -> Job | None:
    try:
        return client.get_job(name)
    except NotFound:
        return None


def _times(client: Client, job: Job | None, stored: Job | None) -> tuple[list[datetime], datetime]:
    """A job's next due times, and the time up to which that list is complete.

    Args:
        stored: the existing job of that name, perhaps with other schedules.
    """
    if job is None or not job.schedules:
        return [], NEVER
    shown = client.preview(
        job.schedules,
        count=TIMES,
        exclusions=job.exclusions,
        on_excluded=job.on_excluded,
        job=job.name if stored else "",
    )
    end = shown.fires[-1].time if len(shown.fires) == TIMES else NEVER
    times = [fire.moved_to_time or fire.time for fire in shown.fires if not fire.skipped]
    runs_left = max(0, job.max_runs - (stored.occurrence_run_count if stored else 0))
    if job.max_runs and runs_left <= len(times):
        return times[:runs_left], NEVER
    return times, end
