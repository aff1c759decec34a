"""Input files of commands. A missing or unreadable file is a usage error."""

import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from tocsin._input import files
from tocsin.cli import _output
from tocsin.cli._values import ParamType

HANDOVER_FOLDER = ".handover"  # An import's report and scripts, beside its job files.
_WARNING_COUNT = "tocsin.warning_count"  # a key of the click context's `meta`
_BEFORE_ENTRIES = re.compile(r"$|#|\w+\s*=")  # a blank line, a comment or a variable
_CRONTAB_ENTRY = re.compile(r"(@[a-z]+|[\d*][\d*,/-]*(\s+[\w*,/-]+){4})\s+\S")

recursive_option = click.option(
    "-R",
    "--recursive",
    is_flag=True,
    help="In a directory, also read subdirectories and .json files.",
)


@contextmanager
def file_errors() -> Iterator[None]:
    """Reports a FileError as a usage error. Also works as a decorator."""
    try:
        yield
    except files.FileError as error:
        raise click.UsageError(str(error)) from error


@file_errors()
def read_text(name: str, kind: str = "an input file", limit: int = files.FILE_BYTES_MAX) -> str:
    """Reads a text file, or stdin for `-`."""
    return files.read_text(name, kind, limit)


@file_errors()
def list_files(
    paths: Sequence[str],
    *,
    recursive: bool,
    suffixes: tuple[str, ...] = (),
    unreadable: files.Unreadable | None = None,
) -> files.Listing:
    """Expands folders, and prints the entries that are left out."""
    listing = files.list_files(paths, recursive=recursive, suffixes=suffixes, unreadable=unreadable)
    if listing.skipped:
        warn([f"skipped {', '.join(listing.skipped)}; pass --recursive to read them"])
    if ignored := [name for name in listing.ignored if Path(name).name != HANDOVER_FOLDER]:
        _output.note(f"note: skipped, hidden or not YAML or JSON: {', '.join(ignored)}")
    return listing


def note_crontab(name: str, text: str) -> None:
    """Gives the command that imports a file, if its first entry is a line of a crontab."""
    lines = (line.strip() for line in text.splitlines())
    first = next((line for line in lines if not _BEFORE_ENTRIES.match(line)), "")
    if _CRONTAB_ENTRY.match(first):
        command = f"tocsin crontab import {shlex.quote(name)}"
        _output.note(f"note: this looks like a crontab, not a job file; import it with: {command}")


def warn(warnings: Iterable[object]) -> None:
    """Prints warnings about a command's input, and counts them for `--fail-on-warning`."""
    for warning in warnings:
        _output.note(f"warning: {warning}")
        if context := click.get_current_context(silent=True):
            context.meta[_WARNING_COUNT] = warning_count() + 1


def warning_count() -> int:
    """How many warnings `warn` has printed during this command."""
    return int(click.get_current_context().meta.get(_WARNING_COUNT, 0))


class BadInput(click.ClickException):
    """A file's content is invalid. The message names the file."""

    exit_code = 2


class _ReadableFile(ParamType):
    """The path of a file that can be opened. Its content is read later."""

    name = "file"

    @file_errors()
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        try:
            with Path(value).open("rb"):
                return Path(value)
        except OSError as error:
            raise files.FileError(value, str(error.strerror)) from error


READABLE_FILE = _ReadableFile()


class _Payload(ParamType):
    name = "payload"

    @file_errors()
    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> bytes:
        return value if isinstance(value, bytes) else files.parse_payload(value)


PAYLOAD = _Payload()
