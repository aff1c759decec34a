"""Checks the queues, workers and jobs that the caller may see. Each check fails alone."""

import contextlib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import islice
from typing import TypeVar

from tocsin._deploy.workers import workers_for
from tocsin.cli._attempts import snoozes
from tocsin.cli._options import Settings
from tocsin.cli.doctor import _checks, _jobs, _names
from tocsin.cli.doctor._checks import Finding, Level, fix_for
from tocsin.diagnostics import ProblemGroup
from tocsin.errors import ApiError, NoLeader, NotAllowed
lazy from tocsin.client import Client

LONG_SNOOZE = timedelta(days=1)
SNOOZED_SHOWN = 5
_T = TypeVar("_T")


def survey_work(settings: Settings, *, for_team: bool = False) -> Iterator[Finding]:
    """A job's problem fails a team's check, but is at most a warning for the cluster."""
    errors: dict[str, ApiError] = {}
    old_names: list[_names.OldName] = []
    with settings.client() as client:
        report = list(_work(client, errors, for_team=for_team))
        if not any(map(_affects_every_scan, errors.values())):
            old_names = _answer(_names.CHECK, partial(_old_names, client), errors) or []
    yield from _names.without_secrets(report, old_names)
    yield from _names.findings(old_names)
    for check, error in errors.items():
        # Warnings fail no check, so neither does their absence.
        is_needed = for_team and check not in ("setup", _names.CHECK)
        own_level = Level.SKIPPED if is_needed else Level.WARNING
        yield Finding(check, "cluster", error.message, own_level, fix_for(error))


def _work(client: Client, errors: dict[str, ApiError], *, for_team: bool) -> Iterator[Finding]:
    level = Level.FAILED if for_team else Level.WARNING
    groups = _answer("jobs", client.list_problems, errors)
    fleet = list(_fleet(client, groups or []))
    if for_team and any(each.problem.cause in _jobs.MISSING_WORKER for each in groups or []):
        # A queue is not served just because it has a worker for another handler.
        fleet = [each for each in fleet if (each.check, each.level) != ("queues", Level.OK)]
    yield from fleet
    if groups is not None:
        queues = (each for each in fleet if each.check == "queues")
        unserved = {each.subject for each in queues if each.level is not Level.OK}
        yield from _jobs.problems(groups, unserved, level)
    if not any(map(_affects_every_scan, errors.values())):
        yield from _jobs.warnings(_answer("setup", client.list_warnings, errors) or [])
    yield from _answer("snoozes", lambda: list(_snoozes(client)), errors) or []


def _old_names(client: Client) -> list[_names.OldName]:
    try:
        return _names.old_names(client)
    except NotAllowed:  # A monitor may not list jobs, and so gets no names at all.
        return []


def _answer(check: str, call: Callable[[], _T], errors: dict[str, ApiError]) -> _T | None:
    try:
        return call()
    except ApiError as error:
        errors[check] = error
        return None


def _affects_every_scan(error: ApiError) -> bool:
    return isinstance(error, NotAllowed | NoLeader)


def _fleet(client: Client, groups: list[ProblemGroup]) -> Iterator[Finding]:
    try:
        queues = list(client.list_queues())
        workers, returning = client._list_fleet(with_lost=False, queue="")
    except ApiError as error:
        yield Finding("queues", "cluster", error.message, Level.SKIPPED, fix_for(error))
        return
    advice = partial(workers_for, client)
    yield from _checks.stuck_slots(workers)
    yield from _checks.failing_workers(workers)
    yield from _checks.queues(queues, workers, groups, returning=returning, advice=advice)
    yield from _checks.hosts(workers)


def _snoozes(client: Client) -> Iterator[Finding]:
    terms = f"snoozed<{datetime.now(UTC) - LONG_SNOOZE:%FT%TZ} child=any"
    fix = f"check what it waits for; to list all: tocsin run list --filter '{terms}'"
    with contextlib.suppress(NotAllowed):  # A monitor may not list runs.
        repeating = (run for run in client.list_runs(filter=terms) if run.snooze_count > 1)
        for run in islice(repeating, SNOOZED_SHOWN):
            message = f"{run.name} has not ended after {snoozes(run)}"
            yield Finding("snoozes", run.job, message, Level.WARNING, fix)
