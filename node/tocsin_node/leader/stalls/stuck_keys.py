"""Groups the stuck keys of an `in_order` job, so that one which is known hides no other.

A job has one incident for its slow runs, which names the first. The keys that got stuck in the same
hour form one further problem, so a job causes at most one such event for each hour.
"""

from __future__ import annotations

from tocsin_node.core.model import Job
from tocsin_node.core.store.baselines import assigned_ms
from tocsin_node.leader.stalls.clocks import Expiry, JobClocks

PERIOD_MS = 3_600_000
# A group is reported once it has lasted this long while other keys succeed. By then it has all its
# keys, and those that an outage had stopped have been retried.
LASTS_MS = PERIOD_MS
OPEN_MAX = 10  # groups of one job that a subscription knows of at once; more wait for room


def groups(job: Job, clocks: JobClocks) -> dict[str, list[Expiry]]:
    """The slow runs that have started, by the key of their problem (findings.py), oldest first."""
    found: dict[str, list[Expiry]] = {}
    for expiry in clocks.slow():
        if expiry.run is not None and (start_ms := assigned_ms(expiry.run)) is not None:
            found.setdefault(f"keys {job.name} {start_ms // PERIOD_MS}", []).append(expiry)
    return found
