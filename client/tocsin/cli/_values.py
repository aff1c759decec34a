"""Adapts the parsers and errors of `tocsin._specs` to click."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from tocsin._specs.errors import SpecError
from tocsin._specs.relative_times import parse_time, resolve_time
from tocsin._specs.times import (
    parse_bound,
    parse_duration,
    parse_instant,
    shown_instant,
)
lazy from tocsin._convert.params import to_key
lazy from tocsin.types import Job, NamespacePause, Queue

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
INSTANT = Parsed("time", parse_instant)
BOUND = Parsed("time", parse_bound)


@contextmanager
def usage_errors() -> Iterator[None]:
    """Reports a SpecError as a usage error of the current command. Also works as a decorator."""
    try:
        yield
    except SpecError as error:
        raise click.UsageError(str(error)) from error


def _pause_end(text: str) -> datetime:
    end = parse_time(text)
    if isinstance(end, datetime) and end.tzinfo is None:
        raise SpecError("a date needs a time zone: end it in Z, an offset or a zone's name")
    return resolve_time(end, None, option="--until")


until_option = click.option(
    "--until",
    type=Parsed("TIME", _pause_end),
    metavar="TIME",
    help="End the pause at this time: +2h, 14:00 in this machine's zone, 'tomorrow 09:00' or "
    "2026-11-29T07:00Z. At most 366 days ahead.  [default: no end]",
)
silent_option = click.option(
    "--silent",
    is_flag=True,
    help="Send no notifications during the pause, and afterwards only the problems that remain. "
    "Needs --until.",
)


def check_silent(*, silent: bool, until: datetime | None) -> None:
    if silent and until is None:
        raise click.UsageError("--silent needs --until, so that notifications cannot stay off")


def shown_pause(paused: Job | Queue | NamespacePause) -> str:
    """Such as `paused`, or `schedule paused until 2026-11-29T07:00:00Z`."""
    state = "paused"
    if isinstance(paused, Job) and not paused.held:
        state = "schedule paused"
    elif isinstance(paused, Job) and not (paused.holds_triggers or paused.retired):
        state = "paused (except triggers for now)"
    until = f" until {shown_instant(paused.resume_time)}" if paused.resume_time else ""
    return f"{state}{until}{', silent' if paused.silent else ''}"


def _key(text: str) -> str:
    try:
        return to_key(text)
    except ValueError as error:
        raise SpecError(str(error).removeprefix("key: ")) from None


KEY = Parsed("key", _key)

key_option = click.option("--key", type=KEY, help="Use the job's newest run with this key.")
