"""Validates payloads before they are sent to the cluster."""

import json
from typing import Any, Never

from tocsin._input.nesting import is_deeper_than
from tocsin._input.numbers import InexactNumber, exact_float
from tocsin._specs.errors import SpecError
from tocsin.params import BUILT_IN_HANDLERS
from tocsin.types import Job
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError
from tocsin.workers.notify_payload import HANDLER as NOTIFY_HANDLER
from tocsin.workers.notify_payload import NotifyPayload, NotifyPayloadError
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError

DEPTH_MAX = 500  # Handlers parse payloads recursively.
_TOO_DEEP = f"is nested too deeply; the limit is {DEPTH_MAX} levels"


def check_built_in(handler: str, payload: bytes) -> None:
    """Validates a payload for a built-in handler as its worker would.

    Raises:
        SpecError: a field is unknown, missing or invalid.
    """
    try:
        if handler == HTTP_HANDLER:
            HttpPayload.from_json_bytes(payload or b"{}")
        elif handler == SHELL_HANDLER:
            ShellPayload.from_json_bytes(payload or b"{}")
        elif handler == NOTIFY_HANDLER:
            NotifyPayload.from_json_bytes(payload or b"{}")
    except RecursionError:
        raise SpecError(f"--payload {_TOO_DEEP}") from None
    except (HttpPayloadError, NotifyPayloadError, ShellPayloadError, TypeError) as error:
        raise SpecError(f"--payload, for handler {handler}: {error}") from error


def check_json(payload: bytes, *, option: str = "--payload") -> bytes:
    """Returns the payload unchanged if it is a JSON object.

    Raises:
        SpecError: it is not, so a handler could not take it as keyword arguments.
    """
    read = _read_json(payload, option, "quote it for your shell, or give --content-type")
    if not isinstance(read, dict):
        raise SpecError(
            f"{option} must be a JSON object of handler arguments; if the handler takes raw "
            "bytes, give --content-type application/json"
        )
    return payload


def check_override(job: Job, payload: bytes) -> None:
    """Validates a payload that replaces a job's payload for one run.

    Raises:
        SpecError: the job's handler needs JSON or is built in, and could not use the payload.
    """
    if job.content_type == "application/json":
        _read_json(
            payload,
            "--payload",
            f"quote it for your shell; the content type of {job.name} is {job.content_type}",
        )
    check_built_in(job.handler, payload)


def json_object(payload: bytes) -> dict[str, Any] | None:
    """The members of a payload, or None if it is not a JSON object."""
    try:
        found = json.loads(payload)
    except ValueError, RecursionError:
        return None
    return found if isinstance(found, dict) else None


def check_params(job: Job) -> None:
    """Raises SpecError if a parameter would replace one of a job's arguments."""
    if job.params and job.handler not in BUILT_IN_HANDLERS:
        arguments = json_object(job.payload) or {}
        for param in job.params:
            if param.name in arguments:
                raise SpecError(f"{param.name} is both an argument and a parameter; keep one")


def _read_json(payload: bytes, option: str, advice: str) -> object:
    twice: list[str] = []  # duplicate keys

    def members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        """Records duplicate keys, of which `json` would silently keep the last."""
        found: dict[str, Any] = {}
        for name, value in pairs:
            if name in found:
                twice.append(name)
            found[name] = value
        return found

    try:
        read = json.loads(
            payload, parse_float=exact_float, parse_constant=_no_constant, object_pairs_hook=members
        )
        if is_deeper_than(read, DEPTH_MAX):
            raise RecursionError
    except RecursionError:
        raise SpecError(f"{option} {_TOO_DEEP}") from None
    except InexactNumber as error:
        raise SpecError(f"{option}: {error}; round it, or put it in double quotes") from error
    except ValueError as error:
        raise SpecError(f"{option} is not JSON ({error}); {advice}") from error
    if twice:
        raise SpecError(f"{option} has {twice[0]!r} twice in one object; keys must be unique")
    return read


def _no_constant(name: str) -> Never:
    """Rejects NaN and Infinity, which Python accepts but JSON does not allow."""
    raise ValueError(f"{name} is not a JSON number")
