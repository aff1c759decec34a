"""`tocsin job repair`: its options. _repair_undone.py plans, starts and follows the repair."""

from datetime import datetime

import click

from tocsin.cli import _complete, _plan
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._periods import range_options
from tocsin.cli.job import _repair_undone
from tocsin.errors import InvalidArgument


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@click.option("--run", metavar="RUN", default="", help="Repair only this run.")
@click.option("--gap", is_flag=True, help="Also run the times at which the job was deleted.")
@click.option("--relist", is_flag=True, help="List each run's parts again; skip finished ones.")
@range_options(
    "Repair only this period, with its unlisted times; a date means the job's day.", has_plan=True
)
@click.option("--dry-run", is_flag=True, help="Only print the plan.")
@_plan.yes_option
@click.option("--no-wait", is_flag=True, help="Exit as soon as the repair has started.")
@global_options
@pass_settings
def repair(
    settings: Settings,
    /,
    *,
    name: str,
    run: str,
    gap: bool,
    relist: bool,
    from_time: datetime | None,
    to_time: datetime | None,
    dry_run: bool,
    yes: bool,
    no_wait: bool,
) -> None:
    """Finish the undone work of a job, or of NAMESPACE/.

    It finishes what `tocsin job list --undone` shows, with the current definitions. It repeats no
    success and changes no idempotency key. A stuck attempt is stopped and retried. The jobs that
    follow then start. A run that has listed its parts keeps that list, unless you give --relist.
    With --run, it also restarts a run that hangs but does not count as stuck yet.

    With --from, it takes only the work of that period. It then also runs the failed, cancelled,
    skipped and missed times that are not listed, unless they were dismissed.

    The command reports until nothing more can run, and exits with 10 if work then remains. The
    repair continues in the cluster if you interrupt it, and is safe to repeat.

    \b
    Examples:
      tocsin job repair pay/bill
      tocsin job repair pay/ --dry-run
      tocsin job repair pay/bill --run pay/bill/20261129T010000Z
      tocsin job repair data/ --from 2026-11-01 --through 2026-11-07
    """
    if from_time is None and to_time is not None:
        raise click.UsageError("give --from, the first time to repair")
    if from_time is not None and run:
        raise click.UsageError("--run names one run; leave out --from")
    if from_time and to_time and to_time < from_time:
        raise click.UsageError("--from is after the end of the range")
    work = _repair_undone.Work(name, run, gap, relist, from_time, to_time)
    try:
        _repair_undone.repair(settings, work, dry_run=dry_run, yes=yes, no_wait=no_wait)
    except InvalidArgument as error:
        if error.field == "from_time":  # Only the cluster can judge it, by its own clock and jobs.
            error.field = "--from"
            error.message = error.message.removeprefix("from_time: ")
        raise
