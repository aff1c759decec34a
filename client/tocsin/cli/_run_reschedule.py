"""`tocsin run reschedule`: changes when a triggered run is due."""

from datetime import datetime, timedelta

import click

from tocsin._specs.relative_times import RelativeTime
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _due_time, _output
from tocsin.cli._json import as_json
from tocsin.cli._names import resolve_run
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._values import DURATION, key_option, usage_errors


@click.command(short_help="Move a delayed run, or start it now.")
@click.argument("name", metavar="RUN", shell_complete=_complete.jobs_and_runs)
@key_option
@click.option("--now", is_flag=True, help="Make the run due now, or end its backoff.")
@_due_time.at_option
@click.option(
    "--delay", type=DURATION, metavar="DURATION", help="Run this long from now, at most 366d."
)
@global_options
@pass_settings
@usage_errors()
def reschedule(
    settings: Settings,
    /,
    *,
    name: str,
    key: str | None,
    now: bool,
    at: datetime | RelativeTime | None,
    delay: timedelta | None,
) -> None:
    """Change when a triggered run is due. It keeps its name and arguments.

    --now also starts the next attempt of any run that waits for a retry. Otherwise, a run that has
    started or finished is refused. A pause of its job still applies. With --key, name the job.

    \b
    Examples:
      tocsin run reschedule remind/manual-order-7 --delay 3h
      tocsin run reschedule remind --key order-7 --now
    """
    if now + (at is not None) + (delay is not None) != 1:
        raise click.UsageError("give one of --now, --at and --delay")
    at, delay = _due_time.time_or_delay(at, delay)
    with settings.client() as client:
        if key is not None:
            name = resolve_run(client, name, key=key)
        run = client.reschedule_run(name, at=at, delay=0 if now else delay)
    _due_time.warn_if_past(at, run)

    def show() -> None:
        assert run.due_time is not None
        if run.attempts:
            click.echo(f"the next attempt of {run.name} is due now")
        else:
            click.echo(f"{run.name} is due at {shown_instant(run.due_time)}")
        if now and run.state_reason:
            _output.note(f"note: {run.state_reason}")

    _output.show_object(settings, lambda: as_json(run), name=run.name, text=show)
