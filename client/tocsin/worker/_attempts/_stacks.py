"""Formats where a running handler is. It shows source lines, and never variables."""

import itertools
import sys
import threading
import traceback
from collections.abc import Iterator
from types import FrameType

from tocsin.worker._capture._text import is_worker_frame, text_of

FRAMES_MAX = 40  # the innermost are kept
LENGTH_MAX = 8_000

_Place = tuple[FrameType, int]


def stack_of(thread_id: int, coroutine: object = None) -> str:
    """Returns the stack of a suspended coroutine, or else of the thread. Empty if it has none."""
    places = [] if getattr(coroutine, "cr_running", False) else list(_awaits(coroutine))
    if not places and thread_id != threading.get_ident():
        frame = sys._current_frames().get(thread_id)
        places = list(traceback.walk_stack(frame))[::-1] if frame is not None else []
    shown = list(itertools.dropwhile(_is_machinery, places)) or places
    lines = traceback.StackSummary.extract(iter(shown[-FRAMES_MAX:])).format()
    text = text_of("".join(lines))[-LENGTH_MAX:]
    return text and f"Stack (most recent call last):\n{text}"


def _awaits(coroutine: object) -> Iterator[_Place]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame, frame.f_lineno
        coroutine = getattr(coroutine, "cr_await", None)


def _is_machinery(place: _Place) -> bool:
    frame, _ = place
    return is_worker_frame(frame) or frame.f_globals.get("__name__") == "threading"
