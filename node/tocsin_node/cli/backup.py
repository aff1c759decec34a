"""`tocsin backup`: work on backup files, done by `tocsin_node.recovery.backups`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import click

from tocsin.cli import _output
from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import Settings, output_option, pass_settings
from tocsin_node.cli.restore_jobs import restore_jobs
from tocsin_node.recovery import backups
from tocsin_node.shards.backup import files
from tocsin_node.shards.backup.survey import PartSummary

MERGED_MAX = 256  # files

_T = TypeVar("_T")


@click.group()
def backup() -> None:
    """Check a backup, extract one, or bring back deleted jobs.

    To back up a running cluster, use tocsin cluster backup.

    \b
    Examples:
      tocsin backup check monday.tocsin
      tocsin backup extract data/n1 from-n1.tocsin
    """


backup.add_command(restore_jobs)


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
    _show(settings, file, _call(files.check, file))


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

    The directories of the node's shards, which are next to DIRECTORY, are included. Combine the
    files of several survivors with tocsin backup merge. Exit code: 1 if FILE lacks a shard.

    \b
    Examples:
      tocsin backup extract data/n1 from-n1.tocsin
    """
    _check_target(file, force=force)
    for warning in _call(files.extract, directory, file):
        _output.note(f"warning: {warning}")
    _show(settings, file, _call(files.check, file))
    _output.note("it includes every write that reached this node, even if it was not committed")


@backup.command(short_help="Combine the newest part of each shard from several backups.")
@click.argument("sources", nargs=-1, required=True, type=READABLE_FILE)
@click.option(
    "--to",
    "file",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="File to write.",
)
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@output_option
@pass_settings
def merge(settings: Settings, /, *, sources: tuple[Path, ...], file: Path, force: bool) -> None:
    """Combine up to 256 backups of a sharded cluster into FILE.

    For each shard, it takes the part with the highest term, then the highest entry. A source can
    also be a file from a shard's snapshots directory. Exit code: 1 if FILE still lacks a shard.

    \b
    Examples:
      tocsin backup merge from-n1.tocsin from-n2.tocsin --to merged.tocsin
    """
    if len(sources) > MERGED_MAX:
        raise click.UsageError(f"at most {MERGED_MAX} files can be merged at once")
    _check_target(file, force=force)
    for shard, source in _call(files.merge, sources, file).items():
        _output.note(f"shard {shard}: from {source}")
    _show(settings, file, _call(files.check, file))


def _check_target(file: Path, *, force: bool) -> None:
    if str(file) == "-":
        raise click.UsageError("a backup cannot be written to stdout: give a path")
    if file.exists() and not force:
        raise click.ClickException(f"{file} exists; --force replaces it")


def _call(function: Callable[..., _T], *paths: object) -> _T:
    try:
        return function(*paths)
    except backups.ERRORS as error:
        raise click.ClickException(str(error)) from error


def _show(settings: Settings, file: Path, checked: files.Checked) -> None:
    """Prints the summary, and fails if the backup lacks a shard."""
    found, time = checked.contents, _time(checked.contents.time_ms)
    position = f"term {found.term}, entry {found.index}"
    lines = [
        f"{file}: {'incomplete' if checked.missing else 'valid'} backup of cluster "
        f"{found.cluster_id} as of {time}; "
        f"{f'shards: {len(checked.parts)}' if checked.parts else position}, "
        f"jobs: {found.job_count}, runs: {found.run_count}",
        *map(_part_line, checked.parts),
    ]
    of_shards = {
        "shards": list(map(_part_json, checked.parts)),
        "missingShards": list(checked.missing),
        "lostNamespaces": list(checked.lost),
    }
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
            **(of_shards if checked.parts else {}),
        },
        name=str(file),
        text=lambda: click.echo("\n".join(map(_output.safe, lines))),
    )
    for name in checked.lost:
        _output.note(f"warning: namespace {name} has no complete copy, and would be restored empty")
    if checked.missing:
        raise click.ClickException(
            f"{file} lacks shard {', '.join(map(str, checked.missing))}; combine it with another "
            "backup: tocsin backup merge"
        )


def _part_line(summary: PartSummary) -> str:
    snapshot = summary.part.snapshot
    return (
        f"  shard {summary.shard} as of {_time(summary.time_ms)}; term {snapshot.term}, "
        f"entry {snapshot.at}, jobs: {summary.job_count}, runs: {summary.run_count}"
    )


def _part_json(summary: PartSummary) -> dict[str, Any]:
    return {
        "id": summary.shard,
        "clusterTime": _time(summary.time_ms),
        "term": str(summary.part.snapshot.term),
        "index": str(summary.part.snapshot.at),
        "jobCount": str(summary.job_count),
        "runCount": str(summary.run_count),
    }


def _time(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
