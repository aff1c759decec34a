"""`tocsin import check`: compares the old scheduler with the cluster, and changes neither."""

import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import click

from tocsin._imports import celery_rows, kubernetes_handover, plan
from tocsin._imports.handover import OldState, Probe, ProbeError
from tocsin._imports.plan import Plan, Step
from tocsin._imports.report import LABEL
from tocsin._imports.systemd import handover as systemd_handover
from tocsin._input.files import folder_entries
from tocsin._specs.times import shown_instant
from tocsin.cli import _output, _problems
from tocsin.cli._files import HANDOVER_FOLDER, BadInput, file_errors
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.errors import NotAllowed
from tocsin.types import Job, QueueKind, WorkerInfo
lazy from tocsin.client import Client

Outcome = Literal["ok", "both", "neither", "old", "tocsin", "unknown"]

EXIT_NOT_CONFIRMED = 9  # as for `tocsin job diff`

_PROBES: dict[str, Probe] = {
    "celery": celery_rows.probe,
    "systemd": systemd_handover.probe,
    "kubernetes": kubernetes_handover.probe,
}
_MEANINGS: dict[Outcome, str] = {
    "ok": "ok",
    "both": "run by both",
    "neither": "run by neither",
    "old": "only in the old scheduler",
    "tocsin": "only in Tocsin",
    "unknown": "unknown",
}


@dataclass(frozen=True)
class _NewState:
    """`scheduled`: Tocsin creates runs. `live`: they would also start; None if that is unknown."""

    scheduled: bool
    live: bool | None
    detail: str
    job: Job | None = None


@dataclass(frozen=True)
class _Row:
    job: str
    result: Outcome
    old: str
    tocsin: str


@click.command(short_help="Check that one scheduler runs each imported job.")
@click.argument("folder", type=click.Path(path_type=Path), default="imported", metavar="[DIR]")
@click.option("--back", is_flag=True, help="Expect the old scheduler to run the jobs.")
@click.option(
    "--applied",
    is_flag=True,
    help="Check only that the jobs with a handover time are applied and not paused.",
)
@global_options
@pass_settings
def check(settings: Settings, /, *, folder: Path, back: bool, applied: bool) -> None:
    """Check that each old job is stopped and that its replacement is live. Changes nothing.

    DIR is the import's --out directory, `imported` by default, or one handover in its .handover
    directory. Run this where you ran stop.sh. For Celery it loads the application, which runs its
    code. Exits with 9 unless every job is confirmed.

    \b
    Examples:
      tocsin import check
      tocsin import check imported/.handover/systemd-web1 --back
    """
    if back and applied:
        raise click.UsageError("pass --back or --applied, not both")
    handover = _read(folder)
    with settings.client() as client:
        new = _new_states(client, handover)
    now = datetime.now(UTC)
    if applied:
        rows = [_applied_row(*each) for each in zip(handover.steps, new, strict=True)]
    else:
        rows = [
            _row(step, old, state, now, back=back)
            for step, old, state in zip(handover.steps, _old_states(handover), new, strict=True)
        ]
    problems = [row for row in rows if row.result != "ok"]
    if settings.output == "name":
        click.echo("".join(f"{_output.safe(row.job)}\n" for row in problems), nl=False)
    else:
        _output.show_object(
            settings,
            lambda: {"ok": not problems, "jobs": [asdict(row) for row in rows]},
            name="",
            text=lambda: _print(rows, rows if settings.output == "wide" else problems),
        )
    if problems:
        click.get_current_context().exit(EXIT_NOT_CONFIRMED)


@file_errors()
def _read(folder: Path) -> Plan:
    if os.path.exists(folder / plan.FILE):
        return plan.read_plan(folder)
    parent = folder / HANDOVER_FOLDER
    entries = folder_entries(parent) if os.path.isdir(parent) else []
    found = [each for each in entries if os.path.exists(each / plan.FILE)]
    if not found:
        raise BadInput(f"{folder} has no handover; name the --out directory of an import")
    if len(found) > 1:
        raise BadInput(f"{folder} has several handovers; name one: {', '.join(map(str, found))}")
    return plan.read_plan(found[0])


def _old_states(handover: Plan) -> Sequence[OldState]:
    try:
        if handover.source not in _PROBES:
            raise ProbeError(f"the state of {handover.source} cannot be read")
        return _PROBES[handover.source]([step.old.probe for step in handover.steps])
    except ProbeError as error:
        return [OldState(None, str(error))] * len(handover.steps)


def _new_states(client: Client, handover: Plan) -> list[_NewState]:
    namespaces = sorted({step.job.partition("/")[0] for step in handover.steps})
    jobs = {job.name: job for each in namespaces for job in client.list_jobs(each)}
    try:
        workers = [worker for worker in client.list_workers() if not worker.draining]
        # A job reports such a pause only once a run waits for it.
        paused = {
            (kind, each.name)
            for kind in (QueueKind.QUEUE, QueueKind.NAMESPACE)
            for each in client.list_queues(kind, "paused=true")
        }
    except NotAllowed:
        workers, paused = None, set()
    states = []
    for step in handover.steps:
        job = jobs.get(step.job)
        if job is None:
            states.append(_NewState(False, False, "not applied"))
        elif job.labels.get(LABEL) != handover.source:
            states.append(_NewState(False, None, "another job has this name"))
        else:
            gates = {(QueueKind.QUEUE, job.queue), (QueueKind.NAMESPACE, step.job.split("/")[0])}
            pauses = [f"{kind.lower()} {name} is paused" for kind, name in sorted(gates & paused)]
            state = _new_state(job, workers, ", ".join(pauses))
            if state.scheduled and (start := _late_start(step, job)):
                detail = f"it starts only at {shown_instant(start)}, later than imported"
                state = _NewState(True, False, detail)
            states.append(replace(state, job=job))
    return states


def _late_start(step: Step, job: Job) -> datetime | None:
    """The stored start, if it leaves out the first planned time, as after an earlier import."""
    start = plan.first_start(job.schedules)
    if start and step.start_time and step.deadline and not job.occurrence_run_count:
        return start if start > max(step.start_time, step.deadline) else None
    return None


def _new_state(job: Job, workers: Sequence[WorkerInfo] | None, pause: str) -> _NewState:
    if job.paused and job.resume_time:
        return _NewState(True, False, f"paused until {shown_instant(job.resume_time)}")
    if job.paused:
        return _NewState(False, False, "paused")
    if job.next_fire_time is None and not (job.occurrence_run_count or job.fixed_delay):
        return _NewState(False, False, "it has no next time")
    # A job that its own run holds up has been handed over, and the workers are checked below.
    problems = (
        each for each in _problems.blocking(job) if each.run_count or each.cause != "no_worker"
    )
    causes = (each.message for each in problems if each.cause not in ("held_up", "blocked"))
    if blocked := pause or next(causes, ""):
        return _NewState(True, False, blocked)
    if workers is None:
        return _NewState(True, None, "you may not list the workers and queues")
    if not any(job.handler in each.handlers and job.queue in each.queues for each in workers):
        return _NewState(True, False, f"no worker offers {job.handler} on queue {job.queue}")
    if job.next_fire_time is None:
        is_running = job.fixed_delay and not job.finished
        return _NewState(True, True, "running" if is_running else "its schedule has ended")
    return _NewState(True, True, f"next at {shown_instant(job.next_fire_time)}")


def _row(step: Step, old: OldState, new: _NewState, now: datetime, *, back: bool) -> _Row:
    result = _outcome(step, old, new, back=back)
    detail = old.detail
    if result == "ok" and new.live and (until := _left_out(step, old, new, now)):
        result = "neither"
        detail += f", too early for the times up to {shown_instant(until)}"
    elif result == "both" and not back and step.deadline and now < step.deadline:
        detail += f"; stop.sh must stop it before {shown_instant(step.deadline)}"
    return _Row(step.job, result, detail, new.detail)


def _left_out(step: Step, old: OldState, new: _NewState, now: datetime) -> datetime | None:
    """The end of the times that a stopped old job should still have run, if there are any."""
    until = step.last_time or step.stop_time  # The times of an interval are unknown.
    if until and now < until:
        return until
    if step.last_time and old.started_until and new.job and not new.job.occurrence_run_count:
        return step.last_time if old.started_until < step.last_time else None
    return None


def _applied_row(step: Step, new: _NewState) -> _Row:
    """A missing worker does not count, because the runs wait for one."""
    is_ready = new.job and new.scheduled and not new.job.paused and not _late_start(step, new.job)
    result: Outcome = "ok" if is_ready or not step.deadline else "old"
    return _Row(step.job, result, "not checked", new.detail)


def _outcome(step: Step, old: OldState, new: _NewState, *, back: bool) -> Outcome:
    if old.running and new.scheduled:
        return "both"  # Runs that wait for a worker start later.
    if old.running is None or new.live is None:
        return "unknown"
    if old.running:
        return "ok" if back else "old"
    if new.live:
        return "tocsin" if back else "ok"
    is_paused = new.job is not None and new.job.paused
    stays_off = step.paused and not new.scheduled and (back or is_paused)
    return "ok" if stays_off else "neither"


def _print(rows: Sequence[_Row], shown: Sequence[_Row]) -> None:
    if shown:
        _output.table(
            ["JOB", "RESULT", "OLD SCHEDULER", "TOCSIN"],
            [[row.job, row.result, row.old, row.tocsin] for row in shown],
        )
    counts = Counter(row.result for row in rows)
    parts = [f"{counts[each]} {text}" for each, text in _MEANINGS.items() if counts[each]]
    click.echo(", ".join(parts) or "no imported job has a schedule")
