"""Checks of what users are shown. Forgetting may change an answer only to "unknown"."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

from tests.product_sim.long import memory
from tests.product_sim.long.checks import Check
from tests.product_sim.long.schedules import between, ms

_SAME = {
    "covered": "succeeded",
    "missed": "skipped",
    **dict.fromkeys(("retry_wait", "leased", "waiting", "pending"), "unfinished"),
}


class View(Check):
    """Judges the replies of one method, unless the state changed during the call."""

    method = ""

    def answered(self, request):
        is_stable = request.sent_index == self.history.index
        if request.method == self.method and is_stable and not request.error:
            self.judge(request, request.reply)

    def times(self, name, first_ms, last_ms):
        return [t for t in self.history.jobs[name].times.values() if first_ms <= t.ms <= last_ms]

    def may_show(self, time, state):
        if state == "unknown":
            return memory.may_be_unknown(self.history, time)
        if state == "handled" and time.has_handled_retry:
            return True
        if state == "cancelled" and time.state == "skipped":
            # A time from before its job existed has only its backfill to show.
            is_early = time.ms <= self.history.jobs[time.job].create_ms
            return is_early and "cancelled" in time.by_backfill.values()
        if _SAME.get(state) == "unfinished" != time.state and time.unfinished:
            # Once its own result is forgotten, a time has only the run that covers it to show.
            return memory.may_be_unknown(self.history, time)
        return _SAME.get(state, state) == time.state

    def compare_counts(self, name, times, **shown):
        actual = Counter(time.state for time in times)
        for state, count in shown.items():
            if count != actual[state]:
                known = [t for t in times if t.state == state and not self.may_show(t, "unknown")]
                assert len(known) <= count < actual[state], (
                    f"{name} has {actual[state]} {state} times, but {count} are counted"
                )


class Grid(View):
    method = "job_grid"

    def judge(self, request, grid):
        ends = [ms(each) - 1 for each in (*grid.column_time, grid.end_time)]
        for row in grid.rows:
            life = self.history.jobs[row.job]
            every = sorted(life.times)
            for cell, period in zip(row.cells, pairwise(ends), strict=True):
                if not row.scheduled and between(sorted(life.triggers_ms), *period):
                    continue  # the cell also counts runs that followed a trigger
                times = [life.times[each] for each in between(every, *period)]
                if cell.state == "deleted":
                    self._judge_gap(life, cell, times)
                    continue
                if not cell.state:
                    # An `after` run appears only at its nominal time, whatever it covers.
                    times = [time for time in times if row.scheduled or not time.is_covered]
                    times = [time for time in times if not memory.may_vanish(self.history, time)]
                elif not row.scheduled:
                    times = list(map(_without_merged_runs, times))
                self._judge_cell(row.job, cell, times)

    def _judge_gap(self, life, cell, times):
        """deploys.md: a time from before the job came back, which hides no failure."""
        time = life.times.get(ms(cell.time))
        assert life.returned_ms >= ms(cell.time), f"{life.name} was not deleted at {cell.time}"
        assert time is None or time.state != "succeeded", f"{time} is shown as a gap"
        assert all(each.state != "failed" for each in times), f"a gap hides one of {times}"

    def _judge_cell(self, job, cell, times):
        good = [time for time in times if time.state == "succeeded"]
        assert cell.succeeded_count <= len(good), f"{job} has too many successes: {times}, {cell}"
        if cell.state in ("succeeded", "covered"):
            assert good == times, f"{times} are shown as {cell.state}"
        elif times and cell.state not in ("paused", "not_due"):
            is_true = any(self.may_show(time, cell.state) for time in times)
            assert is_true, f"{times} are shown as {cell.state or 'nothing'}"


def _without_merged_runs(time):
    """An `after` time shows its last result while a hold has merged its next run into another."""
    own = [run for run in time.unfinished if run.shown.origin.inherited.nominal_time_ms == time.ms]
    return replace(time, unfinished=own) if time.end_index else time


class Audit(View):
    method = "audit_jobs"

    def judge(self, request, audits):
        assert [audit.name for audit in audits] == [request.parent]
        for audit in audits:
            assert not audit.fault_count, f"{audit.name} has the faults {audit.faults}"
            if not self.sim.jobs[audit.name].schedules:
                continue
            # A backfill can run times from before the job existed, which no audit covers.
            first_ms = self.history.jobs[audit.name].create_ms + 1
            for time in self.times(audit.name, first_ms, ms(audit.from_time)):
                assert self.may_show(time, "unknown"), f"the audit begins after {time}"
            times = self.times(audit.name, ms(audit.from_time) + 1, ms(audit.through_time))
            assert audit.occurrence_count == len(times), f"{audit} should count {len(times)} times"
            self.compare_counts(
                audit.name,
                times,
                succeeded=audit.succeeded_count,
                failed=audit.failed_count,
                cancelled=audit.cancelled_count,
            )


class Plans(View):
    method = "repair_undone"

    def judge(self, request, plan):
        history, period = self.history, (ms(request.from_time), ms(plan.to_time))
        for step in plan.steps:
            if step.action == "backfill":
                ends = {ms(step.from_time), ms(step.to_time)}
                for time in filter(None, map(history.jobs[step.job].times.get, ends)):
                    assert time.state != "succeeded", f"the repair backfills {time}"
        for name in history.jobs:
            if request.parent not in (name, f"{name.partition('/')[0]}/"):
                continue
            steps = [step for step in plan.steps if step.job == name and step.from_time]
            for time in self.times(name, *period):
                is_done = time.state in ("succeeded", "handled") or time.has_handled_retry
                if is_done or time.unfinished or memory.may_vanish(history, time):
                    continue
                assert not plan.complete, f"the repair is complete without {time}"
                is_named = any(ms(step.from_time) <= time.ms <= ms(step.to_time) for step in steps)
                is_cut = plan.step_count > len(plan.steps)
                assert is_named or is_cut, f"the repair finds nothing wrong with {time}"


class LastResults(View):
    method = "list_jobs"

    def judge(self, request, jobs):
        listed = {job.name: job for job in jobs}
        for life in self.history.jobs.values():
            if not life.last_runs or not all(run.shown.end_index for run in life.last_runs):
                continue  # it has never ended a run, or that run is being retried
            states = {run.state for run in life.last_runs}
            if any(_has_newer_failure(life, run) for run in life.last_runs):
                states.add("FAILED")  # problems.md: repairing an older time does not hide it.
            if job := listed.get(life.name):
                shown = job.last_run_state
                assert shown in states, f"{life.last_runs} ended as {states}, not {shown}"
            else:
                assert states != {"FAILED"}, f"{life.name} is not listed as failed"


def _has_newer_failure(life, run):
    times_ms = [time.ms for time in run.times]
    if times_ms and max(life.owed_ms, default=0) > max(times_ms):
        return True
    later = (time for time in life.times.values() if times_ms and time.ms > max(times_ms))
    # A failure stays listed if its repair is cancelled.
    return any(time.result in ("failed", "cancelled") for time in later)


VIEWS = (Grid, Audit, Plans, LastResults)
