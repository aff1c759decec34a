"""pipelines.md: a run is released when its needs are met, not before, and without delay."""

import itertools
from collections import Counter

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.requests import names_job
from tests.product_sim.definitions import DAY_MS, is_left_out, nominal_times, period_ms
from tests.product_sim.model import ms

TICKS_MAX = 3  # for which a run may wait with its needs met


def needed_times(life, times, need, upstream):
    """The upstream times that the times of a job need, as one set for each reading of the manual.

    It does not say which schedule gives the previous time after an edit, or the times before the
    upstream job existed, nor whether a time counts that it has only in a `backfill --again`,
    nor whether an excluded time fills a window.
    """
    first_ms, last_ms = min(times), max(times)
    periods = filter(None, map(period_ms, life.definitions))
    starts = {(first_ms - 1) // period * period for period in periods}
    starts.update(sorted(time for time in life.times if time < first_ms)[-1:])
    if need.match == "day":
        starts = {first_ms // DAY_MS * DAY_MS + ms(need.offset) - 1}
        first_ms = last_ms = (last_ms // DAY_MS + 1) * DAY_MS + ms(need.offset) - 1
    to_come = () if upstream.is_used_up else upstream.undecided(last_ms)
    scheduled = {*upstream.times, *to_come}
    excluded = upstream.excluded | {t for t in to_come if is_left_out(upstream.definition, t)}
    # Times before the upstream job existed are not required, but they do fill a window.
    earlier = [
        set(nominal_times(definition, first_ms - 9_000, min(last_ms, upstream.first_mark_ms)))
        for definition in (upstream.definitions[0], upstream.definition)
    ]
    repeated = {time for run in upstream.runs for time in run.times}
    readings = []
    counted = (scheduled, scheduled - excluded) if excluded else (scheduled,)
    for start_ms, own, before, again in itertools.product(
        starts, counted, earlier, (set(), repeated)
    ):
        known = sorted(time for time in own | before | again if time <= last_ms)
        window = [time for time in known if time > start_ms] or known[-1:]
        readings.append(set(window[-1:] if need.only == "last" else window))
    return readings


class Needs(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._ticks = Counter()
        self._released = set()
        self._waived = {}  # the times that each run covered when its needs were overridden

    def released(self, run):
        self._released.add(run)
        if self._is_overridden(run):
            self._waived[run] = set(run.times)
        elif not (run.shown.end_index and self.history.asked(run.name, "dismiss")):
            # A dismissal recreates an evicted run only to end it, so that needs no input.
            unmet = self._unmet(run, set.intersection)
            assert not unmet, f"{run} was released, but {unmet}"

    def backfilled(self, run):
        self._released.discard(run)
        self._waived.pop(run, None)

    def retried(self, run, before, previous_definition):
        if before.end_index:
            self.backfilled(run)
        if not run.shown.awaits_needs and self._is_overridden(run):
            self.released(run)

    def updated(self, run, before):
        """jobs.md: a run that has started continues without the needs that an edit adds."""
        has_started = before.attempt_count or before.stage.snoozes or str(before.state) == "LEASED"
        if has_started and not before.awaits_needs:
            self._released.add(run)
        elif before.template.needs != run.shown.template.needs:
            self._released.discard(run)

    def assigned(self, run):
        if run.times and run.definition.needs:
            assert run in self._released, f"{run} started without waiting for its needs"

    def ended(self, run):
        if run.state != "FAILED" or not run.shown.reason.startswith("upstream-unmet"):
            return
        jobs = run.definition, run.life.definition
        timeout_ms = min(ms(job.needs_timeout) for job in jobs if job.needs)
        from_ms = max(run.shown.due_time_ms, run.shown.create_time_ms)
        has_timed_out = self.history.time_ms >= from_ms + timeout_ms
        fails_fast = any(need.on_failure == "fail" for need in run.life.definition.needs)
        assert has_timed_out or fails_fast, f"{run} failed before its timeout"

    def tick(self):
        runs = self.history.runs.values() if self.sim.is_calm else ()
        waiting = [run for run in runs if run.state == "PENDING" and run.shown.awaits_needs]
        met = [run for run in waiting if not run.life.deleted and not self._unmet(run, set.union)]
        self._ticks = Counter({run: self._ticks[run] + 1 for run in met})
        for run, count in self._ticks.items():
            assert count <= TICKS_MAX, f"{run} still waits, but its needs are met"

    def _is_overridden(self, run):
        return any(
            request.ignore_needs
            and (
                run.name in request.names
                if request.method == "retry_runs"
                else names_job(request, run.life.name)
            )
            for request in self.history.asked(run.name, "retry_runs", "retry_matching")
        )

    def _unmet(self, run, combine):
        """Describes the unmet needs: the certain ones, or with `set.union` all possible ones."""
        found = []
        times = set(run.times) - self._waived.get(run, set()) or run.times
        for need in run.life.definition.needs:
            upstream = self.history.jobs.get(need.job)
            if upstream is None or not upstream.definition.schedules:
                found.append(f"{need.job} is deleted or has no schedule")
                continue
            for time_ms in sorted(combine(*needed_times(run.life, times, need, upstream))):
                is_strict = combine is set.union
                is_met = _is_met_in_backfill(run.request, upstream, time_ms, is_strict=is_strict)
                if is_met is None:
                    is_met = _is_met(run, need, upstream, time_ms, is_strict=is_strict)
                if not is_met:
                    found.append(f"{need.job} at {time_ms} is {upstream.result_at(time_ms)}")
        return found


def _is_met_in_backfill(request, upstream, time_ms, *, is_strict):
    """A run of `backfill --downstream` waits for that backfill's own upstream runs.

    Returns None if the backfill does not decide the time.
    """
    if request is None or not request.downstream:
        return None
    own = [run for run in upstream.runs if run.request is request and time_ms in run.times]
    if own:
        return own[-1].state == "SUCCEEDED"
    is_promised = request.again and request.name == upstream.name and time_ms in request.owed
    return False if is_strict or is_promised else None


def _is_met(run, need, upstream, time_ms, *, is_strict):
    result = upstream.result_at(time_ms)
    if time_ms <= upstream.first_mark_ms:
        # problems.md: a job that returns still owes its gap, and what it had left undone.
        may_be_deleted = upstream.has_returned or upstream.create_index > run.create_index
        return not is_strict or (result in (None, "SUCCEEDED") and not may_be_deleted)
    is_to_come = time_ms > upstream.mark_ms and is_left_out(upstream.definition, time_ms)
    if result is None and (time_ms in upstream.excluded or is_to_come):
        return True  # pipelines.md, "When a need is met"
    if result == "CANCELLED" and is_left_out(upstream.definition, time_ms):
        return True  # deploys.md, "What is decided again"
    if result is None and time_ms in upstream.times:
        return need.if_skipped == "ignore"
    return result == "SUCCEEDED"
