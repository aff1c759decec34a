"""Oracle 1: once the cluster is at rest, the list has exactly the work that is undone."""

from datetime import timedelta

from tests.product_sim.undone.model import LISTING, SHORTEST_ALLOWANCE

LONGEST_ALLOWANCE = timedelta(hours=4, minutes=5)  # for a handler that otherwise takes no time
COUNTS = ("older", "dropped")  # the kinds of row that stand for entries beyond a bound


def faults(model, team, rows, now, *, is_bounded):
    """Yields each difference, and lets the list decide the model's uncertain entries.

    Args:
        is_bounded: a job may have more entries than the list keeps.
    """
    jobs = model.with_rows(team)
    for row in rows:
        if not any(job.spec.name == row.job for job in jobs):
            yield f"{team} has no job for the row {described(row)}"
    for job in jobs:
        own = [row for row in rows if row.job == job.spec.name]
        yield from _Comparison(model, job, own, now).faults(is_bounded)


def described(row):
    period = f"{row.from_time:%F %R} to {row.to_time:%F %R}" if row.from_time else "a trigger"
    words = row.job, period, row.run, row.kind, *row.parts, "quiet" * row.quiet, row.reason
    return f"[{', '.join(filter(None, words))}; count {row.count}]"


def _is_left(work):
    return bool(work.calls) and not (work.is_done or work.is_written_off)


class _Comparison:
    def __init__(self, model, job, rows, now):
        self._model = model
        self._job = job
        self._now = now
        counts = (row for row in rows if row.kind in COUNTS and not row.before_upgrade)
        self._counts = {row.kind: row for row in counts}
        self._stuck = [row for row in rows if row.kind == "stuck"]
        self._retried_count = sum(row.count for row in rows if row.kind == "retried")
        self._failing = [row for row in rows if row.kind == "failing"]
        computed = *COUNTS, "stuck", "retrying", "retried", "failing"
        self._stored = [row for row in rows if row.kind not in computed]

    def faults(self, is_bounded):
        yield from self._stuck_rows()
        yield from self._failing_rows()
        shown = {}
        for row in self._stored:
            entered = [work for work in self._work_of(row) if work.entry]
            # An edit that ends `latest_only` shows the failures from before the upgrade again.
            earlier = [work for work in self._work_of(row) if _is_left(work) and row.before_upgrade]
            if len({*entered, *earlier}) < row.count:
                yield f"the row {described(row)} has work that is not undone"
            for work in entered:
                shown.setdefault(work, []).append(row)
        for work in self._job.work.values():
            is_still_retried = work.is_retried and work.is_stuck  # Its row is then the stuck one.
            work.is_retried = is_still_retried or any(row.running for row in shown.get(work, ()))
        for work in self._job.entered:
            if work in shown:
                yield from self._compare(work, shown[work])
            elif work.time is None and self._retried_count:
                self._retried_count -= 1
            elif not work.is_stuck:
                yield from self._missing(work)
        if self._retried_count:
            yield f"{self._job.spec.name} counts {self._retried_count} retries too many"
        yield from self._count_rows(is_bounded)

    def _work_of(self, row):
        if row.from_time is None:
            return [self._job.of_run(row.run.partition("@")[0])]
        return [self._job.at(time) for time in self._model.times(row.from_time, row.to_time)]

    def _stuck_rows(self):
        for work in self._job.work.values():
            work.is_stuck = False
        for row in self._stuck:
            covered = self._work_of(row)
            for work in covered:
                work.is_stuck = True
            if not any(map(self._may_be_stuck, covered)):
                yield f"the row {described(row)} has no work that can be stuck"
            if blamed := {*row.parts} & covered[-1].finished:
                yield f"the row {described(row)} blames {min(blamed)}, which has finished"
        for work in self._job.work.values():
            hung_for = max((self._age(call) for call in work.running), default=timedelta(0))
            if hung_for > LONGEST_ALLOWANCE + 3 * self._job.slowest and not work.is_stuck:
                yield f"{work} has hung for {hung_for}, and is not listed as stuck"

    def _failing_rows(self):
        for work in self._job.work.values():
            work.is_failing = False
        for row in self._failing:
            covered = self._work_of(row)
            for work in covered:
                work.is_failing = True
            if blamed := {*row.parts} & covered[-1].finished:
                yield f"the row {described(row)} blames {min(blamed)}, which has finished"
        for work in self._job.work.values():
            # During a retry, an earlier call's failure says nothing about its part.
            is_first_try = work.running and not (work.entry or work.request)
            calls = (work.calls[part] for part in work.unfinished if part in work.calls)
            failed_count = sum(call.result == "failed" for call in calls)
            if is_first_try and failed_count > self._job.spec.tolerate and not work.is_failing:
                yield f"{work} runs with {failed_count} failed parts, and is not listed as failing"

    def _may_be_stuck(self, work):
        if work.is_active:
            return True
        if self._model.lacks_input(self._job, work):
            return False  # A follower that only waits adds nothing.
        calls = [call for each in self._job.work.values() for call in each.active]
        starts = [call.start for call in calls]
        if calls:
            starts.append(self._due_since(work))  # It has waited behind earlier attempts too.
        is_open = not work.is_done or work.is_retried  # The repair of tolerated parts can wait too.
        return is_open and any(self._now - each >= SHORTEST_ALLOWANCE for each in starts)

    def _due_since(self, work):
        """The follower of a triggered run has no time, and is due no earlier than that run."""
        if since := work.due_since or work.time:
            return since
        upstream = self._model.jobs[self._job.spec.after]
        cause = work.run.partition("/after-")[2].partition(".")[0]
        return upstream.of_run(f"{upstream.spec.name}/{cause}").due_since or self._now

    def _age(self, call):
        return self._now - max(call.start, self._model.clocks_since)

    def _compare(self, work, rows):
        entry = work.entry
        # A row with fewer times than its period does not say which of them it lacks.
        exact = [row for row in rows if row.count >= len(self._work_of(row))]
        if not exact:
            return
        is_quiet = all(row.quiet for row in exact)
        if entry.quiet not in (None, is_quiet):
            should = "quiet" if entry.quiet else "not quiet"
            yield f"{work} ({entry.why}) must be {should}, but has {described(exact[0])}"
        work.is_due = False
        if entry.before_upgrade:
            return
        entry.is_certain, entry.quiet = True, is_quiet
        if not work.is_active and not work.is_stuck:
            yield from self._compare_parts(work, exact[-1])

    def _compare_parts(self, work, row):
        expected = work.unfinished - {"", LISTING}
        named = {*row.parts} - {LISTING}
        has_no_success = not work.finished - {LISTING}  # The whole run is then undone.
        if named != expected and not (has_no_success and not named):
            yield f"{work} lacks the parts {sorted(expected)}, but has {described(row)}"

    def _missing(self, work):
        entry = work.entry
        if entry.before_upgrade:
            return
        count = self._count_of(work)
        if entry.is_certain and count is None:
            yield f"{work} is undone ({entry.why} by {entry.since:%F %R}), and is not on the list"
            return
        if entry.is_certain and count.quiet and entry.quiet is False:
            yield f"{work} is undone ({entry.why}), and is only in the quiet {described(count)}"
        work.entry, work.is_written_off = None, not work.is_due

    def _count_of(self, work):
        """The row that has grown since the last comparison, and may now stand for the work."""
        for kind in ("dropped", "older") if work.time is None else ("older",):
            row, before = self._counts.get(kind), self._job.counts.get(kind)
            if row and row.count > (before.count if before else 0):
                return row
        # The model learns only later that a run without a call has given up on its needs.
        older = self._counts.get("older")
        is_within = older and work.time and older.from_time <= work.time <= older.to_time
        return older if is_within and self._job.spec.needs and not work.calls else None

    def _count_rows(self, is_bounded):
        for kind, before in self._job.counts.items():
            if kind not in self._counts or self._counts[kind].count < before.count:
                yield f"the row {described(before)} has shrunk without a dismissal"
        if "older" in self._counts and not (is_bounded or self._job.lost_triggers):
            yield f"the row {described(self._counts['older'])} is within the bound"
        self._job.counts = self._counts
