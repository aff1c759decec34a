"""Recognizes a renamed function among the jobs that a sync creates and removes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher

from tocsin._specs.job_owners import is_paused_by_a_person
from tocsin.types import Job

PAIRS_MAX = 10_000  # more than this is no rename by hand


def rename_hints(removed: Sequence[Job], created: Sequence[Job]) -> Iterator[str]:
    """Pairs jobs with the same handler, or else the same work. The most similar names go first."""
    if len(removed) * len(created) > PAIRS_MAX:
        return
    pairs = [(old, new) for old in removed for new in created if _is_alike(old, new)]
    pairs.sort(key=lambda pair: _likeness(*pair), reverse=True)
    paired: set[str] = set()
    for old, new in pairs:
        if paired.isdisjoint((old.name, new.name)):
            paired.update((old.name, new.name))
            pause = ", and does not inherit its pause" if is_paused_by_a_person(old) else ""
            yield (
                f"{new.name} looks like a rename of {old.name}. It is a new job{pause}; to keep "
                f'the old one, declare it with name="{old.name}", handler="{old.handler}"'
            )


def _is_alike(old: Job, new: Job) -> bool:
    fields = ("schedules", "payload", "queue", "params")
    return old.handler == new.handler or all(getattr(old, f) == getattr(new, f) for f in fields)


def _likeness(old: Job, new: Job) -> tuple[bool, float]:
    return old.handler == new.handler, SequenceMatcher(None, old.name, new.name).ratio()
