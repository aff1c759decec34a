"""Counts what each Python function executes on this thread."""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any

# For "calls" and "bytecodes", the count of each function. Resuming a coroutine counts as a call.
Counts = dict[str, dict[str, float]]


class _Function:
    __slots__ = ("bytecodes", "calls", "code", "name")

    def __init__(self, frame: FrameType) -> None:
        self.code: CodeType = frame.f_code  # keeps its ID from being reused
        self.name = f"{frame.f_globals.get('__name__')}:{self.code.co_qualname}"
        self.calls = 0
        self.bytecodes = 0

    def on_event(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "opcode":
            self.bytecodes += 1


@contextlib.contextmanager
def counting(*, runs: int, bytecodes: bool) -> Iterator[Counts]:
    """Yields the counts per run, which are filled in when the block ends."""
    functions: dict[int, _Function] = {}

    def on_call(frame: FrameType, event: str, argument: object) -> Callable[..., Any] | None:
        function = functions.get(id(frame.f_code))
        if function is None:
            function = functions[id(frame.f_code)] = _Function(frame)
        function.calls += 1
        if not bytecodes:
            return None
        frame.f_trace_lines = False
        frame.f_trace_opcodes = True
        return function.on_event

    counts: Counts = {}
    previous = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(previous)
    for unit in ("calls", "bytecodes") if bytecodes else ("calls",):
        totals: Counter[str] = Counter()
        for function in functions.values():
            totals[function.name] += getattr(function, unit)
        counts[unit] = {name: total / runs for name, total in totals.items()}
