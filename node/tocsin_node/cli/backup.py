"""`tocsin backup`: work on backup files, done by `tocsin_node.recovery.backups`."""

import re
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import click

from tocsin.cli import _output
from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import Settings, output_option, pass_settings
from tocsin_node.cli.restore_jobs import restore_jobs
from tocsin_node.core import describe
from tocsin_node.recovery import backups
from tocsin_node.recovery.failed_entry import LeftOut
from tocsin_node.shards.backup import files
from tocsin_node.shards.backup.survey import PartSummary

MERGED_MAX = 256  # files
LEFT_OUT_SHOWN = 50  # commands in the text output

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


def _entries(ctx: click.Context, param: click.Parameter, texts: tuple[str, ...]) -> dict[int, int]:
    """Reads the values of --before, as an index for each shard."""
    found: dict[int, int] = {}
    for text in texts:
        match = re.fullmatch(r"(?:([0-9]{1,9}):)?([1-9][0-9]{0,18})", text)
        if match is None:
            raise click.BadParameter("expected INDEX or SHARD:INDEX, as in the node's log")
        if (shard := int(match[1] or 0)) in found:
            raise click.BadParameter("give one entry for each shard")
        found[shard] = int(match[2])
    return found


@backup.command(short_help="Make a backup from a stopped node's data directory.")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--before",
    multiple=True,
    callback=_entries,
    metavar="[SHARD:]INDEX",
    help="Leave out this log entry and all later ones, and list them. Repeatable, once per shard.",
)
@output_option
@pass_settings
def extract(
    settings: Settings, /, *, directory: Path, file: Path, force: bool, before: dict[int, int]
) -> None:
    """Write the state in a stopped node's DIRECTORY to FILE, without changing the directory.

    FILE includes every write that reached this node, committed or not. It lacks writes that only
    other nodes stored. Among several survivors, choose the highest term, then the highest entry.

    The directories of the node's shards, which are next to DIRECTORY, are included. Combine the
    files of several survivors with tocsin backup merge. Exit code: 1 if FILE lacks a shard.

    If nodes stop because an entry cannot be applied, pass the --before that they logged, and
    restore FILE with --safe-mode.

    \b
    Examples:
      tocsin backup extract data/n1 from-n1.tocsin
      tocsin backup extract data/n1 rescued.tocsin --before 5120
    """
    _check_target(file, force=force)
    left_out: list[LeftOut] = []
    for warning in _call(files.extract, directory, file, before, left_out.extend):
        _output.note(f"warning: {warning}")
    _show(settings, file, _call(files.check, file), left_out if before else None)
    if not before:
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


def _show(
    settings: Settings, file: Path, checked: files.Checked, left_out: list[LeftOut] | None = None
) -> None:
    """Prints the summary, and fails if the backup lacks a shard."""
    found, time = checked.contents, _time(checked.contents.time_ms)
    position = f"term {found.term}, entry {found.index}"
    lines = [
        f"{file}: {'incomplete' if checked.missing else 'valid'} backup of cluster "
        f"{found.cluster_id} as of {time}; "
        f"{f'shards: {len(checked.parts)}' if checked.parts else position}, "
        f"jobs: {found.job_count}, runs: {found.run_count}",
        *map(_part_line, checked.parts),
        *_left_out_lines(left_out or []),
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
            **({} if left_out is None else {"leftOut": list(map(_left_out_json, left_out))}),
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


def _left_out_lines(left_out: list[LeftOut]) -> list[str]:
    """Lists requests first, because only a person can repeat them."""
    lines = []
    for each in sorted(left_out, key=lambda each: not each.is_request)[:LEFT_OUT_SHOWN]:
        entry = f"{each.shard}:{each.index}" if each.shard else each.index
        asker = f", requested by {each.principal or 'a client'}" if each.is_request else ""
        what = describe.summary(each.kind, each.names)
        lines.append(f"left out: entry {entry} at {_time(each.time_ms)}: {what}{asker}")
    if len(left_out) > len(lines):
        lines.append(f"left out: {len(left_out) - len(lines)} more commands; -o json lists all")
    return lines


def _left_out_json(each: LeftOut) -> dict[str, Any]:
    return {
        "shard": each.shard,
        "index": str(each.index),
        "time": _time(each.time_ms),
        "command": each.kind,
        "names": list(each.names),
        "requested": each.is_request,
        "principal": each.principal,
    }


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
