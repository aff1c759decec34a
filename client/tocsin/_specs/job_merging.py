"""The warning for a job whose default policies would merge scheduled times that each matter.

The cluster gives it for what a definition shows, and a sync for what a function's code shows.
"""

from __future__ import annotations

from typing import NamedTuple

IS_NEEDED = "other jobs need its runs"
USES_TIME = "it uses its scheduled time"
RISK = "after a pause, outage or slow run, one run may cover several scheduled times"


class Policies(NamedTuple):
    """Names of policies, as in a job file."""

    misfire: str
    overlap: str


_MERGING = Policies("latest", "queue_one")
_SEPARATE = Policies("all", "queue_all")
_DROPPING = ("skip", "cancel_running")


def changes_to_separate(policies: Policies) -> dict[str, str]:
    """For each policy that merges times, the value that gives each time its own run."""
    rows = zip(Policies._fields, policies, _MERGING, _SEPARATE, strict=True)
    return {key: separate for key, value, merging, separate in rows if value == merging}


def merge_warnings(reason: str, written: Policies, effective: Policies) -> list[str]:
    """Empty if the author has chosen a policy that does not run every time."""
    changes = changes_to_separate(effective)
    if not changes or changes_to_separate(written) or any(each in _DROPPING for each in written):
        return []
    fix = " and ".join(f"{key} to {value}" for key, value in changes.items())
    key = next(iter(changes))
    accept = f"{key} to {getattr(_MERGING, key)}"
    return [f"{reason}, but {RISK}; set {fix}, or set {accept} to accept that"]
