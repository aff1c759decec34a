"""Finds the times of a period for which a job has no run, because `after` has yet to start one.

Nothing records such a time for the follower. It shows only as a time without a success in a job
above it, and only a repair of that job can get it done.

Generators yield between small steps, and the state may change during each pause.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from itertools import islice

from tocsin.diagnostics import Advice
from tocsin_node.core.model import Condition, Job
from tocsin_node.core.model.periods import span
from tocsin_node.core.rules.by_request.finishing import Busy
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store import after_results
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Kind
from tocsin_node.planning import advice
from tocsin_node.planning.causes import Causes, Sees
from tocsin_node.planning.graph import Span
from tocsin_node.planning.states import JobStates, is_dismissed
from tocsin_node.planning.timeline import TimeState
from tocsin_node.planning.undone import Row
from tocsin_node.planning.unlisted import TIMES_MAX

_BLOCKED = "is blocked"
_DISMISSED = "was dismissed"
# By the state of an upstream time.
_CAUSES = {
    "failed": "failed",
    "cancelled": "was cancelled",
    "skipped": "was skipped",
    "missed": "was missed",
    "paused": "is paused",
}


class Unfollowed:
    """Reads one period.

    Args:
        is_planned: whether the plan has a job's own rows, which then report its times.
    """

    def __init__(
        self, state: State, period: Span, sees: Sees, is_planned: Callable[[str], bool]
    ) -> None:
        self._state, self._period = state, period
        self._sees, self._is_planned = sees, is_planned
        self._causes = Causes(state)

    def rows(self, job: Job) -> Generator[None, None, list[Row]]:
        """Returns a row for each job above this one and each cause. `fix` explains it."""
        rows: list[Row] = []
        if holds.is_retired(self._state, job.name):
            return rows
        for follower, upstream in self._links(job):
            first_ms = max(self._period.first_ms, job.create_time_ms, follower.create_time_ms)
            found = yield from self._times(follower, upstream, first_ms)
            rows += (_row(job, upstream, cause, times) for cause, times in found.items())
        return rows

    def _links(self, job: Job) -> Iterator[tuple[Job, Job]]:
        """Pairs each job above this one with the job that follows it, on the way down."""
        followers, seen = [job], {job.name}
        for follower in followers:
            for after in follower.template.after:
                if after.condition is Condition.FAILURE or after.job in seen:
                    continue
                seen.add(after.job)
                upstream = self._state.job(after.job)
                if upstream and self._sees(after.job) and not self._is_planned(after.job):
                    followers.append(upstream)
                    yield follower, upstream

    def _times(
        self, follower: Job, upstream: Job, first_ms: int
    ) -> Generator[None, None, dict[str, list[int]]]:
        """By cause, the times of a job that have not started its follower."""
        state, last_ms = self._state, self._period.last_ms
        found: defaultdict[str, list[int]] = defaultdict(list)
        if first_ms > last_ms or state.job(upstream.name) is None:
            return found
        busy, states = Busy(state, upstream), JobStates(state, upstream)
        yield from states.load(first_ms, last_ms)
        for each in islice(states.times(first_ms, last_ms, skips_successes=True), TIMES_MAX):
            if state.job(follower.name) is None or state.job(upstream.name) is None:
                return {}
            cause = self._cause(upstream, each, busy)
            if cause and not self._has_followed(follower, upstream, each):
                found[cause].append(each.time_ms)
            yield
        return found

    def _cause(self, upstream: Job, each: TimeState, busy: Busy) -> str:
        """Why a time will not succeed unless a person acts; "" if it may, or has."""
        if each.run is not None and each.run.origin.period is None:
            return ""  # A triggered run belongs to no period.
        if (running := busy.run_at(each.time_ms, each.upstream)) is not None:
            is_blocked = self._causes.of_run(running, self._sees) is not None
            return _BLOCKED if is_blocked or holds.is_held(self._state, running) else ""
        if each.state not in _CAUSES or busy.has(each.time_ms, each.upstream):
            return ""
        return _DISMISSED if is_dismissed(self._state, upstream, each) else _CAUSES[each.state]

    def _has_followed(self, follower: Job, upstream: Job, each: TimeState) -> bool:
        """Whether an end of this time has started the follower, whose own rows then report it."""
        own = (after for after in follower.template.after if after.job == upstream.name)
        follows_any_end = any(after.condition is Condition.ANY for after in own)
        if follows_any_end and each.state in ("failed", "cancelled"):
            return True
        results = after_results.of(self._state, follower.name, upstream.name)
        return results.at(each.time_ms) is not None


def _row(job: Job, upstream: Job, cause: str, times: list[int]) -> Row:
    fact = f"it follows {upstream.name}, which {cause}"
    if cause == _DISMISSED:
        fix = Advice(f"it follows work of {upstream.name} that {cause}")
    else:
        fix = Advice(f"{fact}; run", advice.repair_of(upstream.name, Span(times[0], times[-1])))
    period = span(times[0], times[-1], len(times))
    return Row(
        job.name,
        Kind.SKIPPED,
        times[0],
        period=period,
        count=len(times),
        quiet=cause == _DISMISSED,
        fix=fix,
        is_unlisted=True,
    )
