"""Turns a run's payload into a handler's arguments, and its return value into a result."""

import functools
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any
lazy from concurrent.futures import Future

from tocsin import _values
from tocsin._signature import misfit, signature_of
from tocsin.errors import AttemptFailed
lazy from tocsin.context import Context
lazy from tocsin.worker._capture._output import RESULT_BYTES_MAX
lazy from tocsin.worker._capture._text import text_of

# Kinds of error.
PAYLOAD_INVALID = "payload-invalid"
ARGUMENTS_INVALID = "arguments-invalid"
RESULT_INVALID = "result-invalid"

NO_ARGUMENTS = (b"{}", b"")
DECODE = "_tocsin_decode"  # the attribute of a declared job's handler that converts its arguments
DIGEST = "_tocsin_digest"  # likewise, it returns the digest of the function's parameters
_scan_json = json.JSONDecoder().raw_decode
_Function = Callable[..., Any]
REASON_LENGTH_MAX = 1_000


class EncodedList(bytes):
    """The result of a listing: a serialized `PartList`, which has its own size limit."""

    __slots__ = ()


class NoResult(bytes):
    """The empty result of a handler whose return value cannot be stored."""

    reason: str

    @classmethod
    def because(cls, reason: str) -> NoResult:
        result = cls()
        result.reason = reason[:REASON_LENGTH_MAX]
        return result


def call_arguments(
    name: str,
    function: _Function,
    context: Context,
    payload: bytes,
    *,
    raw: bool,
    has_params: bool = True,
) -> functools.partial[Any]:
    """Binds a handler to its arguments. Raises AttemptFailed if they do not match.

    Args:
        has_params: False if `context.params` is known to be empty, which saves building it.
    """
    if raw:
        return functools.partial(function, context, payload)
    try:
        arguments = _from_json(payload) if payload not in NO_ARGUMENTS else {}
    except ValueError as error:
        raise AttemptFailed(
            f"the payload is not JSON: {error}", kind=PAYLOAD_INVALID, retryable=False
        ) from None
    if not isinstance(arguments, dict):
        raise AttemptFailed(
            "the payload is not a JSON object, so it cannot be passed as arguments",
            kind=PAYLOAD_INVALID,
            retryable=False,
        )
    if has_params:
        arguments.update(context.params)
    try:
        _check_fit(function, tuple(arguments))
    except TypeError as error:
        # Retryable, because a worker with newer code may accept the arguments.
        message = f"the payload does not match the parameters of handler {name!r}: {misfit(error)}"
        if arguments and str(error).startswith("missing"):  # One of them may be mistyped.
            message += f"; the run has: {', '.join(map(repr, arguments)):.200}"
        if names := ", ".join(sorted(context.params)):
            message += f"; it must take each of the job's params ({names}) as a keyword argument"
        raise AttemptFailed(message, kind=ARGUMENTS_INVALID) from None
    return functools.partial(function, context, **arguments)


def _from_json(payload: bytes) -> object:
    """A faster `json.loads` that skips its encoding detection and whitespace handling."""
    try:
        text = payload.decode()
        value, end = _scan_json(text)
    except ValueError:
        return json.loads(payload)
    return value if end == len(text) else json.loads(payload)


def _check_fit(function: _Function, names: tuple[str, ...]) -> None:
    """Raises TypeError if a handler does not take arguments of these names."""
    try:
        _fits(function, names)
    except TypeError:
        # Either the arguments do not match, or the function is unhashable and so cannot be a key in
        # the cache of `_fits`. Repeat the check without the cache, which raises only for a
        # mismatch.
        signature_of(function).bind(None, **dict.fromkeys(names))


def takes_only_context(function: _Function) -> bool:
    try:
        _check_fit(function, ())
    except TypeError, ValueError:  # the function needs more arguments, or has no signature
        return False
    return True


@functools.lru_cache(maxsize=1_024)
def _fits(function: _Function, names: tuple[str, ...]) -> None:
    signature_of(function).bind(None, **dict.fromkeys(names))


def encoded_result(value: object, *, raw: bool) -> bytes:
    """Encodes a handler's result. Returns `NoResult` if it is not JSON or is too large.

    Raises:
        AttemptFailed: the value shows that the handler has not done its work.
    """
    if value is None:
        return b""
    if raw and isinstance(value, bytes):
        result = value
    else:
        try:
            result = _values.encode(value)
        except Exception as error:  # Encoding a model runs the application's code.
            _refuse_deferred(value)
            problem = text_of(error)
            return NoResult.because(f"the handler's result is not JSON serializable: {problem}")
    if len(result) > RESULT_BYTES_MAX and not isinstance(result, EncodedList):
        return NoResult.because(
            f"the handler returned {len(result)} bytes; the limit is {RESULT_BYTES_MAX}: store "
            "the result elsewhere and return its location"
        )
    return result


def _refuse_deferred(value: object) -> None:
    """Raises AttemptFailed for a generator or an awaitable, also inside nested collections."""
    waiting, seen = [value], set()
    while waiting:
        each = waiting.pop()
        if isinstance(each, dict | list | tuple | set) and id(each) not in seen:
            seen.add(id(each))
            waiting.extend(each.values() if isinstance(each, dict) else each)
        # These values stand for work which has yet to be done.
        if isinstance(each, (Awaitable, Generator, AsyncGenerator, Future, map)):
            raise AttemptFailed(
                f"the handler returned a {type(each).__name__} object, so its work may not be "
                "done: await it or iterate over it before returning",
                kind=RESULT_INVALID,
                retryable=False,
            ) from None


def received_by(handler: _Function, arguments: dict[str, Any]) -> dict[str, Any]:
    """Returns JSON arguments as the handler's function gets them. Raises AttemptFailed."""
    decode = getattr(handler, DECODE, None)
    return arguments if decode is None else decode(arguments)
