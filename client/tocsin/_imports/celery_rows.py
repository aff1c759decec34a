"""Reads and switches the entries that django-celery-beat stores."""

import importlib
import json
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from tocsin._imports.handover import OldState, ProbeError
from tocsin._imports.report import DEFINITIONS_MAX, Refusal
from tocsin.workers.celery import CeleryError, load_app

PACKAGE = "django_celery_beat"


def is_installed() -> bool:
    """Whether the loaded application's Django project has django-celery-beat."""
    return f"{PACKAGE}.models" in sys.modules


def is_scheduler(app: Any) -> bool:
    """Whether the settings select it. Beat's command line can select it too."""
    scheduler = str(app.conf.beat_scheduler)
    return PACKAGE in scheduler or scheduler == "django"


def read_rows() -> dict[str, Any]:
    """The rows by name, up to one more than an import takes. Raises CeleryError."""
    if not is_installed():
        raise CeleryError("django-celery-beat is not in the application's INSTALLED_APPS")
    tasks = sys.modules[f"{PACKAGE}.models"].PeriodicTask.objects
    try:
        rows = tasks.select_related("interval", "crontab").order_by("name")
        return {row.name: row for row in rows[: DEFINITIONS_MAX + 1]}
    except Exception as error:
        raise CeleryError(f"cannot read django-celery-beat's entries: {error}") from error


def entry_of(row: Any) -> dict[str, Any]:
    """The row as an entry of `beat_schedule`. Raises Refusal."""
    if row.one_off or row.expires or not (row.interval or row.crontab):
        raise Refusal(
            "it is one-off, expiring or solar; create the job by hand, with `at` or `end`"
        )
    options = {key: getattr(row, key) for key in ("queue", "exchange", "routing_key", "priority")}
    options["expires"] = row.expire_seconds or None
    try:
        options["headers"] = {**json.loads(row.headers or "{}"), "periodic_task_name": row.name}
        if row.interval:
            schedule = row.interval.schedule.run_every
        else:
            fields = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
            crontab = importlib.import_module("celery.schedules").crontab
            schedule = crontab(**{key: getattr(row.crontab, key) for key in fields})
        return {
            "task": row.task,
            "schedule": schedule,
            "args": json.loads(row.args or "[]"),
            "kwargs": json.loads(row.kwargs or "{}"),
            "options": {key: value for key, value in options.items() if value is not None},
        }
    except Exception as error:  # Celery's parser has exception types of its own.
        raise Refusal("its schedule, arguments or headers are malformed; correct them") from error


def zone_of(row: Any) -> str | None:
    """The zone of the row's crontab, or None if the application's applies."""
    is_aware = getattr(_settings(), "DJANGO_CELERY_BEAT_TZ_AWARE", True)
    return str(row.crontab.timezone) if row.crontab and is_aware else None


def switch(row: Any, last_run: datetime | None) -> None:
    """Enables the row from `last_run` on, or disables it if that is None. Raises CeleryError."""
    if row.enabled == (last_run is not None):
        return
    if last_run and not _settings().USE_TZ:
        last_run = last_run.astimezone(UTC).replace(tzinfo=None)
    row.enabled, row.last_run_at = last_run is not None, last_run
    try:
        row.save()  # Unlike a bulk update, this makes a running beat reload its schedule.
    except Exception as error:
        raise CeleryError(f"cannot change {row.name}: {error}") from error


def probe(jobs: Sequence[Mapping[str, str]]) -> list[OldState]:
    """Only a stored entry's state can be read. This loads its application. Raises ProbeError."""
    references = {job["app"] for job in jobs if "app" in job}
    if len(references) > 1:
        raise ProbeError(
            "the jobs are from several applications; import each with its own --prefix"
        )
    try:
        app = load_app(*references) if references else None
        rows = read_rows() if references else {}
    except CeleryError as error:
        raise ProbeError(str(error)) from error
    return [_state(app, rows, job.get("row")) for job in jobs]


def _state(app: Any, rows: Mapping[str, Any], name: str | None) -> OldState:
    if name is None:
        return OldState(None, "beat cannot be asked; confirm that it no longer sends this entry")
    if name in rows and rows[name].enabled:
        return OldState(True, "its row is enabled")
    if name in (app.conf.beat_schedule or {}) and not (name in rows and is_scheduler(app)):
        return OldState(None, "it is still in beat_schedule, from which beat may send it")
    return OldState(False, "its row is disabled" if name in rows else "its row is deleted")


def _settings() -> Any:
    return importlib.import_module("django.conf").settings
