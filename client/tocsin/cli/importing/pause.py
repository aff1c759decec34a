"""`tocsin import pause`: the first step of the way back."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import click

from tocsin._imports.job_files import instant_text
from tocsin._imports.plan import first_start
from tocsin._imports.report import LABEL
from tocsin.cli import _output
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.errors import NotFound
lazy from tocsin.client import Client


@click.command(short_help="Pause imported jobs, as the first step of back.sh.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option(
    "--exact", is_flag=True, help="For a job that is already paused, print when it was paused."
)
@global_options
@pass_settings
def pause(settings: Settings, /, *, names: Sequence[str], exact: bool) -> None:
    """Pause jobs, and print the instant up to which Tocsin has handled the times of each.

    An import's back.sh runs this, so that the old scheduler continues from that instant. For a job
    that is missing or already paused, it is the current time.

    \b
    Examples:
      tocsin import pause default/backup
    """
    with settings.client() as client:
        times = {name: instant_text(_pause(client, name, exact=exact)) for name in names}
    _output.show_object(
        settings,
        lambda: {"jobs": [{"job": name, "handledTime": time} for name, time in times.items()]},
        name="",
        text=lambda: _output.fields(times.items()),
    )


def _pause(client: Client, name: str, *, exact: bool) -> datetime:
    now = datetime.now(UTC)
    try:
        job = client.get_job(name)
    except NotFound:
        _output.note(f"warning: {name} does not exist in this cluster")
        return now
    if LABEL not in job.labels:
        _output.note(f"warning: {name} was not imported, so it is not paused: no label {LABEL}")
        return now
    if not job.paused or job.resume_time is not None:
        job = client.pause_job(name, hold=False, note="handed back to the old scheduler")
    elif not exact:
        # The old scheduler may have run it since, and an earlier instant would repeat that run.
        if job.occurrence_run_count:
            _output.note(f"warning: {name} was already paused; the times since then are left out")
        return now
    handled = job.mark_time or job.create_time or now
    if first := first_start(job.schedules):
        # The times before the handover belonged to the old scheduler.
        handled = max(handled, min(now, first - timedelta(seconds=1)))
    return handled
