"""Counts what the worker library of any release sends, under the names that stand-ins use."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import grpc

from tocsin._transport.channel._stream import Stream


def count_sent(counts: Counter[str]) -> None:
    calls = grpc.aio._channel
    count(counts, grpc.aio, "secure_channel", "channels")
    count(counts, calls.UnaryUnaryMultiCallable, "__call__", "calls")
    count(counts, calls.UnaryStreamMultiCallable, "__call__", "streams")
    count(counts, calls.StreamStreamMultiCallable, "__call__", "streams")
    count(counts, Stream, "__init__", "dials")
    count(counts, Stream, "write", "frames", lambda _, frame: not frame.HasField("hello"))


def count(
    counts: Counter[str],
    owner: object,
    name: str,
    key: str,
    amount: Callable[..., int] = lambda *_: 1,
) -> None:
    """Adds to `counts[key]` at each call of a function. `amount` receives its arguments."""
    original = getattr(owner, name)

    def counted(*arguments: Any, **options: Any) -> Any:
        counts[key] += amount(*arguments)
        return original(*arguments, **options)

    setattr(owner, name, counted)
