"""Translates the `beat_schedule` of a loaded Celery application."""

import enum
import hashlib
import importlib
import math
import shlex
import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from tocsin._imports import celery_rows
from tocsin._imports.cron import Pattern, clock_gaps
from tocsin._imports.handover import PAUSED_AT, OldJob
from tocsin._imports.job_files import instant_text
from tocsin._imports.report import DEFINITIONS_MAX, LEASE, Imported, Refusal
from tocsin._specs.errors import SpecError
from tocsin._specs.times import known_zone, shown_duration
from tocsin.workers.celery import HANDLER, CeleryError

VALUES_MAX = 10_000  # in the arguments of one entry
DEPTH_MAX = 50

_DAY_MINUTES = 24 * 60
_KEYS = ("task", "schedule", "args", "kwargs", "options", "relative")
_OWN_SCHEDULERS = ("PersistentScheduler", "Scheduler")


def import_schedule(app: Any, where: str, *, now: datetime) -> list[Imported]:
    """Translates each entry. A row of django-celery-beat replaces the entry of its name.

    Raises:
        CeleryError: There are too many entries, or the database that beat uses cannot be read.
    """
    entries = app.conf.beat_schedule or {}
    if not isinstance(entries, Mapping):
        entries = {"beat_schedule": None}
    rows = None
    try:
        rows = celery_rows.read_rows()
    except CeleryError:
        if celery_rows.is_installed() and celery_rows.is_scheduler(app):
            raise
    names = {**entries, **(rows or {})}
    if len(names) > DEFINITIONS_MAX:
        raise CeleryError(f"found more than {DEFINITIONS_MAX} entries, the limit")
    unread = _stored_elsewhere(app, where, has_rows=rows is not None)
    found = []
    for name in names:
        stop = f"remove {str(name)!r} from beat_schedule and restart beat"
        if unread or rows is not None:
            stop += "; if beat has stored the entry, disable it there too"
        back = f"put {str(name)!r} back in beat_schedule and restart beat"
        imported = Imported(str(name), where, stop=stop, old=OldJob(back_by_hand=back))
        try:
            if rows and name in rows:
                _row(app, rows[name], imported, now)
            else:
                _translate(app, entries[name], imported, now)
        except Refusal as refusal:
            imported.refuse("entry", str(refusal))
        if unread:
            imported.different("stored entries", "not read, so it may be disabled or edited there")
        found.append(imported)
    return [*found, *unread]


def _row(app: Any, row: Any, imported: Imported, now: datetime) -> None:
    command = ["tocsin", "import", "celery-rows", imported.where]
    imported.old = OldJob(
        stop=[[*command, "--", row.name]],
        back=[[*command, "--enable", "--", f"{PAUSED_AT}={row.name}"]],
        probe={"app": imported.where, "row": row.name},
        combine=True,
    )
    imported.stop = shlex.join(imported.old.stop[0])
    _translate(app, celery_rows.entry_of(row), imported, now, celery_rows.zone_of(row))
    if row.start_time:
        start = row.start_time if row.start_time.tzinfo else row.start_time.replace(tzinfo=UTC)
        if start > now:
            imported.job["start"] = instant_text(start)
            imported.same("start_time", f"start: {imported.job['start']}")
    if not row.enabled:
        imported.job["paused"] = True
        imported.same("enabled False", "paused: true")


def _stored_elsewhere(app: Any, where: str, *, has_rows: bool) -> list[Imported]:
    """Other schedulers keep entries in a database. They can be chosen on beat's command line."""
    scheduler = str(app.conf.beat_scheduler)
    if has_rows and celery_rows.is_scheduler(app):
        return []
    if scheduler in (f"celery.beat{mark}{name}" for mark in ":." for name in _OWN_SCHEDULERS):
        others = ("redbeat",) if has_rows else (celery_rows.PACKAGE, "redbeat")
        scheduler = next((name for name in others if name in sys.modules), "")
    if not scheduler:
        return []
    imported = Imported("stored entries", where)
    imported.refuse(
        f"scheduler {scheduler}",
        "only beat_schedule is read, not entries that are stored or edited in this scheduler; "
        "declare those as jobs by hand",
    )
    return [imported]


def _translate(
    app: Any, entry: object, imported: Imported, now: datetime, zone: str | None = None
) -> None:
    if not isinstance(entry, Mapping) or not isinstance(entry.get("task"), str):
        raise Refusal("expected a dictionary with the name of a task and a schedule; correct it")
    try:
        _schedule(app, entry, imported, now, zone)
    except Refusal as refusal:
        imported.refuse(f"schedule {_shown(entry.get('schedule'))}", str(refusal))
    arguments: dict[str, Any] = {"task": entry["task"]}
    sent = "sent by `tocsin worker celery`"
    if entry["task"] not in app.tasks:
        sent += "; this application does not define it, so check the name"
    imported.same(f"task {entry['task']}", sent)
    for key, kind in (("args", list | tuple), ("kwargs", dict), ("options", dict)):
        if not entry.get(key):
            continue
        try:
            if not isinstance(entry[key], kind):
                raise Refusal(f"it cannot be a {type(entry[key]).__name__}; correct it")
            arguments[key] = _Json().copy(entry[key])
        except Refusal as refusal:
            imported.refuse(key, str(refusal))
            continue
        if key == "options":
            _options(arguments[key], imported)
        elif _serializer(app, entry) != "json" and repr(arguments[key]) != repr(
            dict(entry[key]) if key == "kwargs" else list(entry[key])
        ):
            imported.different(key, "jobs store JSON, so tuples become lists and enums values")
        else:
            imported.same(key, "passed to the task")
    for key in entry.keys() - _KEYS:
        imported.refuse(str(key), "it is not a key of an entry; remove it")
    # A run only sends, so tasks still overlap. `queue_one` merges the times that pass while no
    # worker sends, as beat does when it restarts.
    policies = {"overlap": "queue_one", "misfire": "latest", "max_attempts": 1, "lease": LEASE}
    imported.job |= {"handler": HANDLER, "args": arguments, **policies, "attempt_timeout": LEASE}
    if _is_named_after_arguments(imported.name, entry["task"]):
        times = [imported.job.get(key) for key in ("cron", "every", "tz")]
        digest = hashlib.sha256(repr(times).encode()).hexdigest()
        imported.public_name = f"{entry['task']}-{digest[:6]}"


def _is_named_after_arguments(name: str, task: str) -> bool:
    """`add_periodic_task` calls an entry `task(argument, ...)`, unless it is given a name."""
    if task.startswith("celery."):  # A chain or group shows the calls of its members.
        return "(" in name
    return name.startswith(f"{task}(") and name != f"{task}()"


def _options(options: dict[str, Any], imported: Imported) -> None:
    for option in list(options):
        if option == "expire_seconds":  # Only django-celery-beat understands it.
            if seconds := options.pop(option):
                options["expires"] = seconds
            imported.same(f"options.{option}", "passed to Celery as expires")
        else:
            imported.same(f"options.{option}", "passed to Celery")


def _serializer(app: Any, entry: Mapping[str, Any]) -> object:
    options = entry.get("options")
    chosen = options.get("serializer") if isinstance(options, dict) else None
    return chosen or getattr(app.tasks.get(entry["task"]), "serializer", app.conf.task_serializer)


def _shown(schedule: Any) -> str:
    if type(schedule).__name__ == "crontab":
        return str(schedule).removeprefix("<crontab: ").removesuffix(">")
    return str(schedule)[:200]


def _schedule(
    app: Any, entry: Mapping[str, Any], imported: Imported, now: datetime, zone: str | None
) -> None:
    schedules = importlib.import_module("celery.schedules")
    schedule = entry.get("schedule")
    shown = f"schedule {_shown(schedule)}"
    if type(schedule) is schedules.crontab:
        _crontab(app, schedule, imported, now, zone)
        return
    relative = entry.get("relative")
    if schedule is not None and type(schedule) is schedules.schedule:
        schedule, relative = schedule.run_every, schedule.relative
    seconds = schedule.total_seconds() if isinstance(schedule, timedelta) else schedule
    if not isinstance(seconds, int | float):
        raise Refusal(f"{type(schedule).__name__} has no equivalent; use a crontab or an interval")
    if relative:
        raise Refusal("relative=True rounds to the clock; write it as a crontab")
    if not 1 <= seconds <= 10**9 or seconds % 1:
        raise Refusal("an interval must be whole seconds, from 1 to 1,000,000,000; round it")
    every = imported.job["every"] = shown_duration(timedelta(seconds=seconds))
    imported.different(
        shown,
        f"every: {every}, counted from a fixed start; beat counts from the last send",
        cause="counted from a fixed start; beat counts from the last send",
    )


def _crontab(app: Any, crontab: Any, imported: Imported, now: datetime, zone: str | None) -> None:
    shown = f"schedule {_shown(crontab)}"
    pattern = Pattern(
        minutes=_whole(crontab.minute),
        hours=_whole(crontab.hour),
        days=_whole(crontab.day_of_month),
        months=_whole(crontab.month_of_year),
        weekdays=_whole(crontab.day_of_week),
    )
    (cron,) = pattern.expressions()
    zone = _zone(app, zone)
    gaps = clock_gaps(zone, now.year)
    imported.job |= {"cron": cron, "tz": zone}
    if zone != "UTC":
        imported.job |= {"dst_gap": "shift", "dst_fold": "first"}
    became = f"cron: {cron} in {zone}"
    if len(pattern.minutes) == 60 and len(pattern.hours) < 24:
        became += "; it fires every minute of those hours, so you may have meant minute=0"
    if crontab.nowfun is not None:
        imported.different(shown, f"{became}; nowfun is not used", cause="nowfun is not used")
    elif importlib.import_module("celery").VERSION[:2] < (5, 5) and any(
        minute % 60 in pattern.minutes and minute // 60 % 24 in pattern.hours
        for gap in gaps
        for minute in gap
    ):
        how = "Tocsin runs a skipped 02:30 at 03:30, but Celery before 5.5 runs it at 03:00"
        imported.different(shown, f"{became}; {how}", cause=how)
    elif any(_gap_differs(pattern, gap) for gap in gaps):
        imported.different(
            shown,
            f"{became}; when the clock skips ahead, Tocsin runs every time that matches, but beat "
            "drops some of those in or just after the gap",
            cause="beat drops some times when the clock skips ahead; Tocsin runs all",
        )
    else:
        imported.same(shown, became)
    deadline = app.conf.get("beat_cron_starting_deadline")
    if deadline is not None:
        if not isinstance(deadline, int | float) or not 1 <= deadline <= 10**9:
            raise Refusal("beat_cron_starting_deadline must be at least one second; correct it")
        imported.job["start_deadline"] = shown_duration(timedelta(seconds=deadline))
        imported.different(
            f"beat_cron_starting_deadline {deadline}",
            f"start_deadline: {imported.job['start_deadline']}, including the wait for a worker",
        )


def _whole(values: set[Any]) -> set[int]:
    if not all(type(value) is int for value in values):
        raise Refusal("its fields must be whole numbers; correct it")
    return values


def _zone(app: Any, own: str | None) -> str:
    """The application's zone also applies to a crontab that was made with another `app`."""
    try:
        name = own or str(app.timezone)
        known_zone(name)
    except SpecError, LookupError, ValueError:
        raise Refusal("the timezone setting is not an IANA name such as UTC; set one") from None
    return name


def _gap_differs(pattern: Pattern, gap: range) -> bool:
    """Whether beat drops a time: it shifts the first one in a gap, and continues from there."""

    def matches(minute: int) -> bool:
        return minute % 60 in pattern.minutes and minute // 60 % 24 in pattern.hours

    skipped = [minute for minute in gap if matches(minute)]
    if not skipped:
        return False
    if any(matches(minute) for minute in range(gap.stop, skipped[0] + len(gap))):
        return True
    # After midnight, whether a time matches also depends on the day.
    return any(
        minute + len(gap) >= _DAY_MINUTES or not matches(minute + len(gap))
        for minute in skipped[1:]
    )


class _Json:
    """Copies a value that JSON represents exactly, except that tuples become lists."""

    def __init__(self) -> None:
        self._count = 0

    def copy(self, value: Any, depth: int = 0) -> Any:
        self._count += 1
        if self._count > VALUES_MAX or depth > DEPTH_MAX:
            raise Refusal(
                f"it is too large; the limits are {VALUES_MAX} values and {DEPTH_MAX} levels"
            )
        if isinstance(value, enum.Enum) and isinstance(value, str | int | float):
            return self.copy(value.value, depth + 1)
        if isinstance(value, list | tuple):
            return [self.copy(item, depth + 1) for item in value]
        if isinstance(value, dict) and all(type(key) is str for key in value):
            return {key: self.copy(item, depth + 1) for key, item in value.items()}
        if value is None or type(value) in (str, bool):
            return value
        if type(value) in (int, float) and abs(value) < 1e300 and not math.isnan(value):
            return value
        raise Refusal(
            f"it holds a {type(value).__name__} that JSON cannot represent; use text, numbers, "
            "lists and dictionaries with text keys"
        )
