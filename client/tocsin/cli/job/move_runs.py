"""`tocsin job move-runs`."""

from __future__ import annotations

from collections.abc import Mapping

import click

from tocsin._specs.job_stranded import moved_line
from tocsin.cli import _complete, _output
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.client import Client

REFUSED_SHOWN = 20


@click.command("move-runs")
@click.argument("name", shell_complete=_complete.jobs)
@click.option(
    "--current", is_flag=True, help="Apply any change, to all runs that have never started."
)
@global_options
@pass_settings
def move_runs(settings: Settings, /, *, name: str, current: bool) -> None:
    """Move a job's waiting runs to its current definition.

    With --current, every run that has never started is moved, and keeps its name, time, input and
    key. It takes the current defaults, and is cancelled if the calendars or `after` would not have
    created it. Runs that the definition cannot take are named and left unchanged, and the exit
    code is 1.

    Without it, only runs with an earlier queue or handler are moved, even if they wait for a retry.
    As with `tocsin run retry --current`, each keeps its name and gets a full set of attempts.

    \b
    Examples:
      tocsin job move-runs remind --current
      tocsin job move-runs billing/report
    """
    with settings.client() as client:
        if current:
            _update(settings, client, name)
            return
        count = client.move_runs(name)
    _show(settings, name, count, {})
    if not count:
        _output.note("note: for changes other than the queue or handler, add --current")


def _update(settings: Settings, client: Client, name: str) -> None:
    done = client.update_runs(name, progress=lambda count: _output.note(f"moved {count:,} so far"))
    details = {
        "refusedCount": done.refused_count,
        "refused": done.refused,
        "startedCount": done.started_count,
    }
    if done.unwanted_count:
        details |= {"unwantedCount": done.unwanted_count, "unwanted": done.unwanted}
    _show(settings, name, done.moved_count, details)
    for run, reason in list(done.unwanted.items())[:REFUSED_SHOWN]:
        _output.note(f"note: cancelled {run}: {reason}")
    if (others := done.unwanted_count - min(len(done.unwanted), REFUSED_SHOWN)) > 0:
        _output.note(f"note: cancelled {others} more, which the job would not have created")
    if done.started_count:
        _output.note(
            f"note: waiting runs that have started before, and are unchanged: {done.started_count}"
        )
    for run, reason in list(done.refused.items())[:REFUSED_SHOWN]:
        _output.note(f"error: {run} is unchanged: {reason}")
    if (others := done.refused_count - REFUSED_SHOWN) > 0:
        _output.note(f"error: and {others} more; -o json names {len(done.refused)}")
    if done.refused_count:
        click.get_current_context().exit(1)


def _show(settings: Settings, name: str, count: int, details: Mapping[str, object]) -> None:
    _output.show_object(
        settings,
        lambda: {"name": name, "movedCount": count, **details},
        name=name,
        text=lambda: click.echo(moved_line(name, count)),
    )
