"""`tocsin job pause` and `resume`, which also print what is held or starts now."""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime

import click

from tocsin._deploy.undo import job_resume_warnings
from tocsin._display import covering
from tocsin.calendar import OnExcluded
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._values import check_silent, silent_option, until_option
from tocsin.cli.job._summary import summary
from tocsin.types import Job

_names = click.argument(
    "names", nargs=-1, required=True, metavar="NAME...", shell_complete=_complete.jobs
)


@click.command()
@_names
@click.option(
    "--hold/--schedule-only",
    default=True,
    help="Also keep triggers, waiting runs, timers, retries and runs created by --after from "
    "starting, or let them start.  [default: hold]",
)
@until_option
@silent_option
@click.option("--note", default="", help="Reason for the pause, shown with the job.")
@global_options
@pass_settings
def pause(
    settings: Settings,
    /,
    *,
    names: Sequence[str],
    hold: bool,
    until: datetime | None,
    silent: bool,
    note: str,
) -> None:
    """Pause jobs, in the order given, stopping at the first error.

    Nothing starts until the resume, and running attempts continue. Triggers are accepted, and wait.
    To start one run during the pause, use `tocsin job trigger --ignore-pause`.

    \b
    Examples:
      tocsin job pause hello --note 'ann: database upgrade'
      tocsin job pause extract load --until +2h --silent
    """
    check_silent(silent=silent, until=until)
    with settings.client() as client:

        def change(name: str) -> tuple[Job, list[str]]:
            job = client.pause_job(name, note=note, hold=hold, until=until, silent=silent)
            return job, list(_after_pause(job, hold=hold))

        _change_each(settings, names, "paused", change)


@click.command()
@_names
@click.option(
    "--skip",
    is_flag=True,
    help="Skip the scheduled times that came due, and cancel the waiting runs of scheduled times. "
    "Timers, triggered runs and their followers are kept.",
)
@global_options
@pass_settings
def resume(settings: Settings, /, *, names: Sequence[str], skip: bool) -> None:
    """Resume jobs, in the order given, stopping at the first error.

    Waiting runs start, and the misfire policy applies to the occurrences that came due during the
    pause. If an edit has skipped some, the command names the repair that runs them.

    \b
    Examples:
      tocsin job resume hello
      tocsin job resume extract load --skip
    """
    with settings.client() as client:

        def change(name: str) -> tuple[Job, list[str]]:
            before = client.get_job(name)
            outdated = [] if skip else job_resume_warnings(client, before)
            job = client.resume_job(name, skip=skip)
            return job, [*_after_resume(before, job, skip=skip), *outdated, *job.warnings]

        _change_each(settings, names, "resumed", change)


def _change_each(
    settings: Settings,
    names: Sequence[str],
    verb: str,
    change: Callable[[str], tuple[Job, list[str]]],
) -> None:
    """Prints each job as it is changed. In JSON and YAML, several jobs are one list."""
    as_list = len(names) > 1 and settings.output in ("json", "yaml")
    changed: list[Job] = []
    try:
        for name in names:
            if name.endswith("/"):
                command = f"tocsin namespace {click.get_current_context().command.name} {name[:-1]}"
                raise click.UsageError(f"{name} is a namespace; use: {command}")
            job, notes = change(name)
            changed.append(job)
            if not as_list:
                _show(settings, job, verb)
            for note in notes:
                _output.note(f"{job.name}: {note}")
    finally:
        if as_list and changed:
            _output.show_list(
                settings, changed, (), to_json=as_json, name=lambda job: job.name, empty=""
            )


def _show(settings: Settings, job: Job, verb: str) -> None:
    _output.show_object(
        settings,
        lambda: as_json(job),
        name=job.name,
        text=lambda: click.echo(f"{verb} {job.name}: {summary(job)}"),
    )


def _after_pause(job: Job, *, hold: bool) -> Iterator[str]:
    if not job.held:
        return
    if not hold:
        yield "--schedule-only was ignored, because only a resume lets the waiting runs start"
    elif not job.holds_triggers:
        yield "warning: a trigger for now still starts; pause again after finalizing the upgrade"
    if job.held_run_count:
        yield f"holding {_counted(job.held_run_count, 'waiting run')}"
    if others := job.active_run_count - job.held_run_count:
        yield f"{_counted(others, 'other run')} not finished; running attempts continue"


def _after_resume(before: Job, after: Job, *, skip: bool) -> Iterator[str]:
    parts = []
    count = before.held_run_count if after.skipped_run_count is None else after.skipped_run_count
    if count:
        timers = f" ({_counted(after.skipped_timer_count, 'timer')} that had come due)"
        parts.append(_counted(count, "waiting run") + timers * bool(after.skipped_timer_count))
    if 0 < before.catchup_run_count < before.catchup_count and not skip:
        parts.append(f"{covering(before.catchup_run_count, before.catchup_count)} from the pause")
    elif before.catchup_count:
        parts.append(f"{_counted(before.catchup_count, 'occurrence')} from the pause")
    may_delay = before.exclusions and before.on_excluded is OnExcluded.NEXT
    starting = "starting when its calendars allow" if may_delay else "starting now"
    if parts:
        yield f"{'skipped' if skip else starting}: {' and '.join(parts)}"
    elif not before.paused:
        yield "was not paused"
    if (released := before.held_run_count - count) > 0:
        yield f"starting now: {_counted(released, 'waiting run')}, which --skip does not cancel"


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
