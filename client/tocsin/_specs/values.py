"""The value types of job fields, each with its parser and its written form."""

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tocsin._input.files import parse_payload
from tocsin._input.rates import job_rate
from tocsin._needs import CHOICES
from tocsin._parts import LISTED
from tocsin._specs.errors import SpecError
from tocsin._specs.job_params import parse_option
from tocsin._specs.relative_times import parse_time
from tocsin._specs.times import parse_duration, shown_duration, shown_instant
from tocsin.types import After, AfterCondition, Need


@dataclass(frozen=True)
class Text:
    """A value that is written as text; `metavar` names it in help."""

    metavar: str
    parse: Callable[[str], Any] = str
    write: Callable[[Any], str] = str


@dataclass(frozen=True)
class Pairs(Text):
    """A mapping: a repeated NAME=VALUE option, or a YAML mapping."""


@dataclass(frozen=True)
class Options(Text):
    """Text of the form `JOB:KEY=VALUE,...`. A job file may write it as a mapping with `job`."""

    def join(self, mapping: Mapping[str, Any]) -> str:
        rest = {key: value for key, value in mapping.items() if key != "job"}
        if not all(isinstance(value, str) for value in (mapping.get("job"), *rest.values())):
            raise SpecError("expected `job: NAME`, and options with one value each")
        return f"{mapping['job']}:" + ",".join(f"{key}={value}" for key, value in rest.items())


@dataclass(frozen=True)
class Compound(Text):
    """A value that a job file may also write as a list or a mapping, which `parse` then gets.

    Attributes:
        alone: the value of its option if none follows.
    """

    parse: Callable[[Any], Any] = str
    write: Callable[[Any], Any] = str
    alone: str = ""


@dataclass(frozen=True)
class Number:
    """A number within inclusive bounds."""

    minimum: int
    maximum: int
    whole: bool = True

    def parse(self, text: str) -> float:
        noun = "a whole number" if self.whole else "a number"
        expected = f"expected {noun} from {self.minimum} to {self.maximum}"
        try:
            number = int(text) if self.whole else float(text)
        except ValueError:
            raise SpecError(f"got {text!r}, {expected}") from None
        if not self.minimum <= number <= self.maximum:
            raise SpecError(f"got {text}, {expected}")
        return number

    def write(self, number: float) -> float | None:
        if number < self.minimum:
            return None  # a Job uses 0 for "not set"
        return int(number) if number == int(number) else number


@dataclass(frozen=True)
class Flag:
    """An option without a value, or true or false in a file."""

    has_false: bool = False  # false differs from leaving it out

    def parse(self, text: str) -> bool:
        if text.casefold() not in ("true", "false"):
            raise SpecError(f"got {text!r}, expected true or false")
        return text.casefold() == "true"

    def write(self, value: bool) -> bool | None:
        return value if self.has_false else value or None


@dataclass(frozen=True)
class Choice:
    """A member of an enumeration, except the first, which means "not set"."""

    members: type[enum.StrEnum]
    without: tuple[enum.StrEnum, ...] = ()
    groups: tuple[str, ...] = ()  # words for several members, which `parse` returns unchanged

    @cached_property
    def names(self) -> list[str]:
        members = [member.lower() for member in self.members if member not in self.without]
        return [*self.groups, *members[1:]]

    def parse(self, text: str) -> str:
        if text.casefold() not in self.names:
            raise SpecError(f"{text!r} is not one of {', '.join(map(repr, self.names))}")
        word = text.casefold()
        return word if word in self.groups else self.members(word.upper())

    def write(self, member: str) -> str | None:
        return member.lower() if member.lower() in self.names else None


def _parse_after(text: str) -> After:
    job, _, condition = text.partition(":")
    conditions = {member.lower(): member for member in AfterCondition}
    if not job or (condition or "success") not in conditions:
        raise SpecError(
            f"got {text!r}, expected JOB or JOB:CONDITION with one of {', '.join(conditions)}"
        )
    return After(job, conditions[condition or "success"])


def _write_after(after: After) -> str:
    success = after.condition is AfterCondition.SUCCESS
    return after.job if success else f"{after.job}:{after.condition.lower()}"


def _parse_need(text: str) -> Need:
    job, _, rest = text.partition(":")
    options: dict[str, Any] = {}
    for item in filter(None, rest.split(",")):
        key, _, value = item.strip().partition("=")
        key = key.replace("-", "_")
        if key == "offset":
            length = parse_duration(value.lstrip("+-"))
            options[key] = -length if value.startswith("-") else length
        elif key in CHOICES:
            options[key] = value
        else:
            raise SpecError(f"unknown option {key!r}, expected offset, {', '.join(CHOICES)}")
    if not job or "," in job or " " in job:
        raise SpecError(f"got {text!r}, expected one job, such as extract or extract:only=last")
    try:
        return Need(job, **options)
    except ValueError as error:
        raise SpecError(str(error)) from None


def _write_need(need: Need) -> str:
    options = [
        f"{key}={value}" for key, (_, value) in CHOICES.items() if getattr(need, key) == value
    ]
    if need.offset:
        options.append(f"offset={shown_duration(need.offset)}")
    return f"{need.job}:{','.join(options)}" if options else need.job


NEED = Options("JOB[:OPTION=VALUE,...]", _parse_need, _write_need)


def _parse_parts(value: Any) -> int | tuple[str, ...]:
    if isinstance(value, dict):
        if value.keys() != {"listed"} or str(value["listed"]).casefold() != "true":
            raise SpecError(
                "expected a number, names or {listed: true}; for a command or URL that lists the "
                "names, use parts_command or parts_url"
            )
        return LISTED
    if isinstance(value, str) and value.lstrip("-").isdecimal():
        return int(Number(1, 10_000).parse(value))
    names = [name.strip() for name in value.split(",")] if isinstance(value, str) else value
    if not (isinstance(names, list) and names and all(isinstance(n, str) and n for n in names)):
        raise SpecError("expected a number, or names such as eu,us")
    return tuple(names)


def _write_parts(parts: int | tuple[str, ...]) -> int | list[str] | dict[str, bool] | None:
    if parts == LISTED:
        return {"listed": True}
    return (parts or None) if isinstance(parts, int) else list(parts)


def _parse_hosts(value: Any) -> bool | dict[str, str]:
    if isinstance(value, str):
        if value.casefold() in ("true", "false"):
            return value.casefold() == "true"
        value = dict(item.strip().partition("=")[::2] for item in value.split(","))
    if not (isinstance(value, dict) and all(isinstance(v, str) and v for v in value.values())):
        raise SpecError("expected true, or labels such as role=web,zone=eu")
    return value or True


def _write_hosts(hosts: bool | Mapping[str, str]) -> bool | dict[str, str] | None:
    return (hosts or None) if isinstance(hosts, bool) else dict(sorted(hosts.items()))


PARTS = Compound("N|NAME,...", _parse_parts, _write_parts)
HOSTS = Compound("[KEY=VALUE,...]", _parse_hosts, _write_hosts, alone="true")
AFTER = Text("JOB[:CONDITION]", _parse_after, _write_after)
DURATION = Text("DURATION", parse_duration, shown_duration)
INSTANT = Text("TIME", parse_time, shown_instant)
PARAM = Text("NAME[:TYPE][=DEFAULT]", parse_option)  # a mapping in files; see job_params.py
PAYLOAD = Text("JSON|@FILE", parse_payload)


def _checked_rate(text: str) -> str:
    try:
        job_rate(text)
    except ValueError as error:
        raise SpecError(str(error)) from None
    return text


RATE = Text("RUNS/INTERVAL", _checked_rate)
