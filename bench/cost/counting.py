"""Counts what each Python function executes on this thread."""

import contextlib
import sys
from collections import Counter
from collections.abc import Iterator
from threading import get_ident
from types import CodeType, FrameType

# For "calls" and "bytecodes", the count of each function. Resuming a coroutine counts as a call.
Counts = dict[str, dict[str, float]]


class _Function:
    __slots__ = ("bytecodes", "calls", "code", "name")

    def __init__(self, frame: FrameType) -> None:
        self.code: CodeType = frame.f_code  # keeps its ID from being reused
        self.name = f"{frame.f_globals.get('__name__')}:{self.code.co_qualname}"
        self.calls = 0
        self.bytecodes = 0


@contextlib.contextmanager
def counting(*, runs: int, bytecodes: bool) -> Iterator[Counts]:
    """Yields the counts per run, which are filled in when the block ends."""
    functions: dict[int, _Function] = {}
    thread = get_ident()

    def on_call(code: CodeType, *_: object) -> None:
        if get_ident() == thread:
            if id(code) not in functions:
                functions[id(code)] = _Function(sys._getframe(1))
            functions[id(code)].calls += 1

    def on_instruction(code: CodeType, offset: int) -> None:
        if get_ident() == thread and (function := functions.get(id(code))):
            function.bytecodes += 1

    tool, events = sys.monitoring.PROFILER_ID, sys.monitoring.events
    sys.monitoring.use_tool_id(tool, __name__)
    for event in events.PY_START, events.PY_RESUME, events.PY_THROW:
        sys.monitoring.register_callback(tool, event, on_call)
    sys.monitoring.register_callback(tool, events.INSTRUCTION, on_instruction)
    wanted = events.PY_START | events.PY_RESUME | events.PY_THROW
    sys.monitoring.set_events(tool, wanted | events.INSTRUCTION if bytecodes else wanted)
    counts: Counts = {}
    try:
        yield counts
    finally:
        sys.monitoring.free_tool_id(tool)
    for unit in ("calls", "bytecodes") if bytecodes else ("calls",):
        totals: Counter[str] = Counter()
        for function in functions.values():
            totals[function.name] += getattr(function, unit)
        counts[unit] = {name: total / runs for name, total in totals.items()}
