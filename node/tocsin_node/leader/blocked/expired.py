"""Turns expired clocks into the findings of a subscription, so that it hears of each once.

The explanation of an expired clock can change from one scan to the next. The delay before a report
is therefore timed for the clock, whose key then keeps the job in its first incident. A job has one
clock for a stop and one for its slow runs. They share an incident if they have the same cause.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import filterfalse, islice

from tocsin_node.core import allowances
from tocsin_node.core.model import EventKind, Incident, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import explanations, stuck_keys
from tocsin_node.leader.blocked.findings import Audience, Expired, Finding, clock_keys
from tocsin_node.leader.blocked.kinds import Stall, own_cause
from tocsin_node.leader.blocked.timers import Timers

CAUSES_MAX = 50  # a team's further causes share one incident
DELIVERIES_READ = 100


class ExpiredJobs:
    def __init__(self) -> None:
        # By subscription and clock, when another incident stopped reporting the job. It is
        # None while that incident still does.
        self._covered: dict[tuple[str, str], int | None] = {}
        self._before: dict[tuple[str, str], int | None] = {}
        # By subscription and reported job, when its reported problem was last found.
        self._found_ms: dict[tuple[str, str], int] = {}
        self._found_before_ms: dict[tuple[str, str], int] = {}
        self._pass_count = self._now_ms = 0

    def begin_pass(self, now_ms: int) -> None:
        self._before, self._covered, self._now_ms = self._covered, {}, now_ms
        self._found_before_ms, self._found_ms = self._found_ms, {}
        self._pass_count += 1

    def take_over(self, state: State, audience: Audience, opened: list[Incident]) -> Iterator[None]:
        """In a new leader's first pass, finds the jobs that the last one let catch up.

        The subscription's retained deliveries show that. Without them, a job is reported early.
        """
        if self._pass_count > 1 or not audience.expired:
            return
        name = audience.subscription.name
        for incident in opened:
            # The report of one of a job's two signals does not stand for the other.
            jobs = filterfalse(audience.knows_clock, incident.jobs)
            self._before.update({(name, key): None for job in jobs for key in clock_keys(job)})
        ended = list(_ended(state, name, self._now_ms - allowances.FLOOR_MS))
        for job, clock, stall, _ in audience.expired:
            for incident, end_ms in ended:
                may_include = job in incident.jobs or incident.job_count > len(incident.jobs)
                if may_include and (stall.since_ms or 0) + allowances.FLOOR_MS <= end_ms:
                    self._before.setdefault((name, clock), end_ms)
            yield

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
        # An incident drops the key of a cause that is gone for a while. If the reported run is the
        # cause again, the job's second signal still belongs to that incident.
        told_clocks = {
            (each.job, each.stall.cause): each.clock
            for each in audience.expired
            if each.clock in audience.told and each.stall.blocked_by in audience.told_runs
        }
        for expired in audience.expired:
            job, clock, stall, _ = expired
            if clock in audience.told:
                for key in {clock, stall.cause} & audience.told:
                    _finding(audience, key, job, stall)
            elif not (self._is_covered(audience, expired, timers) or (is_early and expired.keys)):
                # A cause with a kind of its own gets the first chance to be reported.
                is_due = timers.has_lasted(clock, lasts_ms * (2 if expired.keys else 1))
                if is_due and (other := told_clocks.get((job, stall.cause))):
                    _finding(audience, other, job, stall).clocks.append(expired)
                else:
                    _add(audience, counts, expired, is_due=is_due)
            yield

    def keep_stuck_keys(self, state: State, audience: Audience) -> Iterator[None]:
        """Keeps a job in its incident until its stuck keys were retried; see stuck_keys.py."""
        for name in sorted({key.partition(" ")[2] for key in audience.told}):
            keys = audience.told.intersection((*clock_keys(name), own_cause(name)))
            if not keys or (job := state.job(name)) is None:
                continue
            pair = audience.subscription.name, name
            is_found = not keys.isdisjoint(audience.findings)
            found_ms = self._now_ms if is_found else self._found_before_ms.get(pair, self._now_ms)
            self._found_ms[pair] = found_ms
            if not is_found and stuck_keys.awaits_retry(state, job, found_ms, self._now_ms):
                for key in keys:
                    _finding(audience, key, name, explanations.unknown(name))
            yield

    def _is_covered(self, audience: Audience, expired: Expired, timers: Timers) -> bool:
        """Whether another incident reports the job, or has ended and the job may be catching up."""
        pair = audience.subscription.name, expired.clock
        if any(key in audience.told or key in audience.beginning for key in expired.keys):
            self._covered[pair] = None
            return True
        if pair not in self._before:
            return False
        since_ms = self._covered[pair] = self._before[pair] or self._now_ms
        return not timers.has_passed(since_ms + allowances.FLOOR_MS)


def _ended(state: State, subscription: str, since_ms: int) -> Iterator[tuple[Incident, int]]:
    """The incidents whose end a subscription was sent since a time, newest first."""
    own = state.run_indexes.get(subscription)
    for name in islice(reversed(own.runs), DELIVERIES_READ) if own else ():
        event = state.runs[name].event
        is_end = event and event.kind is EventKind.UNBLOCKED and event.time_ms > since_ms
        if event and event.incident and is_end:
            yield event.incident, event.time_ms


def _add(
    audience: Audience, counts: Counter[tuple[str, str]], expired: Expired, *, is_due: bool
) -> None:
    job = expired.job
    stall = expired.stall
    if stall.cause not in audience.told and stall.cause not in audience.findings:
        quota = stall.kind.name, namespace_of(job)
        counts[quota] += 1
        if counts[quota] > CAUSES_MAX:
            stall = replace(explanations.unknown(job), run_count=stall.run_count)
    finding = _finding(audience, stall.cause, job, stall)
    if job not in finding.jobs:
        finding.add(job, stall, is_blocking=False)
    if is_due:
        finding.clocks.append(expired)


def _finding(audience: Audience, key: str, job: str, stall: Stall) -> Finding:
    if (finding := audience.findings.get(key)) is None:
        finding = audience.findings[key] = Finding(stall)
    finding.namespaces[namespace_of(job)] = None
    finding.is_blocking = True
    return finding
