"""Remembers the keys that a job has used, once no stored run shows them.

A timer from a backup must not undo what the application has done with its key since the job came
back. A deploy can also bring a job back, so every job has this memory. It ends at `KEYS_MAX` keys,
and is erased after `run_retention`, like the keys themselves. From then on, the past of a key
without a stored run is unknown.

A restored timer without a key is remembered by its run's name.
"""

from hashlib import blake2b

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Run, UsedKeys
from tocsin_node.core.store.state import State

KEYS_MAX = 10_000  # for each job
_DIGEST_BYTES = 8


def note_run(state: State, run: Run) -> None:
    """Call this when a run is evicted or loses its key."""
    if run.origin.child is None and not run.origin.is_superseded:
        note(state, run.job, run.origin.key or run.name)


def note(state: State, name: str, key: str) -> None:
    if state.schema < schemas.MARKS_KEYS or (job := state.job(name)) is None:
        return
    used = state.used_keys.get(name) or UsedKeys(name)
    if state.time_ms - job.create_time_ms >= state.limits.run_retention_ms:
        state.used_keys[name] = UsedKeys(name, is_complete=False)
    elif used.is_complete and (digest := _digest(key)) not in used.digests:
        if len(used.digests) < KEYS_MAX * _DIGEST_BYTES:
            state.used_keys[name] = replace(used, digests=used.digests + digest)
        else:
            state.used_keys[name] = replace(used, is_complete=False)


def was_used(state: State, job: str, key: str) -> bool | None:
    """Whether a key without a stored run was used or cancelled; None if that is unknown."""
    used = state.used_keys.get(job) or UsedKeys(job)
    return _digest(key) in used.digests or (False if used.is_complete else None)


def _digest(key: str) -> bytes:
    return blake2b(key.encode(), digest_size=_DIGEST_BYTES).digest()
