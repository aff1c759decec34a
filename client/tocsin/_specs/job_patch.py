"""Applies the options of `tocsin job update` to a stored job, and keeps everything else."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from tocsin._scripts import PLAIN_SHELL, default_shell, names_program, shebang_for
from tocsin._specs import job_parts
from tocsin._specs.errors import SpecError
from tocsin._specs.job_builder import NESTED, build_job, schedules_of
from tocsin._specs.job_fields import (
    ATTRIBUTE_FIELDS,
    FIELDS,
    PAYLOAD_KEYS,
    SCHEDULE_FIELDS,
    WORK_FIELDS,
    Field,
)
from tocsin._specs.payload import check_params
from tocsin._specs.values import PARAM, Pairs
from tocsin.schedule import At, Every, Schedule, duration
from tocsin.types import Job
from tocsin.types._jobs import before_edit, with_overlap_for_needs
from tocsin.workers import http_payload, shell_payload

_KINDS = ("cron", "every_local", "every", "at")
_UNSET = {field.key: field.unset for field in FIELDS}
_BY_NAME = {name: field for field in FIELDS for name in (field.key, field.option) if name}
_BUILT_IN: Mapping[str, tuple[str, Any]] = {
    shell_payload.HANDLER: ("command", shell_payload.ShellPayload),
    http_payload.HANDLER: ("url", http_payload.HttpPayload),
}
_CLEARED_WITH = {
    "each_host": ("host_wait",),
    "parts_listed": ("parts",),
    "exclude": ("on_excluded",),
    "concurrency_key": ("max_per_key",),
    "poll_until": ("poll_fail", "poll_interval", "poll_url_json", "poll_url_header", "poll_url"),
}


class Patch:
    """Values to set, and keys such as `jitter` or `env.NAME` to unset. Raises SpecError."""

    def __init__(self, options: Mapping[str, Any], unset: Sequence[str]) -> None:
        if options["parts_listed"] is False:
            unset = [*unset, "parts"]
        options = job_parts.without_flag(options)
        self._given = {key: options[key] for key in _UNSET if options[key] != _UNSET[key]}
        self._cleared: set[str] = set()
        self._removed: dict[str, set[str]] = {}
        for text in unset:
            name, dot, item = text.partition(".")
            field = _BY_NAME.get(name.replace("-", "_"))
            if field is None or (
                dot and not isinstance(field.kind, Pairs) and field.kind is not PARAM
            ):
                raise SpecError(
                    f"--unset {text}: expected an option name, such as jitter or env.NAME"
                )
            if dot:
                self._removed.setdefault(field.key, set()).add(item)
            else:
                self._cleared |= {field.key, *_CLEARED_WITH.get(field.key, ())}
        self._named = {*self._given, *self._cleared, *self._removed}
        if not self._named:
            raise SpecError("nothing to change: give an option, or use tocsin job edit")

    def apply(self, job: Job) -> Job:
        """The changed job, with the etag of the stored one."""
        stored = job
        job = before_edit(job, self._given)
        blank = Job(name="", handler="")
        for field in self._among(ATTRIBUTE_FIELDS):
            parent, _, name = field.attribute.rpartition(".")
            if parent and getattr(job, parent) is None and field.key not in self._given:
                continue
            default = NESTED[parent]() if parent else blank
            owner: Any = (getattr(job, parent) or default) if parent else job
            value = self._value(field, getattr(owner, name))
            owner = replace(owner, **{name: getattr(default, name) if value is None else value})
            job = replace(job, **{parent: owner}) if parent else owner
        if "notify_on" in self._cleared - self._given.keys():
            job = replace(job, notify=None)
        if "overlap" not in self._given:
            job = with_overlap_for_needs(job)
        if not job.needs and "needs_timeout" not in self._given:
            job = replace(job, needs_timeout=None)
        if self._among(SCHEDULE_FIELDS):
            job = replace(job, schedules=self._schedules(job.schedules))
        # One way of repeating replaces the other.
        has_kind = not self._given.keys().isdisjoint(_KINDS)
        if has_kind and "fixed_delay" not in self._given:
            job = replace(job, fixed_delay=None)
        elif not has_kind and job.fixed_delay and len(job.schedules) == 1:
            job = replace(job, schedules=())
        job = self._with_work(job) if self._among(WORK_FIELDS) else job
        if "parts" in self._named or self._among(WORK_FIELDS):
            job = job_parts.after_edit(stored, job, names_parts="parts" in self._named)
        check_params(job)
        return job

    def _among(self, fields: Sequence[Field]) -> list[Field]:
        return [field for field in fields if field.key in self._named]

    def _value(self, field: Field, old: Any) -> Any:
        kept = field.unset if field.key in self._cleared else old
        if field.kind is PARAM:
            named = {each.name: each for each in (*kept, *self._given.get(field.key, ()))}
            gone = self._removed.get(field.key, ())
            return tuple(each for name, each in named.items() if name not in gone)
        if not isinstance(field.kind, Pairs):
            return self._given.get(field.key, kept)
        removed = self._removed.get(field.key, ())
        kept = {key: value for key, value in (kept or {}).items() if key not in removed}
        return kept | self._given.get(field.key, {})

    def _schedules(self, old: Sequence[Schedule]) -> tuple[Schedule, ...]:
        kinds = [kind for kind in _KINDS if kind in self._given]
        settings = [field for field in self._among(SCHEDULE_FIELDS) if field.key not in _KINDS]
        written = [_options_of(each) for each in old]
        if kinds:
            # A job's only schedule is replaced by any kind; one of several by its own kind.
            gone = [each for each in written if len(old) == 1 or each.keys() & kinds]
            kept = [
                schedule
                for schedule, each in zip(old, written, strict=True)
                if each not in gone and not each.keys() & self._cleared & {*_KINDS}
            ]
            return (*self._built(self._inherited(gone, kinds)), *kept)
        result: list[Schedule] = []
        unused = {field.flag for field in settings if field.key in self._given}
        for schedule, each in zip(old, written, strict=True):
            if each.keys() & self._cleared & {*_KINDS}:
                continue
            own = [field for field in settings if field.key in each]
            unused -= {field.flag for field in own}
            options = _UNSET | each | {field.key: self._value(field, None) for field in own}
            if own and "every" in each and "tz" in self._given and len(old) == 1:
                options["tz"] = self._given["tz"]  # for a --start or --end without an offset
                unused.discard("--tz")
            result += schedules_of(options) if own else [schedule]
        if unused:
            raise SpecError(
                f"{', '.join(sorted(unused))}: the job has no schedule that this applies to"
            )
        return tuple(result)

    def _inherited(self, gone: Sequence[dict[str, Any]], kinds: Sequence[str]) -> dict[str, Any]:
        """The settings that new schedules take over from those they replace."""
        keys = set() if kinds == ["at"] else {"start", "end"}
        if {"cron", "every_local"} & {*kinds}:
            keys |= {"tz", "dst_gap", "dst_fold"}
        inherited = {}
        for key in sorted(keys - self._named):
            values = {each[key] for each in gone if key in each}
            if len(values) > 1:
                raise SpecError(f"the job's schedules differ in {key}: use tocsin job edit")
            inherited[key] = next(iter(values), None)
        if (start := inherited.get("start")) and start.tzinfo is None:
            inherited["tz"] = next(each["tz"] for each in gone if "tz" in each)
        return inherited

    def _built(self, inherited: Mapping[str, Any]) -> list[Schedule]:
        return schedules_of(
            {
                each.key: self._value(each, inherited.get(each.key, each.unset))
                for each in SCHEDULE_FIELDS
            }
        )

    def _with_work(self, job: Job) -> Job:
        way, payload_type = _BUILT_IN.get(job.handler, ("handler", None))
        named = self._among(WORK_FIELDS)
        if payload_type and all(way in (field.key, field.requires) for field in named):
            try:
                parts = json.loads(payload_type.from_json_bytes(job.payload).to_json_bytes())
                before = dict(parts)
                for field in named:
                    key = PAYLOAD_KEYS.get(field.key, field.key)
                    value = self._value(field, parts.pop(key, None))
                    if isinstance(value, timedelta):
                        value = value.total_seconds()
                    if value is not None:
                        parts[key] = value.upper() if key == "method" else value
                if way == "command" and self._named & {"command", "shell"}:
                    self._choose_interpreter(parts, before)
                payload = payload_type.from_json_bytes(json.dumps(parts).encode())
            except ValueError as error:
                raise SpecError(str(error)) from error
            return replace(job, payload=payload.to_json_bytes())
        kept: dict[str, Any] = {}
        if self._given.keys() & {"command", "url"}:
            job = replace(job, content_type="")
        else:
            kept = {"handler": job.handler, "payload": None if payload_type else job.payload}
            if job.content_type != "application/json":
                kept["content_type"] = job.content_type
        built = build_job(
            job.name, _UNSET | kept | {each.key: self._value(each, None) for each in named}
        )
        return replace(job, handler=built.handler, payload=built.payload)

    def _choose_interpreter(self, parts: dict[str, Any], before: Mapping[str, Any]) -> None:
        """Sets `shell` and `shebang` after a change of the command or its shell."""
        command = parts.get("command", "")
        was_default = before["shell"] == default_shell(before["command"]) and (
            before.get("shebang") or not shebang_for(before["command"])
        )
        # A stored /bin/sh may be an earlier default. It stays, unless there is a `#!` line.
        yields_to_line = before["shell"] == PLAIN_SHELL and names_program(command)
        if "shell" not in self._given and (was_default or yields_to_line or "shell" not in parts):
            parts |= {"shell": default_shell(command), "shebang": shebang_for(command)}
        else:
            parts["shebang"] = False


def _options_of(schedule: Schedule) -> dict[str, Any]:
    """The options that build this schedule; it has a key for each one that applies to it."""
    if isinstance(schedule, At):
        return {"at": (schedule.time,)}
    options: dict[str, Any] = {"start": schedule.start_time, "end": schedule.end_time}
    if isinstance(schedule, Every):
        return options | {"every": (schedule.interval,)}
    options |= {
        "tz": schedule.time_zone,
        "dst_gap": schedule.dst_gap,
        "dst_fold": schedule.dst_fold,
    }
    match schedule.expr.lower().split():
        case ["@every", interval, "from", start] if schedule.start_time is None:
            return options | {
                "every_local": (duration(interval),),
                "start": datetime.fromisoformat(start),
            }
    return options | {"cron": (schedule.expr,)}
