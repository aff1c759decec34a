"""`tocsin run export`: finished runs as JSON lines, resumable from a cursor."""

import contextlib
import json
import os
import sys
from pathlib import Path

import click

from tocsin._durable import write_private
from tocsin._input.files import require_valid
from tocsin.cli import _complete, _files, _output
from tocsin.cli._json import as_json
from tocsin.cli._names import check_exists
from tocsin.cli._options import Settings, cluster_options, pass_settings
from tocsin.cli._reach import note_reach
from tocsin.errors import ApiError
from tocsin.types import ArchiveReach, ExportPage
lazy from tocsin.client import Client

GAP_EXIT_CODE = 4
CURSOR_BYTES_MAX = 4_096

_GAP = (
    "gap: some runs may have been evicted before they were exported; export more often, or raise "
    "keep_runs, limits.runs_per_job or limits.finished_runs"
)


@click.command(short_help="Export finished runs as JSON lines.")
@click.argument("job", default="", shell_complete=_complete.jobs)
@click.option(
    "--filter",
    "filter_",
    default="",
    metavar="TERMS",
    help="Only runs that match all terms, such as 'state=FAILED label.team=pay'.",
)
@click.option("--archived", is_flag=True, help="Export from the archive, which has older runs too.")
@click.option("-f", "--follow", is_flag=True, help="Keep exporting runs as they end, until Ctrl-C.")
@click.option("--cursor", default="", metavar="CURSOR", help="Resume after an earlier export.")
@click.option(
    "--cursor-file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Resume from the cursor in FILE if it exists, and save the cursor there after each page.",
)
@cluster_options
@pass_settings
@click.pass_context
def export(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    job: str,
    filter_: str,
    archived: bool,
    follow: bool,
    cursor: str,
    cursor_file: Path | None,
) -> None:
    """Print the finished runs of JOB, of a namespace (billing/), or of all jobs, oldest first.

    Each line is one run, as in `tocsin run get -o json`. Resume with the same JOB and options.
    Without --cursor-file, the cursor is printed on standard error at the end.

    If runs were evicted before they could be exported, a gap is reported on standard error and the
    export continues. A resumed export then exits with 4.

    \b
    Examples:
      tocsin run export billing/ > runs.jsonl
      tocsin run export --follow --cursor-file runs.cursor >> runs.jsonl
    """
    if cursor_file is not None:
        if cursor:
            raise click.UsageError("give either --cursor or --cursor-file")
        cursor = _load(cursor_file)
    resumed, had_gap, gap_reported = bool(cursor), False, False
    reported: set[str] = set()

    def note_once(reach: ArchiveReach) -> None:
        if reach.problem not in reported:
            reported.add(reach.problem)
            note_reach([reach])

    with settings.client() as client:
        parent = client._parent_of(job)
        if not resumed:
            check_exists(client, parent, terms=filter_)
            if not archived and _has_archive(client, parent):
                _output.note("this exports the runs in memory; --archived includes older ones")
        try:
            pages = client.export_runs(
                parent, filter_, cursor, follow=follow, with_archived=archived, on_reach=note_once
            )
            for page in pages:
                if page.gap and not gap_reported:
                    _output.note("gap: the archive may lack some runs" if archived else _GAP)
                had_gap = had_gap or page.gap
                gap_reported = (gap_reported or page.gap) and not page.caught_up
                _print(page)
                if cursor_file is not None and page.cursor != cursor:
                    _save(cursor_file, page.cursor)
                cursor = page.cursor
        finally:
            if cursor_file is None and cursor:
                _output.note(f"resume with --cursor {cursor}")
    if resumed and had_gap:
        ctx.exit(GAP_EXIT_CODE)


def _has_archive(client: Client, parent: str) -> bool:
    reaches: list[ArchiveReach] = []
    with contextlib.suppress(ApiError):
        next(client.list_runs(parent, with_archived=True, on_reach=reaches.append), None)
    return bool(reaches)


def _print(page: ExportPage) -> None:
    # ASCII, so that no character in a run's output can be taken for the end of a line.
    lines = (json.dumps(as_json(run), separators=(",", ":")) + "\n" for run in page.runs)
    sys.stdout.write("".join(lines))
    sys.stdout.flush()


def _load(path: Path) -> str:
    if not os.access(path.parent, os.W_OK):
        raise click.UsageError(f"cannot save a cursor in {path.parent}: not a writable directory")
    if not path.exists():
        return ""
    if not path.is_file():
        raise click.UsageError(f"{path} is not a regular file")
    text = _files.read_text(str(path.absolute()), "a cursor file", CURSOR_BYTES_MAX)
    with _files.file_errors():
        return require_valid(text, path).strip()


def _save(path: Path, cursor: str) -> None:
    """Call only after the runs before the cursor are printed."""
    # If they go to a file, they must survive a power failure that the cursor survives.
    with contextlib.suppress(OSError):  # A pipe or a terminal cannot be synced.
        os.fsync(sys.stdout.fileno())
    try:
        write_private(path, f"{cursor}\n".encode(), replace=True)
    except OSError as error:
        raise click.ClickException(f"cannot save the cursor in {path}: {error}") from error
