"""Files that commands read: one that is missing or unreadable is wrong usage, said in one way."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from tocsin._specs.files import parse_payload, read_bytes, unreadable
from tocsin.cli._values import ParamType, usage_errors


@usage_errors()
def read_text(name: str) -> str:
    """Reads a UTF-8 file, or stdin for `-`.

    Raises:
        click.UsageError: it cannot be read, or is no text.
    """
    try:
        return read_bytes(name).decode()
    except UnicodeDecodeError as error:
        raise click.UsageError(f"{name} is not UTF-8 at byte {error.start}") from error


class BadInput(click.ClickException):
    """What a file holds cannot be used; the file is named in the message."""

    exit_code = 2


class _ReadableFile(ParamType):
    """The path of a file that can be opened now; what it holds is read later."""

    name = "file"

    @usage_errors()
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        try:
            with Path(value).open("rb"):
                return Path(value)
        except OSError as error:
            raise unreadable(value, error) from error


READABLE_FILE = _ReadableFile()


class _Payload(ParamType):
    name = "payload"

    @usage_errors()
    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> bytes:
        return value if isinstance(value, bytes) else parse_payload(value)


PAYLOAD = _Payload()
