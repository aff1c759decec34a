"""jobs.md, "Dependencies": each end of an upstream run starts each of its dependants once."""

from collections import Counter

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.executions import period_of
from tests.product_sim.checks.repairs import verbs_for

EACH_DAY_SCHEMA = 14
STARTS_AFTER = {
    "SUCCESS": ("SUCCEEDED",),
    "FAILURE": ("FAILED",),
    "ANY": ("SUCCEEDED", "FAILED", "CANCELLED"),
}


def _follows(job, upstream):
    return any(
        after.job == upstream.life.name and upstream.state in STARTS_AFTER[after.condition.name]
        for after in job.after
    )


class After(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._owed = []  # jobs, each with an upstream run
        self._owed_days = []  # jobs, each with an upstream run and its period's unfollowed rest
        self._missed = {}  # by job and name: the upstream runs that an edit kept it from following
        self._periods = {}  # that dependent runs inherit
        self._covered = Counter()  # further upstream runs, by dependent run

    def ended(self, run):
        if run.parent or run.life.deleted or run.only:
            return
        if run.state == "CANCELLED" and (run.is_superseded or run.is_unwanted):
            return
        for life in self.history.jobs.values():
            for after in life.definition.after:
                if after.job == run.life.name and run.state in STARTS_AFTER[after.condition.name]:
                    self._owe(life, run)
            has_followed = any(_follows(each, run) for each in life.definitions)
            if has_followed and not _follows(life.definition, run):
                self._missed[life, run.name] = run

    def _owe(self, life, upstream):
        """jobs.md: a job that reads its time gets a run for each day of a merged upstream run."""
        _, first_ms, last_ms, count = self._period_of(upstream)
        is_dated = life.definition.latest_only is False
        if is_dated and first_ms and count > 1 and self.history.schema >= EACH_DAY_SCHEMA:
            self._owed_days.append([life, upstream, first_ms, last_ms])
        else:
            self._owed.append((life, upstream))

    def _takes_day(self, run):
        """Whether a run has the next times that its job owes for a merged upstream run."""
        for owed in self._owed_days:
            life, upstream, first_ms, last_ms = owed
            if life is not run.life or upstream.name != run.shown.upstream:
                continue
            day = run.shown.origin.inherited
            assert first_ms <= day.from_ms <= day.to_ms <= last_ms, f"{run} repeats a time"
            assert day.to_ms - day.from_ms < 25 * 3_600_000, f"{run} is for several days"
            self._periods[run] = day.nominal_time_ms, day.from_ms, day.to_ms, day.count
            owed[2] = day.to_ms + 1
            if day.to_ms == last_ms:
                self._owed_days.remove(owed)
            return True
        return False

    def created(self, run):
        if run.cause != "AFTER":
            return
        if f".repair-{self.history.index}-" in run.name:
            self._replaces_evicted(run)
            return
        if self._takes_day(run):
            return
        owed = [
            each
            for each in self._owed
            if each[0] is run.life and each[1].name == run.shown.upstream
        ]
        if not owed and self._fills_gap(run):
            return
        assert owed, f"{run} follows no end of {run.shown.upstream}"
        self._owed.remove(owed[0])
        upstream = owed[0][1]
        self._periods[run] = self._period_of(upstream)

    def _fills_gap(self, run):
        """Only `repair --gap` follows an end that an edit of `after` had detached, and once."""
        upstream = self._missed.pop((run.life, run.shown.upstream), None)
        if upstream is None:
            return False
        repairs = (each for each in verbs_for(self.history, run) if each.method == "repair_undone")
        assert any(each.gap for each in repairs), f"nobody asked for {run}"
        self._periods[run] = self._period_of(upstream)
        return True

    def _replaces_evicted(self, run):
        """pipelines.md: a repair gives an unsuccessful time a new run if its old one is gone."""
        period = run.shown.origin.inherited
        earlier = [
            each
            for each in run.life.runs
            if each is not run and not each.parent and each.cause == "AFTER"
            if self._periods[each][0] == period.nominal_time_ms
            if each.shown.upstream.rpartition("/")[0] == run.shown.upstream.rpartition("/")[0]
        ]
        assert self.history.repairs, f"nobody asked for {run}"
        assert earlier, f"{run} replaces no run"
        last = max(earlier, key=lambda each: each.shown.end_index)
        assert last.state in ("FAILED", "CANCELLED"), f"{run} repeats {last}"
        self._periods[run] = self._periods[last]

    def _period_of(self, upstream):
        if times := upstream.times:
            return upstream.shown.nominal_time_ms, min(times), max(times), len(times)
        return self._periods.get(upstream, (None, None, None, 0))

    def _is_covered(self, life, upstream):
        """pausing.md: once 100 runs of a held job wait, the newest dependent one covers more."""
        runs = [run for run in life.unfinished.values() if run.cause == "AFTER"]
        if not (life.hold_index and runs and len(life.unfinished) >= 100):
            return False
        run = runs[-1]
        old, new = self._periods[run], self._period_of(upstream)
        if old[0] and new[0]:
            new = new[0], min(old[1], new[1]), max(old[2], new[2]), old[3] + new[3]
        self._periods[run] = new if new[0] else old
        self._covered[run] += 1
        return run.shown.covers_count > self._covered[run]

    def entry_applied(self):
        owed, self._owed = [each for each in self._owed if not self._is_covered(*each)], []
        assert not owed, f"{owed[0][0].name} has no run after {owed[0][1]}"

    def finished(self):
        for life, upstream, _, _ in self._owed_days:
            assert life.deleted, f"{life.name} lacks a run for a day of {upstream}"

    def called(self, run, call):
        if run.root.cause == "AFTER":
            got = call.context.upstream_run, period_of(call.context)
            period, covered = self._periods[run.root], self._covered[run.root]
            if covered and not period[0]:  # Without nominal times, it counts the merged runs.
                period = None, None, None, 1 + covered
            expected = run.root.shown.upstream, period
            assert got == expected, f"{run} ran for {got}, not {expected}"
