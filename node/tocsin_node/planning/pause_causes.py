"""Who or what paused a job or queue. A pause from before schema 8 has that only in its note."""

from __future__ import annotations

from msgspec.structs import replace

from tocsin import _older_messages
from tocsin_node.core.model import SECOND_MS, Job, PauseCause, ScopeLimits
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State


def of_job(state: State, job: Job) -> PauseCause:
    """The cause of a paused job's pause."""
    return holds.pause_of(state, job.name).cause or of_note(job.pause_note)


def of_note(note: str) -> PauseCause:
    return PauseCause(_older_messages.job_pause_cause(note))


def with_cause(gate: ScopeLimits) -> ScopeLimits:
    """The gate, with the cause of its pause and any pause that a restore replaced."""
    if not gate.paused or gate.cause is not None:
        return gate
    cause, end, note = _older_messages.queue_pause(gate.note)
    until_ms = round(end.timestamp() * SECOND_MS) if end else 0
    return replace(gate, cause=PauseCause(cause), earlier_until_ms=until_ms, earlier_note=note)
