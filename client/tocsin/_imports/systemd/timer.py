"""Translates timers: finds them, turns their triggers into schedules, and adds their services."""

import contextlib
import os
import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from tocsin._imports.cron import SCHEDULES_MAX
from tocsin._imports.report import DEFINITIONS_MAX, LEASE, Imported, Refusal
from tocsin._imports.systemd.commands import expand
from tocsin._imports.systemd.handover import old_job, stop_command
from tocsin._imports.systemd.service import Service, common_setting, start_with_systemctl
from tocsin._imports.systemd.times import parse_event, parse_span
from tocsin._imports.systemd.units import TRIGGER, UNIT_NAME, SearchPath, Setting, Unit, template_of
from tocsin._input.files import FileError, folder_entries
from tocsin._specs.times import shown_duration

_REPEATING = ("OnCalendar", "OnUnitActiveSec", "OnUnitInactiveSec")
_JITTER_MAX = timedelta(hours=24)
_DESCRIPTION_CHARS_MAX = 200


def import_timers(
    paths: Sequence[str], *, zone: str | None, now: datetime, systemctl: bool = False
) -> list[Imported]:
    """Translates timer files, and the timers in folders. Raises FileError.

    Args:
        zone: The host's time zone, if it is known.
        systemctl: Whether the jobs start the services instead of running their commands.
    """
    timers: dict[tuple[str, str], tuple[str, SearchPath]] = {}
    for path in paths:
        for name, search in _timers(path):
            timers.setdefault((name, os.path.abspath(search.folders[0])), (name, search))
        if len(timers) > DEFINITIONS_MAX:
            raise FileError(path, f"too many timers; the limit is {DEFINITIONS_MAX}")
    found = []
    for name, search in timers.values():
        stop = shlex.join(stop_command(name, search))
        imported = Imported(name.removesuffix(".timer"), str(search.find(name) or name), stop=stop)
        try:
            _translate(name, search, imported, zone=zone, now=now, systemctl=systemctl)
        except Refusal as refusal:
            imported.refuse(name, str(refusal))
        found.append(imported)
    return found


def _timers(name: str) -> Iterator[tuple[str, SearchPath]]:
    """A template stands for its enabled instances."""
    path = Path(name)
    if os.path.isdir(path):
        search = SearchPath(path)
        entries = folder_entries(path)
        # `systemctl enable` and `systemctl edit` add only a link or a drop-in to /etc.
        links = [link for each in entries if _is_wants(each) for link in folder_entries(each)]
        names = sorted({each.name for each in (*entries, *links) if _is_timer(each.name)})
        if not names:
            raise FileError(name, "there is no .timer file in it")
    else:
        search, names = SearchPath(path.parent), [path.name]
        if path.suffix == ".service":
            raise FileError(name, "name the timer that starts this service, or its directory")
        if not _is_timer(path.name) and os.path.lexists(path):
            raise FileError(name, "expected a .timer file or a directory")
        if not _is_timer(path.name) or search.find(path.name) is None:
            raise FileError(name, "No such file or directory")
    for each in names:
        candidates = search.enabled if each.endswith("@.timer") else ()
        enabled = [one for one in candidates if template_of(one) == each]
        for instance in sorted(filter(_is_timer, enabled)) or [each]:
            yield instance, search


def _is_wants(path: Path) -> bool:
    return path.suffix == ".wants" and os.path.isdir(path)


def _is_timer(name: str) -> bool:
    return name.endswith(".timer") and UNIT_NAME.fullmatch(name) is not None


def _translate(
    name: str,
    search: SearchPath,
    imported: Imported,
    *,
    zone: str | None,
    now: datetime,
    systemctl: bool,
) -> None:
    if name.endswith("@.timer"):
        raise Refusal(f"it is a template; name an instance, such as {name.replace('@', '@main')}")
    timer = search.load(name)
    imported.job |= {"schedules": []}
    policies = {"overlap": "queue_one", "misfire": "skip", "max_attempts": 1, "lease": LEASE}
    service_name = expand(timer.value("Timer", "Unit"), name) or f"{imported.name}.service"
    for setting in timer.settings:
        try:
            if setting.section == "Timer" and TRIGGER.fullmatch(setting.key):
                _trigger(setting, timer, imported, zone, now)
            elif setting.section == "Timer":
                _policy(setting, timer, imported, policies)
            elif not common_setting(setting, imported):
                _requirement(setting, timer, service_name, imported)
        except Refusal as refusal:
            imported.refuse(str(setting), str(refusal))
    if "fixed_delay" in imported.job:
        del imported.job["schedules"], policies["misfire"]
    elif not imported.job["schedules"] and imported.verdict != "refused":
        raise Refusal("it has no OnCalendar, OnUnitActiveSec or OnUnitInactiveSec; add one")
    if search.is_installed and name not in search.enabled:
        policies["paused"] = True
        imported.different(name, "it is not enabled, so the job is created paused")
    if not service_name.endswith(".service") or not UNIT_NAME.fullmatch(service_name):
        raise Refusal("it starts something other than a service; create a job by hand")
    service = search.load(service_name)
    for file in (*timer.files[1:], *service.files):
        imported.same(str(file), "read")
    if description := service.value("Unit", "Description") or timer.value("Unit", "Description"):
        imported.job["description"] = _description(description, service_name)
    if systemctl:
        start_with_systemctl(service, imported, is_user=search.is_user)
    else:
        Service(service, imported, is_user=search.is_user).translate()
    imported.job |= policies
    if imported.verdict != "refused":
        imported.old = old_job(timer, search)


def _requirement(setting: Setting, timer: Unit, service: str, imported: Imported) -> None:
    """Reports a setting of the timer's [Unit] section. systemd applies it when the timer starts."""
    key = setting.key if setting.section == "Unit" else ""
    if key.startswith(("Condition", "Assert")):
        how = "not applied: systemd checks it when the timer starts; the job runs on any worker"
    elif key in ("Requires", "Requisite", "BindsTo") and all(
        unit == service or unit.endswith(".target")
        for unit in expand(setting.value, timer.name).split()
    ):
        how = "not applied: the job starts no unit when it is created, and does not stop with one"
    else:
        raise Refusal(
            "a job has no equivalent; remove it from the timer, or move it to the service"
        )
    imported.different(str(setting), how)


def _description(text: str, unit: str) -> str:
    with contextlib.suppress(Refusal):  # An unexpanded specifier does no harm here.
        text = expand(text, unit)
    return " ".join(text.split())[:_DESCRIPTION_CHARS_MAX]


def _trigger(
    setting: Setting, timer: Unit, imported: Imported, zone: str | None, now: datetime
) -> None:
    schedules: list[dict[str, str]] = imported.job["schedules"]
    value, shown = expand(setting.value, timer.name), str(setting)
    if setting.key == "OnCalendar":
        event = parse_event(value, zone)
        added = event.schedules(now)
        crons = " and ".join(dict.fromkeys(each["cron"] for each in added))
        if difference := event.difference(now):
            imported.different(
                shown, f"cron: {crons} in {event.zone}; {difference}", cause=difference
            )
        else:
            imported.same(shown, f"cron: {crons} in {event.zone}")
    elif setting.key == "OnUnitActiveSec":
        span = parse_span(value)
        if not span or span.microseconds:
            raise Refusal("an interval must be a whole number of seconds; round it")
        added = [{"every": shown_duration(span)}]
        imported.different(
            shown,
            f"every: {shown_duration(span)}, counted from a fixed start; systemd counts from the "
            "service's last start, even a manual one",
            cause="counted from a fixed start, not from the service's last start",
        )
    elif setting.key == "OnUnitInactiveSec":
        if sum(len(timer.all("Timer", key)) for key in _REPEATING) > 1:
            raise Refusal("a fixed delay must be the job's only repeating trigger; keep one")
        if not (span := parse_span(value)):
            raise Refusal("a fixed delay must be 1s to 366d; change it")
        imported.job["fixed_delay"] = delay = shown_duration(span)
        how = "the first run is due at once, and a manual run does not restart the delay"
        imported.different(shown, f"fixed_delay: {delay}; {how}", cause=how)
        return
    elif setting.key not in ("OnBootSec", "OnStartupSec", "OnActiveSec"):
        raise Refusal("it is not a known setting; correct it")
    elif any(timer.all("Timer", key) for key in _REPEATING):
        imported.different(shown, "not applied: there is no extra run after a host starts")
        return
    else:
        raise Refusal("it runs once after a host or the timer starts; leave it in systemd")
    if len(schedules) + len(added) > SCHEDULES_MAX:
        imported.findings.pop()
        raise Refusal(f"the job would need more than {SCHEDULES_MAX} schedules; split the timer")
    schedules += [each for each in added if each not in schedules]


def _policy(setting: Setting, timer: Unit, imported: Imported, policies: dict[str, Any]) -> None:
    shown = str(setting)
    match setting.key:
        case "Unit":
            imported.same(shown, "the service to run")
        case "Persistent":
            if setting.is_true and timer.all("Timer", "OnCalendar"):
                policies["misfire"] = "latest"
            imported.same(shown, f"misfire: {policies['misfire']}")
        case "DeferReactivation":
            policies["overlap"] = "skip" if setting.is_true else "queue_one"
            imported.same(shown, f"overlap: {policies['overlap']}")
        case "RandomizedDelaySec" | "RandomizedOffsetSec":
            span = parse_span(setting.value)
            if span is None or span > _JITTER_MAX:
                raise Refusal("jitter is limited to 24h; shorten it")
            if not span:
                imported.same(shown, "no jitter")
            elif timer.all("Timer", "OnUnitInactiveSec"):
                imported.different(shown, "not applied: a fixed delay has no jitter")
            elif "jitter" in policies:
                raise Refusal("a job has one jitter; keep either the delay or the offset")
            else:
                policies["jitter"] = shown_duration(span)
                how = "one fixed offset for the job, not one for each run or host"
                imported.different(shown, f"jitter: {policies['jitter']}, {how}", cause=how)
        case "FixedRandomDelay":
            imported.same(shown, "see RandomizedDelaySec")
        case "AccuracySec":
            imported.same(shown, "runs are due at the start of this window")
        case "RemainAfterElapse":
            imported.same(shown, "no effect on runs")
        case "WakeSystem" | "OnClockChange" | "OnTimezoneChange" if not setting.is_true:
            imported.same(shown, "the default")
        case "WakeSystem":
            imported.different(shown, "not applied: Tocsin does not wake a suspended host")
        case _:
            raise Refusal("it has no equivalent; remove it")
