"""Who or what paused a job or queue. A pause from before schema 8 has that only in its note."""

import contextlib
import re
from datetime import datetime

from msgspec.structs import replace

from tocsin_node.core.model import SECOND_MS, Job, PauseCause, ScopeLimits
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State

# The patterns describe notes that are already stored, so they do not change with new wording.
_JOB_NOTES = {
    PauseCause.CREATION: re.compile("created paused"),
    PauseCause.FAILURES: re.compile(
        r"paused automatically after (a failed run|\d+ failed runs in a row)"
    ),
    PauseCause.SYNC: re.compile("removed from the application's code; a later sync deletes it"),
    PauseCause.PRUNE: re.compile("removed from the job files; a later prune deletes it"),
}
_RESTORE_NOTE = re.compile(
    r"restored from a backup; review with tocsin cluster resume"
    r"(?:; was paused until (\S+Z)(?:: (.*))?)?",
    re.S,
)


def of_job(state: State, job: Job) -> PauseCause:
    """The cause of a paused job's pause."""
    return holds.pause_of(state, job.name).cause or of_note(job.pause_note)


def of_note(note: str) -> PauseCause:
    causes = (cause for cause, pattern in _JOB_NOTES.items() if pattern.fullmatch(note))
    return next(causes, PauseCause.PERSON)


def with_cause(gate: ScopeLimits) -> ScopeLimits:
    """The gate, with the cause of its pause and any pause that a restore replaced."""
    if not gate.paused or gate.cause is not None:
        return gate
    cause, until_ms, note = _of_queue_note(gate.note)
    return replace(gate, cause=cause, earlier_until_ms=until_ms, earlier_note=note)


def _of_queue_note(note: str) -> tuple[PauseCause, int, str]:
    """The cause, and the end and note of any pause that a restore replaced."""
    if found := _RESTORE_NOTE.fullmatch(note):
        with contextlib.suppress(ValueError):  # A restore writes a valid time.
            until_s = datetime.fromisoformat(found[1]).timestamp() if found[1] else 0
            return PauseCause.RESTORE, round(until_s * SECOND_MS), found[2] or ""
    return PauseCause.PERSON, 0, ""
