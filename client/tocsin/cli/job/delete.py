"""`tocsin job delete`, by name or by filter."""

from __future__ import annotations

from collections.abc import Sequence

import click

from tocsin._specs.job_owners import delete_warnings
from tocsin.cli import _complete, _output
from tocsin.cli._names import parent_of
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli.job.control import needed_by
from tocsin.client import Client
from tocsin.errors import TocsinError

DEPENDANTS_SHOWN = 5


@click.command(short_help="Delete jobs.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=_complete.jobs)
@click.option(
    "--cancel-running",
    is_flag=True,
    help="Cancel active runs. Without this, a job with active runs is not deleted.",
)
@click.option(
    "--yes", is_flag=True, help="Do not ask for confirmation if other jobs depend on the job."
)
@global_options
@pass_settings
def delete(settings: Settings, /, *, names: Sequence[str], cancel_running: bool, yes: bool) -> None:
    """Delete jobs in the order given, stopping at the first error.

    Asks for confirmation if a remaining job depends on a deleted one through --after or --needs.

    \b
    Examples:
      tocsin job delete hello
      tocsin job delete billing/report --cancel-running
    """
    with settings.client() as client:
        gone = {parent_of(name) for name in names}
        for name in names:
            left = [each for each in client.dependants_of(name) if each not in gone]
            if left:
                _refuse_or_warn(client, name, left, yes=yes)
            warnings = _owner_warnings(client, name)
            client.delete_job(name, cancel_active_runs=cancel_running)
            _output.note(f"deleted {name}")
            for warning in warnings:
                _output.note(f"warning: {warning}")


def _owner_warnings(client: Client, name: str) -> list[str]:
    try:
        return delete_warnings(client.get_job(name))
    except TocsinError:  # Deleting the job reports the error.
        return []


def _refuse_or_warn(client: Client, name: str, dependants: Sequence[str], *, yes: bool) -> None:
    """Warns about the jobs that depend on one. Asks on a terminal, and otherwise needs `--yes`."""
    shown = dependants[:DEPENDANTS_SHOWN]
    needing = [each for each in shown if parent_of(name) in needed_by(client, each)]
    following = [each for each in shown if each not in needing]
    more = f" and {len(dependants) - len(shown)} more" if len(dependants) > len(shown) else ""
    names = ", ".join(following) + more
    question = f"delete {name} anyway?"
    if needing:
        waiting = ", ".join(needing) + ("" if following else more)
        _output.note(
            f"warning: each run of {waiting} will wait for {name} and then fail; remove that need"
        )
    if following and yes:
        _output.note(f"warning: {name} will no longer trigger {names}")
    elif following:
        question = f"{names} would no longer be triggered; {question}"
    if not yes:
        _output.confirm(question, refusal=f"{question} pass --yes to confirm")
