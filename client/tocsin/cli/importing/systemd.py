"""`tocsin import systemd`."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import click

from tocsin._imports.report import LEASE, LONGEST_ATTEMPT
from tocsin._imports.systemd.timer import import_timers
from tocsin._specs.errors import SpecError
from tocsin._specs.times import known_zone
from tocsin.cli._files import file_errors
from tocsin.cli._options import Settings
from tocsin.cli.importing import _shared
from tocsin.crontab import machine_zone


@click.command()
@click.argument("paths", nargs=-1, required=True, metavar="PATH...")
@click.option(
    "--tz",
    type=_shared.ZONE,
    help="Time zone of the timers' host.  [default: this machine's, if it is known]",
)
@click.option(
    "--systemctl",
    is_flag=True,
    help="Start each service with systemctl, which keeps its sandboxing and conditions.",
)
@_shared.import_options
def systemd(
    settings: Settings, /, *, paths: Sequence[str], systemctl: bool, **options: Any
) -> None:
    """Write a job file for each systemd timer. A PATH is a .timer file or a directory.

    Each timer's service and drop-ins are read too. Nothing in them is executed. If a setting is
    refused, the command writes no files and exits with 4, unless it has --partial.

    \b
    Examples:
      tocsin import systemd /etc/systemd/system --dry-run
      tocsin import systemd backup.timer --tz Europe/Berlin --start 'tomorrow 12:00'
      tocsin import systemd /lib/systemd/system/fstrim.timer --systemctl
    """
    zone = options["tz"] or _known_machine_zone()
    with file_errors():
        found = import_timers(paths, zone=zone, now=datetime.now(UTC), systemctl=systemctl)
    users = {each.job.get("user") for each in found if each.verdict != "refused"}
    allowed = "".join(f" --allow-user {user}" for user in sorted(filter(None, users)))
    notes = [
        f"start a worker{' as root' if allowed else ''}: tocsin worker shell{allowed}",
        "each time runs once, on one worker of the job's queue, not on every host",
        f"an attempt is stopped after {LONGEST_ATTEMPT} at most, or if most nodes are down for "
        f"longer than its lease of {LEASE}",
    ]
    _shared.finish(settings, "systemd", found, options, notes=notes)


def _known_machine_zone() -> str | None:
    zone = machine_zone()
    try:
        known_zone(zone or "")
    except SpecError:
        return None
    return "UTC" if zone == "Etc/UTC" else zone
