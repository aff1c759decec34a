"""`tocsin cluster resume`: reviews what a paused restore will run, and starts dispatching."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from itertools import chain, groupby, islice
from typing import Any, NamedTuple

import click

from tocsin._display import with_later
from tocsin._safe_mode import SAFE_MODE_QUEUE
from tocsin._specs.times import shown_instant
from tocsin.cli import _handled, _output, _plan
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.errors import NotAllowed, NotFound
from tocsin.types import HandledJob, PauseCause, Queue, QueueKind, Run, RunCause
lazy from tocsin.client import Client

RUNS_READ_MAX = 10_000
JOBS_SHOWN = 50
DEPENDANTS_SHOWN = 20


class Period(NamedTuple):
    """The scheduled times of one waiting run."""

    first: datetime
    last: datetime
    time_count: int
    run: str
    is_new: bool  # It begins after the restore, so it cannot have run.


@dataclass
class Waiting:
    """The waiting runs of one job on one queue."""

    job: str
    queue: str
    first_due_time: datetime | None = None
    count: int = 0
    interrupted: int = 0  # leased in the backup
    triggered: int = 0  # that were due before the restore
    is_held: bool = False
    dependants: list[str] = field(default_factory=list)
    periods: list[Period] = field(default_factory=list)

    def __str__(self) -> str:
        verb, due = "keep holding" if self.is_held else "run", shown_instant(self.first_due_time)
        line = f"{verb} {self.job}: {self.count} waiting, first due {due}"
        return line + (f", {self.interrupted} leased in the backup" if self.interrupted else "")


@click.command(short_help="Review and end the pause of a restore.")
@click.option("--dry-run", is_flag=True, help="Show what would run without resuming.")
@_handled.option
@_plan.yes_option
@global_options
@pass_settings
def resume(settings: Settings, /, *, dry_run: bool, skip_until: datetime | None, yes: bool) -> None:
    """Show the runs that wait after tocsin restore, then resume their queues.

    The command prints its plan and asks; without a terminal it needs --yes. Queues that were paused
    for another reason stay paused, until their end time if they had one. Repeating the command is
    safe.

    With --skip-until, scheduled times are recorded as skipped and waiting runs are cancelled. They
    meet `needs`, and start only the `after` jobs that were stopped. Work that a pause or an unmet
    input may have stopped is not skipped, and the plan lists it.

    \b
    Examples:
      tocsin cluster resume --dry-run
      tocsin cluster resume
      tocsin cluster resume --skip-until 2026-11-30T14:05Z
    """
    with settings.client() as client:
        paused = client.list_queues(QueueKind.QUEUE, "paused=true")
        queues = [each for each in paused if each.paused_by is PauseCause.RESTORE]
        until = skip_until if queues else None
        found = _handled.skip(client, until, dry_run=True) if until else []
        skipped = [each for each in found if not each.left_reason]
        left = [each for each in found if each.left_reason]
        waiting, complete = _waiting(client, queues, skipped) if queues else ([], True)
        is_text = settings.output not in ("json", "yaml")
        _add_dependants(client, waiting[:JOBS_SHOWN] if is_text else waiting)
        steps = list(_steps(queues, waiting, complete=complete, skips=bool(skipped)))
        warnings = list(_warnings(queues, waiting, until))
        if until:
            steps[:0] = _handled.steps(skipped, left, until)
        elif queues:
            warnings += _handled.missed_warnings(client)
        elif skip_until:
            _output.note("warning: nothing is skipped, because --skip-until needs a paused restore")
        lines = steps
        if dry_run:
            for text in warnings:
                _output.note(f"warning: {text}")
        else:
            _plan.review(steps, yes=yes, warnings=warnings, required=True)
            lines = []
            if until:
                skipped = _handled.skip(client, until, dry_run=False)
                lines.append(f"skipped {_handled.total(skipped)}")
            lines += [_end_pause(client, queue) for queue in queues]
    text = "\n".join(map(_output.safe, lines)) or "no queue is paused by a restore"
    _output.show_object(
        settings,
        lambda: {
            "queues": [each.name for each in queues],
            "jobs": list(map(_json, waiting)),
            "complete": complete,
            **({"skipped": list(map(as_json, skipped))} if skip_until else {}),
            **({"notSkipped": {one.job: one.left_reason for one in left}} if skip_until else {}),
        },
        name=" ".join(each.name for each in queues),
        text=lambda: click.echo(text),
    )
    if dry_run:
        _output.note("dry run: nothing was changed")


def _earlier_pause(queue: Queue) -> tuple[datetime, str] | None:
    """The end and note of the pause that the restore replaced, unless it is over."""
    until = queue.earlier_resume_time
    return (until, queue.earlier_pause_note) if until and until > datetime.now(UTC) else None


def _end_pause(client: Client, queue: Queue) -> str:
    if queue.name == SAFE_MODE_QUEUE:
        client.delete_queue(queue.name)
        return "ended safe mode"
    if earlier := _earlier_pause(queue):
        until, note = earlier
        client.pause_queue(queue.name, note, until=until)
        return f"queue {queue.name} stays paused until {shown_instant(until)}"
    client.resume_queue(queue.name)
    return f"resumed queue {queue.name}"


def _waiting(
    client: Client, queues: Sequence[Queue], skipped: Sequence[HandledJob]
) -> tuple[list[Waiting], bool]:
    """The jobs with waiting runs, and whether every run was read."""
    names = {each.name for each in queues}
    restored = client.cluster_status().restored
    in_flight = set(restored.in_flight_runs if restored else ())
    restore_time = restored.restore_time if restored else None
    runs: Iterator[Run] = chain.from_iterable(
        client.list_runs("", f"state={state}") for state in ("RETRY_WAIT", "PENDING")
    )
    found: dict[tuple[str, str], Waiting] = {}
    seen: set[str] = set()  # A run can become pending between the two lists.
    for run in _handled.remaining(islice(runs, RUNS_READ_MAX), skipped):
        if run.queue in names and run.name not in seen:
            seen.add(run.name)
            job = run.name.rpartition("/")[0]
            own = found.setdefault((job, run.queue), Waiting(job, run.queue))
            own.count += 1
            own.interrupted += run.name in in_flight
            own.first_due_time = min(filter(None, (own.first_due_time, run.due_time)), default=None)
            if run.cause is RunCause.TRIGGER and run.due_time and restore_time:
                own.triggered += run.due_time <= restore_time
            if (first := run.covers_from_time) and (last := run.covers_to_time):
                is_new = restore_time is not None and first > restore_time
                own.periods.append(Period(first, last, run.covers_count, run.name, is_new))
    held = {job.name for job in client.list_jobs("", "paused=true") if job.held} if found else ()
    for own in found.values():
        own.is_held = own.job in held
    ordered = sorted(found.values(), key=lambda each: (-each.interrupted, each.job))
    return ordered, next(runs, None) is None


def _add_dependants(client: Client, waiting: Sequence[Waiting]) -> None:
    """Finds the jobs that each job's runs can start through `after`, directly or not."""
    below = cache(client.dependants_of)
    for each in waiting:
        for name in chain([each.job], islice(each.dependants, DEPENDANTS_SHOWN)):
            with suppress(NotFound, NotAllowed):
                each.dependants += [one for one in below(name) if one not in each.dependants]


def _steps(
    queues: Sequence[Queue], waiting: Sequence[Waiting], *, complete: bool, skips: bool
) -> Iterator[str]:
    for queue in queues:
        if queue.name == SAFE_MODE_QUEUE:
            yield "end safe mode: schedules catch up, which adds runs that are not listed here"
            continue
        earlier = _earlier_pause(queue)
        when = f" at {shown_instant(earlier[0])}, when its earlier pause ends" if earlier else ""
        count = with_later(queue.waiting_run_count, queue.deferred_run_count)
        yield f"resume queue {queue.name}{when}: {count} waiting" + " before the skip" * skips
    for each in waiting[:JOBS_SHOWN]:
        yield str(each)
        yield from _period_lines(each.periods)
        if each.triggered:
            yield f"  triggered: {each.triggered}, may have run before the restore"
        if each.dependants:
            more = " and more" * (len(each.dependants) > DEPENDANTS_SHOWN)
            yield f"  can start: {', '.join(each.dependants[:DEPENDANTS_SHOWN])}{more}"
    if len(waiting) > JOBS_SHOWN or not complete:
        yield "and more: tocsin run list --state pending --limit 0"


def _period_lines(periods: Sequence[Period]) -> Iterator[str]:
    """A line for each period of several times, and for each series of runs with one time each."""

    def line_of(period: Period) -> tuple[object, ...]:
        shared = (period.first, period.last) if period.time_count > 1 else ()
        return period.is_new, *shared

    for _, group in groupby(sorted(periods), line_of):
        alike = list(group)
        head = alike[0]
        span = " to ".join(map(shown_instant, sorted({head.first, alike[-1].last})))
        runs = "1 run" if len(alike) == 1 else f"{len(alike)} runs"
        covering = f" covering {head.time_count} times" if head.time_count > 1 else ""
        side = "after the restore" if head.is_new else "may have run before the restore"
        yield f"  {span}: {runs}{covering}, {side}"


def _warnings(
    queues: Sequence[Queue], waiting: Sequence[Waiting], until: datetime | None
) -> Iterator[str]:
    if not until and any(each.waiting_run_count for each in queues):
        text = "these runs may already have run after the backup; --skip-until TIME skips them"
        if any(each.name == SAFE_MODE_QUEUE for each in queues):
            text += ". Do not skip after tocsin backup extract: no run started after a failed entry"
        yield text
        if any(each.dependants for each in waiting):
            yield "tocsin run cancel also drops a run, but starts the jobs with `after: JOB:any`"
    if until and (
        kept := [one.job for one in waiting if any(p.first <= until for p in one.periods)]
    ):
        yield (
            f"some earlier times of {', '.join(kept[:JOBS_SHOWN])} still run, or wait for their "
            "inputs"
        )
    if idle := [each.name for each in queues if each.waiting_run_count and not each.worker_count]:
        yield f"no worker takes runs from {', '.join(idle)}; see tocsin token list --suspended"


def _json(waiting: Waiting) -> dict[str, Any]:
    due = waiting.first_due_time
    return {
        "job": waiting.job,
        "queue": waiting.queue,
        "waitingRunCount": waiting.count,
        "interruptedRunCount": waiting.interrupted,
        "dueTriggeredRunCount": waiting.triggered,
        "held": waiting.is_held,
        "dependants": waiting.dependants,
        "firstDueTime": due and _json_time(due),
        "periods": [
            {
                "run": each.run,
                "fromTime": _json_time(each.first),
                "toTime": _json_time(each.last),
                "timeCount": each.time_count,
            }
            for each in sorted(waiting.periods)
        ],
    }


def _json_time(time: datetime) -> str:
    return time.isoformat().replace("+00:00", "Z")
