"""`tocsin import celery`."""

import shlex
from datetime import UTC, datetime
from typing import Any

import click

from tocsin._imports.celery import import_schedule
from tocsin.cli import _output
from tocsin.cli._files import BadInput
from tocsin.cli._options import Settings
from tocsin.cli.importing import _shared
from tocsin.workers.celery import CeleryError, load_app


@click.command()
@click.argument("app")
@_shared.import_options
def celery(settings: Settings, /, *, app: str, **options: Any) -> None:
    """Write a job file for each entry of a Celery application's beat_schedule.

    APP is what you pass to `celery -A`. This command imports it and its task modules, which runs
    their code, so use it in the application's environment. It does not connect to the broker.
    The entries in django-celery-beat's database are read too.

    If a setting is refused, the command writes no files and exits with 4, unless it has --partial.

    \b
    Examples:
      tocsin import celery shop --dry-run
      tocsin import celery shop.celery:app --queue beat --start +2h
    """
    _output.note(f"note: loading {app}, which runs its code")
    try:
        loaded = load_app(app)
        found = import_schedule(loaded, app, now=datetime.now(UTC))
    except CeleryError as error:
        raise BadInput(str(error)) from error
    queue = f" --queue {options['queue']}" if options["queue"] else ""
    notes = [
        f"start a worker that sends the tasks: tocsin worker celery {shlex.quote(app)}{queue}",
        "a run succeeds when its task is sent; your Celery workers still run the task",
    ]
    has_cleanup = any(each.name == "celery.backend_cleanup" for each in found)
    if loaded.conf.result_backend and loaded.conf.result_expires and not has_cleanup:
        notes.append(
            "beat also deletes expired results from database and file backends; if you stop it, "
            "add an entry for the task celery.backend_cleanup and import again"
        )
    _shared.finish(settings, "celery", found, options, notes=notes)
