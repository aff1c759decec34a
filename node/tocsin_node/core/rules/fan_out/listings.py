"""Lets a run's first child, its "listing", name the run's other parts.

The job is stored with the single part `_list`, so a parent starts with that child alone. The entry
that records the child's success also stores the names in the parent, and gives it a new `Family` of
their size. From then on the rules for fixed parts apply. A retry keeps both, so a run lists twice
only on request (by_request/relisting.py).
"""

from collections.abc import Sequence

from msgspec.structs import replace

from tocsin_node.core import schemas, shares
from tocsin_node.core.command import Complete
from tocsin_node.core.model import CHILD_MARK, LISTING, Attempt, AttemptOutcome, Family, Run
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import listing_of

# Error kinds.
INVALID = "parts-invalid"
OVER_QUOTA = "parts-over-quota"
TOO_FEW = "parts-too-few"

_SUFFIX = CHILD_MARK + LISTING


def of_parent(state: State, parent: Run) -> Run | None:
    """A parent's listing, if it is stored."""
    return state.runs.get(parent.name + _SUFFIX)


def is_listing(run: str) -> bool:
    return run.endswith(_SUFFIX)


def packed(names: Sequence[str]) -> str:
    """A list as `Complete.parts` and `Origin.parts` hold it."""
    return " ".join(names)


def names_of(parent: Run) -> Sequence[str]:
    """A listed parent's parts by index. They are gone once it has succeeded or been erased."""
    if parent.lacks_list:
        return (LISTING,)
    return parent.origin.only or parent.origin.parts.split()[: _listed_count(parent)]


def earlier_names(parent: Run) -> list[str]:
    """The parts that a parent had finished when it was made to list again."""
    return parent.origin.parts.split()[_listed_count(parent) :]


def _listed_count(parent: Run) -> int:
    family = parent.stage.family
    return family.count if family is not None and family.has_list else 0


def failure(state: State, run: Run, parts: str | None, details: bytes) -> Complete | None:
    """The failure to record for a leased child that reports success; None if it has succeeded."""
    if not is_listing(run.name):
        return None
    if parts is None:
        return invalid(run.name, run.last_token, "the worker sent a result, not a list of parts")
    if problem := _shortfall(state, run, parts):
        return replace(_retryable(run, TOO_FEW, problem), details=details)
    refused = capacity.refusal(state, shares.PAYLOADS, run.name, len(parts))
    if refused is None:
        return None
    message = f"the list of parts counts as a payload, and {refused.message}"
    return _retryable(run, OVER_QUOTA, message)


def _shortfall(state: State, run: Run, parts: str) -> str:
    """The error for a list with fewer names than `min_parts`; "" if it has enough."""
    fan_out = run.template.fan_out
    least = fan_out.min_parts if fan_out else 0
    count = len(parts.split())
    if count >= least:
        return ""
    found = "1 part" if count == 1 else f"{count or 'no'} parts"
    allows_none = not count and state.schema >= schemas.EMPTY_LIST_ADVICE
    remedy = "set min_parts to 0" if allows_none else "lower min_parts"
    return (
        f"the listing found {found}, but min_parts is {least}; check its log, and if the list is "
        f"right, {remedy} and retry the run with --current"
    )


def _retryable(run: Run, kind: str, message: str) -> Complete:
    return Complete(run.name, run.last_token, AttemptOutcome.FAILED, b"", kind, message)


def invalid(run: str, token: int, message: str) -> Complete:
    return Complete(run, token, AttemptOutcome.FAILED, b"", INVALID, message, retryable=False)


def was_refused(run: Run, attempt: Attempt) -> bool:
    """Whether an attempt may have been reported as a success, and recorded as a failure."""
    return is_listing(run.name) and attempt.error_kind in (INVALID, OVER_QUOTA, TOO_FEW)


def accepted(
    state: State, parent: Run, family: Family, listing: Run, parts: str
) -> tuple[Run, Family]:
    """Returns the parent with its list, and a tally in which the listing does not count."""
    names = parts.split()
    # The leader keeps the details of an empty list only if they have output.
    has_warning = not names and bool(listing.attempts[-1].details)
    if earlier := earlier_names(parent):
        finished = set(earlier)
        names = [name for name in names if name not in finished]
        parts = packed([*names, *earlier])
    count, is_recorded = len(names), state.schema >= schemas.DECIDES_AGAIN
    # The parent may have followed an edit while its listing was running.
    lister = listing if state.schema >= schemas.RUNS_FOLLOW_EDITS else parent
    resized = Family(
        count,
        bytes((count + 7) // 8),
        is_passed=family.is_passed,
        start_time_ms=family.start_time_ms,
        has_list=True,
        has_warning=has_warning and state.schema >= schemas.LISTING_WARNINGS,
        unnamed=family.unnamed,
        unnamed_dismissed=family.unnamed_dismissed,
        listed_by=listing_of(state.spec_of(lister)) if is_recorded else "",
    )
    return replace(parent, origin=replace(parent.origin, parts=parts)), resized
