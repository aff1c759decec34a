"""Turns expired clocks into the findings of a subscription, so that it hears of each job once.

The explanation of an expired clock can change from one scan to the next. The delay before a report
is therefore timed for the job, and the job's `clock_key` then keeps it in its first incident.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from tocsin_node.core import paces
from tocsin_node.core.model import namespace_of
from tocsin_node.leader.stalls import explanations
from tocsin_node.leader.stalls.findings import Audience, Expired, Finding, clock_key
from tocsin_node.leader.stalls.kinds import Stall
from tocsin_node.leader.stalls.timers import Timers

CAUSES_MAX = 50  # a team's further causes share one incident


class ExpiredJobs:
    def __init__(self) -> None:
        # The subscriptions and expired jobs for which another incident is or was open.
        self._covered: set[tuple[str, str]] = set()
        self._before: set[tuple[str, str]] = set()

    def begin_pass(self) -> None:
        self._before, self._covered = self._covered, set()

    def add_findings(
        self,
        audience: Audience,
        open_counts: Counter[tuple[str, str]],
        timers: Timers,
        lasts_ms: int,
        *,
        is_early: bool,
    ) -> Iterator[None]:
        """Adds a finding for each expired job, yielding after each.

        Args:
            open_counts: The subscription's open incidents, by kind and team.
            lasts_ms: How long a problem must last before it is reported.
            is_early: Whether workers may still be on their way to this leader.
        """
        counts = open_counts.copy()
        for expired in audience.expired:
            job, stall, _ = expired
            if clock_key(job) in audience.told:
                for key in {clock_key(job), stall.cause} & audience.told:
                    _finding(audience, key, job, stall)
            elif not (self._is_covered(audience, expired, timers) or (is_early and expired.keys)):
                # A cause with a kind of its own gets the first chance to be reported.
                is_due = timers.has_lasted(clock_key(job), lasts_ms * (2 if expired.keys else 1))
                _add(audience, counts, job, stall, is_due=is_due)
            yield

    def _is_covered(self, audience: Audience, expired: Expired, timers: Timers) -> bool:
        """Whether another incident reports the job, or has ended and the job may be catching up."""
        pair = audience.subscription.name, expired.job
        is_covered = any(key in audience.told or key in audience.beginning for key in expired.keys)
        if not is_covered and pair in self._before:
            is_covered = not timers.has_lasted((pair, "catches up"), paces.FLOOR_MS)
        if is_covered:
            self._covered.add(pair)
        return is_covered


def _add(
    audience: Audience, counts: Counter[tuple[str, str]], job: str, stall: Stall, *, is_due: bool
) -> None:
    if stall.cause not in audience.told and stall.cause not in audience.findings:
        quota = stall.kind.name, namespace_of(job)
        counts[quota] += 1
        if counts[quota] > CAUSES_MAX:
            stall = replace(explanations.unknown(job), run_count=stall.run_count)
    finding = _finding(audience, stall.cause, job, stall)
    if job not in finding.jobs:
        finding.add(job, stall, is_blocking=False)
    if is_due:
        finding.clocks.append(job)


def _finding(audience: Audience, key: str, job: str, stall: Stall) -> Finding:
    if (finding := audience.findings.get(key)) is None:
        finding = audience.findings[key] = Finding(stall)
    finding.namespaces[namespace_of(job)] = None
    finding.is_blocking = True
    return finding
