"""Converts the parameters of jobs, and the input of triggers."""

import functools
import logging
from collections.abc import Iterable, Mapping
from numbers import Integral
from typing import Any

from tocsin import _values
from tocsin._convert.common import from_enum, to_enum
from tocsin._quotas import PRIORITY_MAX
from tocsin.params import Param, ParamType, is_yesterday, text_of, today_zone, whole
from tocsin.v1 import job_pb2

DEFAULT_ARGS_MAX = 256  # names in one trigger
KEY_CHARS_MAX = 256
KEYS_MAX = 1_000  # keys in one request to cancel


def to_param(param: Param) -> job_pb2.Param:
    zone = today_zone(param)
    return job_pb2.Param(
        name=param.name,
        type=to_enum(job_pb2.ParamType, ParamType(param.type)),
        default=None if param.default is None or zone is not None else text_of(param.default),
        today_zone=zone,
        yesterday=is_yesterday(param),
        choices=map(text_of, param.choices),
        minimum=param.minimum,
        maximum=param.maximum,
        description=param.description,
    )


def from_param(message: job_pb2.Param) -> Param:
    """Raises ValueError if the default or a choice does not have the type."""
    default = message.default if message.HasField("default") else None
    if message.HasField("today_zone"):
        if default is not None or message.type != job_pb2.PARAM_TYPE_DATE:
            raise ValueError("today_zone: only a date without a default can have one")
        word = "yesterday" if message.yesterday else "today"
        default = f"{word} in {message.today_zone}" if message.today_zone else word
    elif message.yesterday:
        raise ValueError("yesterday: it needs today_zone, which may be empty")
    return Param(
        message.name,
        from_enum(job_pb2.ParamType, message.type, ParamType) if message.type else ParamType.STRING,
        default=default,
        choices=tuple(message.choices),
        minimum=whole(message.minimum) if message.HasField("minimum") else None,
        maximum=whole(message.maximum) if message.HasField("maximum") else None,
        description=message.description,
    )


class CallPayload(bytes):
    """The payload of a declared function's call, and which arguments in it are the job's."""

    default_args: tuple[str, ...] = ()


def default_args(payload: bytes | None) -> tuple[str, ...]:
    return payload.default_args[:DEFAULT_ARGS_MAX] if isinstance(payload, CallPayload) else ()


def put_input(
    trigger: job_pb2.TriggerJobRequest | job_pb2.TriggerJobsRequest.Trigger,
    params: Mapping[str, Any] | None,
    args: Mapping[str, Any] | None,
    env: Mapping[str, str] | None,
) -> None:
    """Raises TypeError or ValueError for a value that cannot be sent."""
    for name, value in (params or {}).items():
        try:
            trigger.params[name] = text_of(value)
        except TypeError as error:
            raise TypeError(f"parameter {name}: {error}") from None
        except ValueError:
            raise ValueError(f"parameter {name}: the value is not Unicode text") from None
    if args:
        trigger.args = _values.encode_arguments(args).decode()
    if env:
        trigger.env.update(env)


def put_key(
    trigger: job_pb2.TriggerJobRequest | job_pb2.TriggerJobsRequest.Trigger,
    key: str | int | None,
    *,
    keep_existing: bool,
    keep_unfinished: bool,
) -> None:
    if key is not None:
        trigger.key = to_key(key)
        if "{{param." in trigger.key:
            _warn_of_placeholder(trigger.key)
    if not (keep_existing or keep_unfinished):
        return
    if problem := keep_problem(key, keep_existing=keep_existing, keep_unfinished=keep_unfinished):
        raise ValueError(problem)
    trigger.keep_existing = keep_existing
    trigger.keep_unfinished = keep_unfinished


@functools.lru_cache(maxsize=1_024)
def _warn_of_placeholder(key: str) -> None:
    logging.getLogger("tocsin.client").warning(
        "warning: the trigger's key %r is plain text, so all triggers that use it share one key; "
        "only a job's concurrency_key can have a placeholder",
        key,
    )


def keep_problem(key: str | int | None, *, keep_existing: bool, keep_unfinished: bool) -> str:
    """Why a trigger cannot have these options. Empty if it can."""
    if keep_existing and keep_unfinished:
        return "give keep_existing or keep_unfinished, not both; each keeps a waiting run"
    if key is None and keep_unfinished:
        return "keep_unfinished needs a key: the trigger's key=..., not the job's concurrency_key"
    if key is None and keep_existing:
        return "keep_existing needs a key"
    return ""


def to_key(key: object) -> str:
    """Checks a trigger's key. An empty one is refused, as nothing could cancel its run by it.

    An integer, such as a primary key, stands for its digits.
    """
    if not isinstance(key, bool) and isinstance(key, Integral):
        key = str(int(key))
    if not isinstance(key, str):
        kind = type(key).__name__
        raise TypeError(f"key: got {kind}, expected text such as 'order-7', or an integer")
    if not 1 <= len(key) <= KEY_CHARS_MAX:
        raise ValueError(f"key: got {len(key)} characters, allowed: 1 to {KEY_CHARS_MAX}")
    try:
        key.encode()
    except UnicodeError:
        raise ValueError("key: the value is not Unicode text") from None
    return key


def to_keys(keys: object) -> list[str]:
    """Checks one key or several."""
    if isinstance(keys, Iterable) and not isinstance(keys, str | bytes):
        return list(map(to_key, keys))
    return [to_key(keys)]


def to_priority(priority: object) -> int:
    """Checks a trigger's priority."""
    allowed = f"0 (low) to {PRIORITY_MAX} (high)"
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise TypeError(f"priority: got {type(priority).__name__}, expected an integer, {allowed}")
    if not 0 <= priority <= PRIORITY_MAX:
        raise ValueError(f"priority: got {priority}, allowed: {allowed}")
    return priority


def key_term(key: str) -> str:
    """The term of a filter that selects the runs of a key."""
    return 'key="{}"'.format(key.replace('"', '""'))


def repeats_key(keys: Iterable[str | int | None]) -> bool:
    given = [str(key) for key in keys if key not in (None, "")]
    return len(set(given)) < len(given)


def to_only(only: Iterable[str | int]) -> list[str]:
    """The parts or hosts of a partial run. An empty choice is refused, as it would run them all."""
    if isinstance(only, str | bytes) or not isinstance(only, Iterable):
        raise TypeError(f"only must be a list of parts or hosts, not {type(only).__name__}")
    if not (names := list(map(str, only))):
        raise ValueError("only is empty; name a part or host, or leave it out to run them all")
    return names
