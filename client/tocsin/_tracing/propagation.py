"""Validates W3C trace context, and finds the one that a trigger should carry."""

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from contextvars import ContextVar

lazy from opentelemetry.trace import get_current_span

Trace = tuple[str, str]  # traceparent and tracestate

API_MODULE = "opentelemetry.trace"  # used only once the program itself has imported it
TRACESTATE_LENGTH_MAX = 512
TRACESTATE_MEMBERS_MAX = 32

# Versions after 00 may append fields.
_PARENT = re.compile(
    r"(?!ff)([0-9a-f]{2})-((?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-[!-~]{0,200})?"
)
_MEMBER = re.compile(r"[a-z0-9][a-z0-9_*/@-]{0,255}=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{1,256}")

_inherited: ContextVar[Trace | None] = ContextVar("tocsin.trace", default=None)


def validated(traceparent: str, tracestate: str) -> Trace | None:
    """The context in version 00, or None. A bad or oversized tracestate alone is left out."""
    found = _PARENT.fullmatch(traceparent)
    if found is None or (found[1] == "00" and found[3]):
        return None
    parts = tracestate.split(",") if len(tracestate) <= TRACESTATE_LENGTH_MAX else []
    members = [member for part in parts if (member := part.strip(" \t"))]
    valid = len(members) <= TRACESTATE_MEMBERS_MAX and all(map(_MEMBER.fullmatch, members))
    return f"00-{found[2]}", ",".join(members) if valid else ""


def current() -> Trace | None:
    """The context of the current OpenTelemetry span, or else the inherited one."""
    if API_MODULE in sys.modules:
        span = get_current_span().get_span_context()
        if span.is_valid:
            parent = f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
            return validated(parent, span.trace_state.to_header())
    return _inherited.get()


@contextlib.contextmanager
def from_environment() -> Iterator[None]:
    """Makes triggers inherit TRACEPARENT and TRACESTATE. Suits short-lived processes only."""
    trace = validated(os.environ.get("TRACEPARENT", ""), os.environ.get("TRACESTATE", ""))
    token = _inherited.set(trace)
    try:
        yield
    finally:
        _inherited.reset(token)
