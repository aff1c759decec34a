"""`tocsin import celery-rows`: the handover's step for django-celery-beat."""

from collections.abc import Sequence
from datetime import datetime

import click

from tocsin._imports import celery_rows as stored
from tocsin.cli._files import BadInput
from tocsin.cli._options import global_options
from tocsin.workers.celery import CeleryError, load_app


@click.command("celery-rows", short_help="Disable or enable django-celery-beat's entries.")
@click.argument("app")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option("--enable", is_flag=True, help="Enable them. Write each as LAST_RUN_TIME=NAME.")
@global_options
def celery_rows(*, app: str, names: Sequence[str], enable: bool) -> None:
    """Disable entries in django-celery-beat's database. An import's stop.sh and back.sh run this.

    \b
    Examples:
      tocsin import celery-rows shop digest
      tocsin import celery-rows shop --enable 2027-01-01T07:00Z=digest
    """
    wanted = dict(_timed(name) if enable else (name, None) for name in names)
    try:
        load_app(app)
        rows = stored.read_rows()
        for name in wanted.keys() & rows.keys():
            stored.switch(rows[name], wanted[name])
    except CeleryError as error:
        raise BadInput(str(error)) from error
    if missing := sorted(wanted.keys() - rows.keys()):
        raise BadInput(f"django-celery-beat has no entry named {', '.join(map(repr, missing))}")


def _timed(word: str) -> tuple[str, datetime | None]:
    time, _, name = word.partition("=")
    try:
        return name, datetime.fromisoformat(time)
    except ValueError:
        raise click.UsageError(f"expected LAST_RUN_TIME=NAME, got {word!r}") from None
