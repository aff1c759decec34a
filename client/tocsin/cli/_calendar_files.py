"""Loads the files of `tocsin calendar apply` and `tocsin calendar preview`."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import click

from tocsin._input.files import decode, read_bytes, require_valid, source_name
from tocsin._specs.calendar_file import CalendarDocument, read_calendars
from tocsin._specs.times import zone_name
from tocsin.cli._files import BadInput, file_errors, list_files, warn
from tocsin.errors import ConfigError, InvalidArgument
lazy from tocsin._specs.ics_file import read_ics


def load(
    paths: Sequence[str], *, zone: str, name: str = "", recursive: bool = False
) -> list[CalendarDocument]:
    """Reads calendars and prints their warnings. `name` and `zone` override those in the files."""
    files = list_files(paths, recursive=recursive, suffixes=(".ics",)).files
    try:
        documents = [document for file in files for document in _read(file, name, zone)]
    except ConfigError as error:
        raise BadInput(str(error)) from error
    if name and len(documents) > 1:
        raise click.UsageError(f"--name needs one calendar, got {len(documents)}")
    sources: dict[str, str] = {}
    for document in documents:
        warn(f"{document.source}: {warning}" for warning in document.warnings)
        key = document.calendar.name.removeprefix("default/")
        if key in sources:
            raise BadInput(f"{document.source}: {key} is already defined in {sources[key]}")
        sources[key] = document.source
    return documents


@file_errors()
def _text(file: str) -> str:
    content = read_bytes(file, "a calendar file")
    if re.match(rb"(?i)(?:\xef\xbb\xbf)?\s*BEGIN:VCALENDAR", content):
        # A line can be folded inside a character (RFC 5545, section 3.1).
        content = re.sub(rb"\r?\n[ \t](?=[\x80-\xbf])", b"", content)
    return decode(content, file)


def _read(file: str, name: str, zone: str) -> Iterator[CalendarDocument]:
    text, source = _text(file), source_name(file)
    if re.match(r"(?i)\s*BEGIN:VCALENDAR", text):
        with file_errors():
            require_valid(text, file)
        name = name or re.sub(r"[^a-z0-9._-]+", "-", Path(source).stem.lower()).strip("._-")
        yield read_ics(text, source, name=name, zone=zone, today=datetime.now(UTC).date())
        return
    for document in read_calendars(text, source):
        found = document.calendar
        found = replace(
            found, name=name or found.name, time_zone=zone_name(zone) or found.time_zone
        )
        yield replace(document, calendar=found)


@contextmanager
def explained(document: CalendarDocument) -> Iterator[None]:
    """Rewrites a rejection by the cluster to name the file, line and key."""
    try:
        yield
    except InvalidArgument as error:
        error.message = document.explain(error.message)
        error.args = (error.message,)
        raise
