"""`tocsin import`: imports the jobs of other schedulers."""

import click

from tocsin.cli._lazy import LazyGroup
from tocsin.cli._options import global_options

_COMMANDS = {
    "celery": ("tocsin.cli.importing.celery", "Import the schedule of Celery beat."),
    "celery-rows": (
        "tocsin.cli.importing.celery_rows:celery_rows",
        "Disable or enable django-celery-beat's entries.",
    ),
    "check": ("tocsin.cli.importing.check", "Check that one scheduler runs each imported job."),
    "crontab": ("tocsin.cli.crontab:import_", "Create a job for each crontab entry."),
    "kubernetes": ("tocsin.cli.importing.kubernetes", "Import Kubernetes CronJobs."),
    "pause": ("tocsin.cli.importing.pause", "Pause imported jobs, as the first step of back.sh."),
    "systemd": ("tocsin.cli.importing.systemd", "Import systemd timers."),
}


@click.group("import", cls=LazyGroup, lazy=_COMMANDS)
@global_options
def import_() -> None:
    """Import the jobs of another scheduler.

    `crontab` creates the jobs in the cluster; it is the same command as `tocsin crontab import`.
    The other imports write job files and need no cluster. They report each setting as same,
    different or refused. Review the files, store them with `tocsin job apply`, stop the old jobs
    with the script that the import writes, and confirm the result with `check`.

    \b
    Examples:
      tocsin import crontab mycrontab --dry-run
      tocsin import systemd /etc/systemd/system --dry-run
      tocsin import celery shop --start +2h
      tocsin import check imported
    """
