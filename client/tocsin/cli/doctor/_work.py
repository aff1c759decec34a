"""Checks the queues, workers and jobs that the caller may see. Each check fails alone."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from tocsin.cli._attempts import snoozes
from tocsin.cli._options import Settings
from tocsin.cli._workers import workers_for
from tocsin.cli.doctor import _checks
from tocsin.cli.doctor._checks import Finding, Level, fix_for
from tocsin.diagnostics import StallGroup
from tocsin.errors import ApiError, NoLeader, NotAllowed

if TYPE_CHECKING:
    from tocsin.client import Client

LONG_SNOOZE = timedelta(days=1)
SNOOZED_SHOWN = 5

# The options of `list_stalls` for each check.
_SCANS: dict[str, dict[str, bool]] = {
    "stalls": {},
    "notifications": {"notifications": True},
    "undone": {"undone_work": True},
    "leases": {"short_leases": True},
    "scripts": {"script_warnings": True},
    "defaults": {"outdated_defaults": True},
}
_TEAM_SCANS = _SCANS | {"jobs": {"failing": True}}
_NOTE_SCANS = {"redundancy": {"single_host": True}}


def survey_work(settings: Settings, *, for_team: bool = False) -> Iterator[Finding]:
    """A job's problem fails a team's check, but is at most a warning for the cluster."""
    scans = _TEAM_SCANS if for_team else _SCANS
    level = Level.FAILED if for_team else Level.WARNING
    unanswered = Level.SKIPPED if for_team else Level.WARNING
    with settings.client() as client:
        groups, errors = _scan(client, scans | _NOTE_SCANS)
        fleet = list(_fleet(client, groups.get("notifications", [])))
        if for_team and any(each.stall.kind == "no_worker" for each in groups.get("stalls", [])):
            # A queue is not served just because it has a worker for another handler.
            fleet = [each for each in fleet if (each.check, each.level) != ("queues", Level.OK)]
        yield from fleet
        if "stalls" in groups:
            queues = (each for each in fleet if each.check == "queues")
            yield from _checks.stalls(groups["stalls"], queues, level)
        yield from _checks.failing(groups.get("jobs", []))
        for check in "notifications", "leases", "scripts":
            yield from _checks.job_warnings(check, groups.get(check, []))
        # A leader of the previous release ignores this option, and lists its stalls instead.
        outdated = [
            each for each in groups.get("defaults", []) if each.stall.kind == "outdated_defaults"
        ]
        yield from _checks.job_warnings("defaults", outdated)
        yield from _checks.undone(groups.get("undone", []), level)
        yield from _checks.job_warnings("redundancy", groups.get("redundancy", []), Level.NOTE)
        try:
            yield from _snoozes(client)
        except ApiError as error:
            errors["snoozes"] = error
    for check, problem in errors.items():
        own_level = Level.NOTE if check in _NOTE_SCANS else unanswered
        yield Finding(check, "cluster", problem.message, own_level, fix_for(problem))


def _scan(
    client: Client, scans: dict[str, dict[str, bool]]
) -> tuple[dict[str, list[StallGroup]], dict[str, ApiError]]:
    groups, errors = {}, {}
    for check, options in scans.items():
        try:
            groups[check] = client.list_stalls("", **options)
        except ApiError as error:
            errors[check] = error
            if isinstance(error, NotAllowed | NoLeader):
                break  # The others would fail in the same way.
    return groups, errors


def _fleet(client: Client, unheard: list[StallGroup]) -> Iterator[Finding]:
    try:
        queues = list(client.list_queues())
        workers, returning = client._list_fleet(with_lost=False, queue="")
    except ApiError as error:
        yield Finding("queues", "cluster", error.message, Level.SKIPPED, fix_for(error))
        return
    advice = partial(workers_for, client)
    yield from _checks.stuck_slots(workers)
    yield from _checks.queues(queues, workers, unheard, returning=returning, advice=advice)
    yield from _checks.hosts(workers)


def _snoozes(client: Client) -> Iterator[Finding]:
    terms = f"snoozed<{datetime.now(UTC) - LONG_SNOOZE:%FT%TZ} child=any"
    fix = f"check what it waits for; to list all: tocsin run list --filter '{terms}'"
    with contextlib.suppress(NotAllowed):  # A monitor may not list runs.
        repeating = (run for run in client.list_runs(filter=terms) if run.snooze_count > 1)
        for run in islice(repeating, SNOOZED_SHOWN):
            message = f"{run.name} has not ended after {snoozes(run)}"
            yield Finding("snoozes", run.job, message, Level.WARNING, fix)
