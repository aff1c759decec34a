"""Recognizes a renamed function among the jobs that a sync creates and removes, and advises."""

from collections.abc import Callable, Iterator, Sequence
from difflib import SequenceMatcher

from tocsin._deploy.owners import is_paused_by_a_person
from tocsin._owner_labels import SIGNATURE_LABEL, is_generated
from tocsin.types import Applied, Job

PAIRS_MAX = 10_000  # more than this is no rename by hand


def rename_hints(
    removed: Sequence[Job],
    created: Sequence[Applied],
    name_option: Callable[[str], str],
    *,
    is_for_dev: bool,
) -> Iterator[str]:
    """Pairs jobs with the same handler, or else the same work. The most similar names go first.

    Args:
        name_option: The option that declares the job of a full name.
        is_for_dev: The old job is already deleted here, so the advice is for other clusters.
    """
    if len(removed) * len(created) > PAIRS_MAX:
        return
    returned = {each.job.name for each in created if each.returned}
    pairs = [(old, new.job) for old in removed for new in created if _is_alike(old, new.job)]
    pairs.sort(key=lambda pair: _likeness(*pair), reverse=True)
    where = " on a cluster that still has it" if is_for_dev else ""
    paired: set[str] = set()
    for old, new in pairs:
        if paired.isdisjoint((old.name, new.name)):
            paired.update((old.name, new.name))
            advice = f"To keep the old job{where}, declare it with {name_option(old.name)}"
            yield _hint(old, new, advice, has_returned=new.name in returned)


def dev_rename_advice(old: str, keep: str) -> str:
    """`tocsin dev` has no --force, because it deploys after each save."""
    return (
        f"After a rename, {keep}. Otherwise run `tocsin job delete {old} --cancel-running --yes`, "
        "and save again. If tocsin dev has stopped, first start it with --reload"
    )


def _hint(old: Job, new: Job, advice: str, *, has_returned: bool) -> str:
    """A return probably undoes a rename, so it gets no advice to keep the job that it replaces."""
    pause = ", and does not inherit its pause" if is_paused_by_a_person(old) else ""
    effect = (
        f"It does not take over that job's timers or its missed and failed times{pause}. Work that "
        "it repeats gets other idempotency keys"
    )
    if has_returned:
        return f"{new.name} returns, and looks like the earlier name of {old.name}. {effect}"
    return f"{new.name} looks like a rename of {old.name}, but is a new job. {effect}. {advice}"


def _is_alike(old: Job, new: Job) -> bool:
    fields = ("schedules", "payload", "queue", "params")
    if is_generated(old) or is_generated(new):
        return False
    if old.handler == new.handler:
        return True
    signatures = {each.labels.get(SIGNATURE_LABEL) for each in (old, new)}
    is_called_alike = len(signatures) == 1 and bool(old.after) == bool(new.after)
    return is_called_alike and all(getattr(old, f) == getattr(new, f) for f in fields)


def _likeness(old: Job, new: Job) -> tuple[bool, float]:
    return old.handler == new.handler, SequenceMatcher(None, old.name, new.name).ratio()
