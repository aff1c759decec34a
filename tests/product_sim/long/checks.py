"""Checks of what runs and what does not. `History` calls their methods as things happen."""

import re
from datetime import datetime

from tests.product_sim.long import memory
from tests.product_sim.long.schedules import MINUTE_MS, ms
from tocsin_node.core import snapshot
from tocsin_node.core.rules.policies import overlap


class Check:
    """Has a method for each event that it judges.

    `reviewed` comes when the cluster has nothing to do at this instant, and `finished` once every
    fault has ended and every job has been repaired.
    """

    def __init__(self, sim):
        self.sim, self.history = sim, sim.history


class Handlers(Check):
    """A run succeeds only if handlers have processed each of its times."""

    def called(self, run, context):
        times = sorted(time.ms for time in run.times)
        if times:
            seen = ms(context.covers_from), ms(context.covers_to)
            assert seen == (times[0], times[-1]), f"{run} got another period than {run.times}"
        if not run.shown.upstream:
            count = context.covers_count
            assert count == len(times), f"{run} counts {count} times in {run.times}"

    def ended(self, run, _):
        # swarm/lists.py judges a run that lists its parts.
        if run.state == "SUCCEEDED" and not self.sim.jobs[run.life.name].is_listed:
            parts = self.sim.jobs[run.life.name].parts or 1
            assert len(run.done_parts) == parts, f"{run} succeeded, but its handlers did not"


class NothingLost(Check):
    """Every time gets a run, unless a user or the job's policy decides otherwise."""

    def skipped(self, time):
        history = self.history
        resume = history.asked("resume_job")
        life = history.jobs[time.job]
        by_user = (life.paused or life.has_backlog) and (
            history.asked("apply_job", "delete_job") or (resume and resume.skip)
        )
        is_late = history.now_ms - time.ms > MINUTE_MS and not life.has_backlog
        by_policy = is_late and self.sim.jobs[time.job].misfire_policy == "SKIP"
        assert by_user or by_policy or history.asked("skip_handled"), f"{time} got no run"

    def covers(self, run, times):
        assert run.is_first, f"{run} repeats old times, but took the new {times}"

    def called(self, run, context):
        # The key of any time up to the latest restore may have been used, so only that one divides.
        for restore_ms in () if run.shown.upstream else self.history.restores_ms[-1:]:
            sides = {time.ms > restore_ms for time in run.times}
            assert len(sides) < 2, f"{run} covers both sides of a restore: {run.times}"

    def ended(self, run, _):
        if run.state == "CANCELLED" and self.history.asked("cancel_backfill"):
            is_asked = not run.is_first or run.shown.cancel_requested
            assert is_asked, f"{run} was cancelled with a backfill that it is no part of"

    def evicted(self, run):
        """history.md: a failed triggered run is kept while the cluster has room."""
        history, name = self.history, run.life.name
        if run.state == "FAILED" and str(run.shown.cause) == "TRIGGER" and name in history.jobs:
            assert self.sim.limits["finished_runs"] < 1_000, f"{run} can no longer be retried"

    def reviewed(self):
        for life in self.history.jobs.values():
            due = self.history.scheduled(life, life.mark_ms, self.history.now_ms - MINUTE_MS)
            waiting = [
                run
                for run in self.history.runs.values()
                if run.life is life and run.state == "PENDING"
            ]
            lacks_room = life.has_backlog and len(waiting) >= overlap.QUEUE_ALL_MAX
            assert life.paused or lacks_room or not due, f"{life.name} has not fired"

    def finished(self):
        for run in self.history.runs.values():
            assert run.shown.end_index or run.shown.awaits_needs, f"{run} is still {run.state}"


class NoRepeats(Check):
    """A time that succeeded runs again only on request, or for a new input."""

    def queued(self, run, times):
        history, name = self.history, run.shown.name
        if run.is_first or not times:
            is_new = not any(time.end_index or time.unfinished for time in times)
            assert is_new or run.shown.upstream, f"{run} fires {times} again"
            return
        is_again = "~" in name and "~repair" not in name and run.shown.create_index == history.index
        if history.asked("retry_runs") or (is_again and not run.shown.upstream):
            return
        # recovery.md: a handled time is owed once `--again` has asked for it.
        is_retry_of_again = "~" in name and "~repair" not in name and not run.shown.upstream
        done = ("succeeded",) if is_retry_of_again else ("succeeded", "handled")
        assert any(
            time.state not in done
            or time.is_awaited
            or 0 < run.shown.origin.rerun < time.handled_index  # recovery.md: repairs still run
            or memory.may_be_stale(history, time)
            for time in times
        ), f"{run} repeats {times}"


class Needs(Check):
    """A run starts if its inputs have succeeded, however long ago, and only then."""

    def released(self, run):
        if run.state == "CANCELLED":
            return  # The same entry has skipped it as handled, so it never starts.
        backfill = run.shown.origin.rerun
        for time in self._unmet(run):
            is_own = backfill and time.by_backfill.get(backfill) == "succeeded"
            assert is_own or self._is_being_handled(time), f"{run} was released without {time}"

    def _is_being_handled(self, time):
        """`Recovery` records a missed time as handled only once the request is answered.

        A handled parent ends only after its parts.
        """
        if any(run.shown.stage.is_handled for run in time.unfinished):
            return True
        request = self.history.asked("skip_handled")
        is_missed = time.state == "skipped" and time.skip_index > self.history.restore_index
        return request and is_missed and time.ms <= ms(request.until)

    def ended(self, run, _):
        if run.state != "FAILED" or not run.shown.awaits_needs:
            return
        job, unmet = self.sim.jobs[run.life.name], self._unmet(run)
        if self._has_excuse(run):
            return
        assert unmet, f"{run} failed, but its inputs succeeded: {run.shown.reason}"
        has_failure = any(time.result in ("failed", "cancelled") for time in unmet)
        if has_failure and job.needs[0].on_failure == "fail":
            return
        waited_ms = self.history.now_ms - max(run.queue_ms, min(time.ms for time in unmet))
        # Stopping a timeout takes a log entry, so a few milliseconds of the stop can count.
        assert waited_ms / 1_000 + 1 > job.needs_timeout.total_seconds(), f"{run} timed out early"
        assert not all(map(self._is_in_repair_queue, unmet)), f"{run} timed out behind a repair"

    def reviewed(self):
        for run in self.history.runs.values():
            is_waiting = run.state == "PENDING" and run.shown.awaits_needs
            if is_waiting and not self.history.state.wide_active:
                assert self._unmet(run) or self._has_excuse(run), f"{run} waits for nothing"

    def _inputs(self, run):
        return [each for time in run.times for each in self.history.inputs(time)]

    def _unmet(self, run):
        (need,) = self.sim.jobs[run.life.name].needs
        met = ("succeeded", "skipped") if need.if_skipped == "ignore" else ("succeeded",)
        return [time for time in self._inputs(run) if time.state not in (*met, "handled")]

    def _has_excuse(self, run):
        """Whether the manual lets the run wait for an input that has succeeded."""
        history, backfill = self.history, run.shown.origin.rerun
        upstream = history.jobs.get(self.sim.jobs[run.life.name].needs[0].job)
        if upstream is None or upstream.uid > run.shown.create_index:
            return True
        # pipelines.md: a forgotten backfill may have failed for times before the job existed.
        unknown = re.search(r" at (\S+) is no longer known", run.shown.reason)
        is_earlier = unknown and ms(datetime.fromisoformat(unknown[1])) < upstream.create_ms
        if is_earlier and backfill and backfill not in history.state.reruns:
            return True
        if any(map(history.may_need_earlier_job, run.times)):
            return True
        # An input that was old when somebody first asked for it may have been forgotten by then.
        asked_ms = run.life.create_ms if run.is_first else run.queue_ms
        for time in self._inputs(run):
            own = time.by_backfill.get(backfill) if backfill else None
            is_old = time.ms < asked_ms - memory.LEDGER_MS
            if own is None and (is_old or memory.is_crowded_out(history, time)):
                return True
            if backfill and backfill not in history.repairs and own != "succeeded":
                return True  # it needs the result of its own backfill
        return False

    def _is_in_repair_queue(self, time):
        return any(
            run.state == "PENDING" and not run.shown.awaits_needs
            for run in time.unfinished
            if run.shown.origin.rerun in self.history.repairs
        )


class Recovery(Check):
    """`--skip-until` skips the work up to its time and no other. A restored job starts nothing."""

    def handled(self, run, times):
        assert all(time.ms <= self._until_ms for time in times), f"{run} lost later times: {times}"

    def queued(self, run, times):
        if self._is_stopped(run.life):
            return
        for each in self.history.ended:
            is_cause = each.shown.name == run.shown.upstream
            assert not (is_cause and each.shown.stage.is_handled), f"skipping {each} started {run}"

    def _is_stopped(self, life):
        """recovery.md: a job that was held, snoozing or changed after the restore gets its runs."""
        state = self.history.state
        pause = state.pauses.get(life.name)
        if (pause and pause.hold_index) or max(life.versions) > self.history.restore_index:
            return True
        unfinished = (run for run in state.runs.values() if not run.end_index)  # with parts
        return any(run.stage.snoozes for run in unfinished if run.job == life.name)

    def _precedes_stopped_job(self, name):
        """planning/handled.py: its times without a run then stay missed."""
        return any(
            self._is_stopped(life) or self._precedes_stopped_job(life.name)
            for life in self.history.jobs.values()
            if any(each.job == name for each in self.sim.jobs[life.name].after)
        )

    def sent(self, request):
        if request.method == "skip_handled":
            self._until_ms = ms(request.until)

    def answered(self, request):
        if request.method != "skip_handled" or request.error:
            return
        history = self.history
        for found in (each for each in request.reply if each.time_count):
            assert found.to_time <= request.until, f"{found} goes too far"
            has_needs = self.sim.jobs[found.job].needs  # Its inputs may have been due later.
            last_ms = ms(found.to_time) if has_needs else self._until_ms
            for time in (t for t in history.jobs[found.job].times.values() if t.ms <= last_ms):
                is_missed = time.result == "skipped" and time.skip_index > history.restore_index
                if is_missed and not self._precedes_stopped_job(found.job):
                    time.result, time.handled_index = "handled", history.index
                for run in (run for run in time.unfinished if run.is_first):
                    shown = run.shown
                    if shown.stage.hand_retry_count:  # recovery.md: repairs still run
                        continue
                    is_whole = shown.nominal_time_ms <= last_ms < shown.covers_to_ms
                    assert is_whole or shown.attempts or shown.cancel_requested, (
                        f"{time} runs again"
                    )

    def returned(self, name, job):
        assert job.paused, f"{name} came back running"


class Progress(Check):
    """Repairs and backfills end, and a leader with nothing to do writes nothing."""

    def idled(self, entries):
        assert not entries, f"an idle leader wrote {entries} entries"

    def finished(self):
        active = list(self.history.state.wide_active.values())
        assert not active, f"{active} never ended"


class Replicas(Check):
    """A leader that started from a snapshot has the state of a replica that applied every entry."""

    def reviewed(self):
        state = self.sim.cluster.leader.group.replica.state
        if state.index == self.history.index:
            is_equal = snapshot.snapshot(state) == snapshot.snapshot(self.history.state)
            assert is_equal, "the leader's state differs"


CHECKS = (Handlers, NothingLost, NoRepeats, Needs, Recovery, Progress, Replicas)
