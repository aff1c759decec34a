"""The settings of a worker that can also come from the environment."""

import contextlib
import os
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

from tocsin.errors import ConfigError
from tocsin.schedule import duration
from tocsin.worker import _health

DRAIN_TIMEOUT_MAX = timedelta(days=30)


def _log_format(value: object) -> object:
    if value not in ("text", "json"):
        raise ValueError("expected text or json")
    return value


def _switch(value: object) -> bool:
    if (word := str(value).lower()) not in ("1", "true", "0", "false"):
        raise ValueError("expected true, false, 1 or 0")
    return word in ("1", "true")


def _connections(value: object) -> int:
    if str(value) not in map(str, range(1, 10)):
        raise ValueError("expected a number from 1 to 9")
    return int(str(value))


def _drain_timeout(value: timedelta | str) -> float:
    with contextlib.suppress(ValueError, OverflowError, TypeError):
        if timedelta() <= (timeout := duration(value)) <= DRAIN_TIMEOUT_MAX:
            return timeout.total_seconds()
    raise ValueError("expected a duration with a unit, such as 25s, from 0s to 30d")


# By the name of `Worker`'s argument, the function that parses its value or raises ValueError.
PARSERS: Mapping[str, Callable[[Any], Any]] = {
    "health_port": _health.address,
    "drain_timeout": _drain_timeout,
    "log_format": _log_format,
    "echo_output": _switch,
    "prefetch": _switch,
    "proxy_connections": _connections,
}


def parsed(name: str, value: object) -> Any:
    """Parses an argument's value, unless it is None. Raises ValueError."""
    try:
        return None if value is None else PARSERS[name](value)
    except ValueError as error:
        raise ValueError(f"{name} is {value!r}: {error}") from None


def effective(name: str, value: object) -> Any:
    """Parses an argument's value, or else the variable `TOCSIN_<NAME>`. None if neither is set.

    Raises:
        ConfigError: The variable is invalid.
    """
    variable = f"TOCSIN_{name.upper()}"
    if value is not None or not (text := os.environ.get(variable)):
        return parsed(name, value)
    try:
        return PARSERS[name](text)
    except ValueError as error:
        raise ConfigError(f"{variable} is {text[:100]!r}: {error}") from None
