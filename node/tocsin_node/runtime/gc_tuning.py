"""Tunes Python's garbage collector, so that full collections are rare and avoid the leader.

A full collection visits every live container, and stalls the event loop for tens of milliseconds
with tens of thousands of jobs. The state has no cycles and most other cycles die young. So young
collections run as usual, and a full one runs hourly on followers. A leader postpones it for up to a
day, and then scans only the objects created since the last one.
"""

import asyncio
import ctypes
import gc
import itertools
import logging
from collections.abc import Callable, Collection
from typing import Any

# Net allocations between two collections of the youngest generation. It exceeds what the frames of
# a thousand sessions hold at once, which would otherwise be scanned again and again.
YOUNG_ALLOCATIONS = 25_000
# Every second collection includes the middle generation: 50,000 objects, in up to 40 ms.
YOUNG_COLLECTIONS = 0
MANY_STREAMS = 75  # fewer than an overloaded leader keeps
YOUNG_EVERY_S = 1.0  # while there are that many
MIDDLE_EVERY = 4  # of those collections; a call that survives one may leave old garbage
NEVER = 1_000_000_000
FULL_EVERY_S = 3_600.0
POSTPONEMENTS_MAX = 23  # consecutive full collections that a leader skips

log = logging.getLogger("tocsin_node.gc_tuning")


def set_thresholds() -> None:
    """Freezes the objects loaded so far, and enables young collections only."""
    gc.freeze()
    gc.set_threshold(YOUNG_ALLOCATIONS, YOUNG_COLLECTIONS, NEVER)
    gc.enable()


def untrack(references: Collection[Any]) -> None:
    """Stops the garbage collector from tracking a list. The list must never be part of a cycle.

    Even a young collection traverses every item of a new list, which stalls the event loop for 20
    to 150 ms per million records. A growing list stays young as long as little else is allocated.
    """
    ctypes.pythonapi.PyObject_GC_UnTrack(ctypes.py_object(references))


async def collect_young(streams: Callable[[], int]) -> None:
    """Keeps the young generations small while there are many streams. Runs until cancelled.

    Each frame replaces a stream's waiting objects. That adds no net allocations, so the objects of
    all streams would gather for one long collection. Refused calls leave cycles that are slow to
    free, and gather too.
    """
    for count in itertools.count(1):
        await asyncio.sleep(YOUNG_EVERY_S)
        if streams() >= MANY_STREAMS:
            gc.collect(0 if count % MIDDLE_EVERY else 1)


async def collect_periodically(leads: Callable[[], bool], *, every_s: float = FULL_EVERY_S) -> None:
    """Runs the periodic full collections until cancelled. A leader postpones them."""
    postponed = 0
    while True:
        await asyncio.sleep(every_s)
        if not leads():
            # Frozen objects may have become garbage since the last collection.
            gc.unfreeze()
        elif postponed < POSTPONEMENTS_MAX:
            postponed += 1
            continue
        postponed = 0
        found = gc.collect()
        gc.freeze()
        log.debug("full garbage collection found %d unreachable objects", found)
