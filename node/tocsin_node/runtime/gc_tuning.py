"""When the interpreter may look through everything for garbage: hardly ever, and not on a leader.

A full collection visits every container that lives, tens of milliseconds for tens of thousands of
jobs, and the event loop stands still for it. State holds no cycles, and most cycles that others
make die young; so young collections go on as always, and a full one happens once an hour, while
this node does not lead. One that leads for a day looks through what is new since the last one.
Refuses to know what garbage is made of.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging
from collections.abc import Callable, Collection
from typing import Any

# Net allocations between two collections of the youngest generation. It exceeds what the frames of
# a thousand sessions hold at once, which would otherwise be scanned again and again.
YOUNG_ALLOCATIONS = 25_000
# Every second collection includes the middle generation: 50,000 objects, in up to 40 ms.
YOUNG_COLLECTIONS = 0
NEVER = 1_000_000_000
FULL_EVERY_S = 3_600.0
PUT_OFF_MAX = 23  # times that a leader puts one off

log = logging.getLogger("tocsin_node.gc_tuning")


def none_while_loading() -> None:
    """Ends all collections for now: what a starting node loads is looked through for nothing."""
    gc.collect()
    gc.disable()


def set_thresholds() -> None:
    """Begins collections, none of them in full; keeps what was loaded so far out of them."""
    gc.freeze()
    gc.set_threshold(YOUNG_ALLOCATIONS, YOUNG_COLLECTIONS, NEVER)
    gc.enable()


def leave_out(references: Collection[Any]) -> None:
    """Keeps a list out of all collections; for one that can be a part of no cycle.

    The next collection, even one of the youngest, goes through everything that a new list refers
    to: 20 to 150 ms for a million records, in which the event loop stands still. A list that grows
    counts as new for as long as hardly anything else is made.
    """
    ctypes.pythonapi.PyObject_GC_UnTrack(ctypes.py_object(references))


async def collect_now_and_then(leads: Callable[[], bool], *, every_s: float = FULL_EVERY_S) -> None:
    """Makes the full collections, until cancelled. One that falls due on a leader waits."""
    put_off = 0
    while True:
        await asyncio.sleep(every_s)
        if not leads():
            # What was kept out of collections until now may have become garbage since.
            gc.unfreeze()
        elif put_off < PUT_OFF_MAX:
            put_off += 1
            continue
        put_off = 0
        found = gc.collect()
        gc.freeze()
        log.debug("full garbage collection found %d unreachable objects", found)
