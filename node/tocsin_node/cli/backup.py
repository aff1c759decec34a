"""`tocsin backup`: offline work on backup files, done by `tocsin_node.recovery.backups`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

import click

from tocsin.cli import _output
from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import Settings, output_option, pass_settings
from tocsin_node.recovery import backups

_T = TypeVar("_T")


@click.group()
def backup() -> None:
    """Check a backup file, or make one from a stopped node.

    To back up a running cluster, use tocsin cluster backup.

    \b
    Examples:
      tocsin backup check monday.tocsin
      tocsin backup extract data/n1 from-n1.tocsin
    """


@backup.command(short_help="Check that a backup file can be restored.")
@click.argument("file", type=READABLE_FILE)
@output_option
@pass_settings
def check(settings: Settings, /, *, file: Path) -> None:
    """Verify the checksums of FILE, load its state and print a summary.

    This needs as much memory as a node. Exit code: 0 if FILE can be restored, 1 if not.

    \b
    Examples:
      tocsin backup check monday.tocsin
    """
    _show(settings, file, _call(backups.check, file))


@backup.command(short_help="Make a backup from a stopped node's data directory.")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@output_option
@pass_settings
def extract(settings: Settings, /, *, directory: Path, file: Path, force: bool) -> None:
    """Write the state in a stopped node's DIRECTORY to FILE, without changing the directory.

    FILE includes every write that reached this node, committed or not. It lacks writes that only
    other nodes stored. Among several survivors, choose the highest term, then the highest entry.

    \b
    Examples:
      tocsin backup extract data/n1 from-n1.tocsin
    """
    if str(file) == "-":
        raise click.UsageError("a backup cannot be written to stdout: give a path")
    if file.exists() and not force:
        raise click.ClickException(f"{file} exists; --force replaces it")
    for warning in _call(backups.extract, directory, file):
        _output.note(f"warning: {warning}")
    _show(settings, file, _call(backups.check, file))
    _output.note("it includes every write that reached this node, even if it was not committed")


def _call(function: Callable[..., _T], *paths: Path) -> _T:
    try:
        return function(*paths)
    except backups.ERRORS as error:
        raise click.ClickException(str(error)) from error


def _show(settings: Settings, file: Path, found: backups.Contents) -> None:
    time = f"{datetime.fromtimestamp(found.time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
    line = (
        f"{file}: valid backup of cluster {found.cluster_id} as of {time}; term {found.term}, "
        f"entry {found.index}, jobs: {found.job_count}, runs: {found.run_count}"
    )
    _output.show_object(
        settings,
        lambda: {
            "file": str(file),
            "clusterId": found.cluster_id,
            "clusterTime": time,
            "term": str(found.term),
            "index": str(found.index),
            "schema": found.schema,
            "jobCount": str(found.job_count),
            "runCount": str(found.run_count),
            "sizeBytes": str(found.size_bytes),
            "sha256": found.sha256,
        },
        name=str(file),
        text=lambda: click.echo(_output.safe(line)),
    )
