"""`tocsin import`: writes job files from the definitions of other schedulers."""

from __future__ import annotations

import click

from tocsin.cli._lazy import LazyGroup
from tocsin.cli._options import global_options

_COMMANDS = {
    "celery": ("tocsin.cli.importing.celery", "Import the schedule of Celery beat."),
    "kubernetes": ("tocsin.cli.importing.kubernetes", "Import Kubernetes CronJobs."),
    "systemd": ("tocsin.cli.importing.systemd", "Import systemd timers."),
}


@click.group("import", cls=LazyGroup, lazy=_COMMANDS)
@global_options
def import_() -> None:
    """Write job files from the definitions of another scheduler.

    No cluster is needed. Each setting is reported as same, different or refused. Review the files,
    then store them with `tocsin job apply`. For crontabs, use `tocsin crontab import`.

    \b
    Examples:
      tocsin import systemd /etc/systemd/system --dry-run
      tocsin import celery shop --start +2h
    """
