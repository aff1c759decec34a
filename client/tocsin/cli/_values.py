"""Adapts the parsers and errors of `tocsin._specs` to click."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC
from typing import TYPE_CHECKING, Any

import click

from tocsin._specs.errors import SpecError
from tocsin._specs.times import parse_duration, parse_end_of_day, parse_instant

if TYPE_CHECKING:
    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType  # generic only since click 8.4


class Parsed(ParamType):
    """A parameter that is read by a function that raises SpecError."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(value) if isinstance(value, str) else value
        except SpecError as error:
            self.fail(str(error), param, ctx)


DURATION = Parsed("duration", parse_duration)
END_OF_DAY = Parsed("date", parse_end_of_day)
INSTANT = Parsed("time", parse_instant)
BOUND = Parsed("time", lambda text: parse_instant(text, UTC))  # one end of a time range


@contextmanager
def usage_errors() -> Iterator[None]:
    """Reports a SpecError as a usage error of the current command. Also works as a decorator."""
    try:
        yield
    except SpecError as error:
        raise click.UsageError(str(error)) from error
