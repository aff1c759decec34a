"""Builds a `Job` from parsed field values, given as options or in a job file."""

import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from tocsin._specs import job_parts
from tocsin._specs.cron_dialects import translate
from tocsin._specs.errors import SpecError
from tocsin._specs.job_fields import (
    ATTRIBUTE_FIELDS,
    PAYLOAD_KEYS,
    SCHEDULE_FIELDS,
    WORK_FIELDS,
    Field,
)
from tocsin._specs.payload import check_built_in, check_json, check_params
from tocsin._specs.relative_times import RelativeTime, resolve_time
from tocsin._specs.times import known_zone, shown_duration, zone_name
from tocsin.errors import SNOOZE_MAX_S
from tocsin.params import today_zone
from tocsin.schedule import At, Cron, DstFold, DstGap, Every, Schedule
from tocsin.types import (
    Job,
    Notify,
    RetryPolicy,
)
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError
from tocsin.workers.notify_payload import HANDLER as NOTIFY_HANDLER
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError

# A job has no times before it is stored, so the first time of `--start now` must lie ahead.
START_LEAD = timedelta(seconds=3)

NESTED: Mapping[str, Callable[..., Any]] = {"retry_policy": RetryPolicy, "notify": Notify}
_REQUIRING_FIELDS = tuple(each for each in (*WORK_FIELDS, *ATTRIBUTE_FIELDS) if each.requires)
_schedule_values = operator.itemgetter(*(each.key for each in SCHEDULE_FIELDS))


def build_job(
    name: str,
    options: Mapping[str, Any],
    default_zone: str | None = None,
    *,
    more_schedules: Sequence[Schedule] = (),
) -> Job:
    """Builds a job from a value for each of FIELDS. `more_schedules` follow those of the options.

    Raises:
        SpecError: the values conflict, or one of them would be ignored.
    """
    handler, payload = _work(options)
    job = Job(
        name=name,
        handler=handler,
        payload=payload,
        schedules=(*schedules_of(options, default_zone), *more_schedules),
        **attributes_of(ATTRIBUTE_FIELDS, job_parts.without_flag(options)),
    )
    check_params(job)
    if any(today_zone(param) == "" for param in job.params):
        job = with_day_zone(job, options["tz"])
    return job_parts.with_implied_parts(job)


def with_day_zone(job: Job, zone: str | None) -> Job:
    """Counts a job's days in a zone, if they would otherwise be those of UTC for lack of one."""
    has_cron = bool(job.schedules) and isinstance(job.schedules[0], Cron)
    if not zone or zone == "UTC" or job.day_zone or has_cron or job.notify:
        return job
    return replace(job, day_zone=zone_name(zone))


def attributes_of(fields: Sequence[Field], options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `Job` keyword arguments for the fields that are set."""
    given = [field for field in fields if options[field.key] != field.unset]
    _check_required(given, options)
    groups: dict[str, dict[str, Any]] = {}
    for field in given:
        parent, _, name = field.attribute.rpartition(".")
        groups.setdefault(parent, {})[name] = options[field.key]
    attributes = groups.pop("", {})
    return attributes | {parent: NESTED[parent](**group) for parent, group in groups.items()}


def _check_required(fields: Sequence[Field], options: Mapping[str, Any]) -> None:
    for field in fields:
        if field.requires and options[field.key] and options[field.requires] in (None, ()):
            raise SpecError(f"{field.flag} needs --{field.requires.replace('_', '-')}")


def schedules_of(options: Mapping[str, Any], default_zone: str | None = None) -> list[Schedule]:
    """Builds schedules from SCHEDULE_FIELDS: cron first, then intervals, then instants.

    Raises:
        SpecError: options that contradict each other or that would be ignored.
    """
    if not any(_schedule_values(options)):
        return []
    zone: str | None = options["tz"] or default_zone
    local = options["every_local"]
    zoned = options["cron"] or local
    if not options["cron"] and options["start"] == RelativeTime(timedelta()):
        options = {**options, "start": RelativeTime(START_LEAD)}
    _check_required(SCHEDULE_FIELDS, {**options, "cron": zoned} if local else options)
    bounds: dict[str, Any] = {
        f"{name}_time": options[name] and resolve_time(options[name], zone, option=f"--{name}")
        for name in ("start", "end")
    }
    if any(bounds.values()) and not zoned and not options["every"]:
        raise SpecError("--start and --end need a --cron or an --every")
    times = [time for time in (*options["at"], options["start"], options["end"]) if time]
    naive = any(isinstance(time, RelativeTime) or time.tzinfo is None for time in times)
    if options["tz"] and not zoned and not naive:
        raise SpecError(
            "--tz needs a --cron, or a time without an offset; for the run's day, use --day-zone"
        )
    rules: dict[str, Any] = {
        "time_zone": zone or "UTC",
        "dst_gap": options["dst_gap"] or DstGap.AUTO,
        "dst_fold": options["dst_fold"] or DstFold.AUTO,
    }
    dialect = options["cron_dialect"]
    crons = [
        Cron(translate(expr, dialect) if dialect else expr, **rules, **bounds)
        for expr in options["cron"]
    ]
    crons += [
        Cron(_local_interval(each, options["start"], zone), **rules, end_time=bounds["end_time"])
        for each in local
    ]
    intervals = [Every(interval, **bounds) for interval in options["every"]]
    instants = [At(resolve_time(time, zone, option="--at")) for time in options["at"]]
    return [*crons, *intervals, *instants]


def _local_interval(interval: timedelta, start: datetime | RelativeTime, zone: str | None) -> str:
    if not zone:
        raise SpecError("--every-local needs --tz")
    first = resolve_time(start, zone, option="--start").astimezone(known_zone(zone))
    try:
        return Cron.every(interval, first.replace(tzinfo=None)).expr
    except ValueError as error:
        raise SpecError(f"--every-local: {error}") from None


def interval_warnings(options: Mapping[str, Any]) -> list[str]:
    """Warns about an interval that is given with a zone, which it does not follow."""
    long = any(timedelta(hours=1) < interval for interval in options["every"])
    if not long or options["tz"] in (None, "", "UTC"):
        return []
    return [
        f"--every is a fixed interval and ignores clock changes in {options['tz']}; "
        "to keep the local time, use --every-local or --cron"
    ]


def _work(options: Mapping[str, Any]) -> tuple[str, bytes]:
    """The handler and its payload, from --command, --url, or --handler and --payload."""
    ways = [name for name in ("command", "url", "handler") if options[name] is not None]
    if len(ways) > 1:
        named = ", ".join(f"--{name}" for name in ways[:-1])
        raise SpecError(f"{named} and --{ways[-1]} cannot be used together")
    if not ways:
        raise SpecError("nothing to run: give --command, --url or --handler")
    _check_required(_REQUIRING_FIELDS, options)
    if ways == ["handler"]:
        return _handler_work(options)
    if ways == ["url"]:
        return HTTP_HANDLER, _http_payload(options)
    parts = {name: options[name] for name in ("shell", "env", "cwd", "secret_env") if options[name]}
    if (delay := options["snooze"]) is not None and not 1 <= delay.total_seconds() <= SNOOZE_MAX_S:
        raise SpecError(f"--snooze: got {shown_duration(delay)}, allowed: 1s to 31d")
    for name in "user", "background", "kill_grace", "snooze", "snooze_exit_code", "parts_command":
        if (value := options[name]) is not None:
            key = PAYLOAD_KEYS.get(name, name)
            parts[key] = value.total_seconds() if isinstance(value, timedelta) else value
    try:
        return SHELL_HANDLER, ShellPayload(options["command"], **parts).to_json_bytes()
    except ShellPayloadError as error:
        raise SpecError(f"--command: {error}") from error


def _handler_work(options: Mapping[str, Any]) -> tuple[str, bytes]:
    handler: str = options["handler"]
    payload: bytes = options["payload"] or b""
    # A base64 payload is stored exactly as given, and one from `http` is already validated.
    if not options["content_type"] and "skips_validation" not in options:
        if payload and "is_from_args" not in options:
            check_json(payload)
        # A user's own handler may also be called notify. Only subscriptions use the built-in one.
        subscriptions = (value for key, value in options.items() if key.startswith("notify_"))
        if handler != NOTIFY_HANDLER or any(subscriptions):
            check_built_in(handler, payload)
    return handler, payload


def _http_payload(options: Mapping[str, Any]) -> bytes:
    """Builds the payload for --url. An error names the option at fault."""
    fields = {
        PAYLOAD_KEYS.get(field.key, field.key): field
        for field in WORK_FIELDS
        if "url" in (field.key, field.requires)
    }
    parts: dict[str, Any] = {"timeout_s": None}
    for key, field in fields.items():
        if (value := options[field.key]) is not None:
            parts[key] = value.total_seconds() if isinstance(value, timedelta) else value
    parts["method"] = (options["method"] or ("POST" if "body" in parts else "GET")).upper()
    try:
        return HttpPayload(**parts).to_json_bytes()
    except HttpPayloadError as error:
        problem = error.problem.replace("needs poll_until", "needs --poll-until")
        flag = fields[error.field.partition(".")[0]].flag
        raise SpecError(f"{flag}: {problem}") from error
