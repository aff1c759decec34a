"""`tocsin logs`: prints or follows the log of a run."""

import codecs
import re
import sys
from collections.abc import Iterable

import click

from tocsin._display import Renderer
from tocsin.cli import _complete, _names, _output
from tocsin.cli._options import (
    Settings,
    config_option,
    endpoint_option,
    pass_settings,
    timeout_option,
)
from tocsin.cli._values import key_option
from tocsin.errors import InvalidArgument, NotAllowed, NotFound
lazy from tocsin import Client, LogChunk

_JOB_PART = re.compile(r"(?![0-9]{8}T[0-9]{6}Z(~.+)?$).+")
_NO_LOG_CAUSES = (
    "the attempt printed nothing, its log has expired, or its worker sent none:",
    "  Python: sends printed text and `logging` records at the enabled levels, unless "
    "capture_logging=False",
    "  JavaScript: tocsin-worker sends `context.log` lines, and printed text if it captures output "
    "(captureOutput)",
    "  other languages: the worker must upload logs, as the worker protocol describes",
)
_ERASE_LINE = "\r\x1b[K"


@click.command(short_help="Print or follow the log of a run.")
@click.argument("name", metavar="JOB|RUN", shell_complete=_complete.jobs_and_runs)
@key_option
@click.option("-f", "--follow", is_flag=True, help="Keep printing until the attempt ends.")
@click.option(
    "--attempt",
    type=click.IntRange(min=1),
    metavar="N",
    help="Attempt number.  [default: the latest]",
)
@config_option
@endpoint_option
@timeout_option
@pass_settings
def logs(
    settings: Settings, /, *, name: str, key: str | None, follow: bool, attempt: int | None
) -> None:
    """Print a command's output, or what a Python handler logged.

    For a job, prints its latest run that has started. With --follow, waits for a pending run if
    none is running. A terminal shows the last state of a progress bar, no colours, and other
    control characters as text. A pipe or file receives the exact bytes.

    \b
    Examples:
      tocsin logs hello -f
      tocsin logs hello/20261129T070000Z --attempt 1 > attempt-1.log
    """
    with settings.client() as client:
        if key is not None:
            name = _names.resolve_run(client, name, key=key, archived=True)
        run = _run_name(client, name, follow)
        _print(client.read_log(run, attempt=attempt, follow=follow))


def _run_name(client: Client, name: str, follow: bool) -> str:
    if "/" not in name and name != name.lower():
        raise click.UsageError(f"job names are lowercase; for a run, give JOB/{name}")
    if not _names.is_job(name):
        try:
            found = client.get_run(name, with_archived=True)
        except NotFound, InvalidArgument, NotAllowed:
            # Two parts can also be a namespace and a job.
            if name.count("/") != 1 or not _JOB_PART.fullmatch(name.partition("/")[2]):
                raise
        else:
            return _names.refuse_parent(found).name
    job, chosen = client._parent_of(name), ""
    for run in client.list_runs(job, with_archived=True):
        if not chosen:
            _names.refuse_parent(run)
        is_over = run.end_time is not None
        if (run.attempts and not (is_over and chosen)) or (follow and not is_over):
            chosen = run.name
        if run.attempts:
            break
    if not chosen:
        client.get_job(job)
        raise NotFound(f"no run of {job} has started", reason="RUN_NOT_FOUND")
    _output.note(f"log of {chosen}")
    return chosen


def _print(chunks: Iterable[LogChunk]) -> None:
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
    renderer = Renderer()
    is_open = False  # whether the last line needs a line break, which exact bytes must not get
    is_empty = True  # A missing log has its own message.
    for chunk in chunks:
        if chunk.data or chunk.excerpt:
            is_empty = False
        if chunk.data:
            is_open = (chunk.excerpt or sys.stdout.isatty()) and not chunk.data.endswith(b"\n")
        if chunk.excerpt:
            _explain_missing_log(chunk)
        if sys.stdout.isatty():
            text = renderer.feed(decoder.decode(bytes(chunk)))
            click.echo(text.replace("\r", _ERASE_LINE), nl=False)
        else:
            click.echo(bytes(chunk), nl=False)
    rest = renderer.feed(decoder.decode(b"", final=True), final=True)
    click.echo(rest.replace("\r", _ERASE_LINE), nl=is_open)
    if is_empty:
        _output.note("the log is empty: the attempt has printed nothing")


def _explain_missing_log(excerpt: LogChunk) -> None:
    instead = "; showing the excerpt from the run's record" if excerpt.data else ""
    _output.note(f"no log is available for this attempt{instead}")
    if excerpt.problem:
        _output.note(excerpt.problem)
    elif not excerpt.data:
        for line in _NO_LOG_CAUSES:
            _output.note(line)
