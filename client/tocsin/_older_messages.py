"""Recovers the facts that records, nodes and clients before 0.5.0 have only in a message.

Call these functions only if the field for the fact is unset. The patterns describe text that has
already been written, so they do not change when a message is reworded.
"""

from __future__ import annotations

import contextlib
import re
from datetime import datetime
from typing import NamedTuple

from tocsin.types import PauseCause

_JOB_NOTES = {
    PauseCause.CREATION: re.compile("created paused"),
    PauseCause.FAILURES: re.compile(
        r"paused automatically after (a failed run|\d+ failed runs in a row)"
    ),
    PauseCause.SYNC: re.compile("removed from the application's code; a later sync deletes it"),
    # An older node stores only the note of today's prune.
    PauseCause.PRUNE: re.compile("removed from the job files; a later prune deletes it"),
}
_RESTORE_NOTE = re.compile(
    r"restored from a backup; review with tocsin cluster resume"
    r"(?:; was paused until (\S+Z)(?:: (.*))?)?",
    re.S,
)
_REPAIR = re.compile(r"tocsin job repair \S+ --from (\S+) --to (\S+)")


class QueuePause(NamedTuple):
    paused_by: PauseCause
    earlier_resume_time: datetime | None = None
    earlier_pause_note: str = ""


def job_pause_cause(note: str) -> PauseCause:
    causes = (cause for cause, pattern in _JOB_NOTES.items() if pattern.fullmatch(note))
    return next(causes, PauseCause.PERSON)


def queue_pause(note: str) -> QueuePause:
    if found := _RESTORE_NOTE.fullmatch(note):
        with contextlib.suppress(ValueError):  # A restore writes a valid time.
            end = datetime.fromisoformat(found[1]) if found[1] else None
            return QueuePause(PauseCause.RESTORE, end, found[2] or "")
    return QueuePause(PauseCause.PERSON)


def stall_repair(fix: str, message: str) -> tuple[str, str, bool] | None:
    """The first and last time that a stall's fix repairs, and whether the first one failed."""
    found = _REPAIR.fullmatch(fix)
    return (found[1], found[2], message.endswith(" failed")) if found else None


def is_shard_removed(message: str, shard: int) -> bool:
    return f"shard {shard} was removed" in message


def is_deferred(state_reason: str) -> bool:
    return state_reason.startswith("triggered for later")
