"""schedules.md: each nominal time gets a run of its own, unless a policy says otherwise."""

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import due_ms, is_left_out, nominal_times
from tests.product_sim.model import ms
from tocsin_node.core.rules.policies import overlap

EVERY_TIME_SCHEMA = 13
PLANNING_MS = 300  # by which the leader's decision may be older than its entry


def same_work(one, other):
    fields = "handler", "payload", "queue", "params", "parts", "each_host"
    return all(getattr(one, field) == getattr(other, field) for field in fields)


def needs_every_time(job):
    """schedules.md, "Jobs that need every time". These definitions name both their policies."""
    if job.latest_only is not None:
        return not job.latest_only
    is_dated = any(each.default == "today" for each in job.params)
    queues_all = job.overlap_policy == "QUEUE_ALL"
    if job.misfire_policy == "LATEST" or job.overlap_policy == "QUEUE_ONE":
        return job.is_listed or (queues_all and not job.needs)
    return is_dated or job.is_listed or queues_all or job.misfire_policy == "ALL"


class Schedules(Check):
    def defined(self, life):
        sent_ms = min((request.sent_ms for request in self.history.requests), default=0)
        assert life.mark_ms <= self.history.time_ms, f"{life.name} skips times that are to come"
        before = life.definitions[-2:][0]
        if (life.paused or life.has_backlog) and before.schedules == life.definition.schedules:
            return
        passed = life.undecided(sent_ms - 1)
        if _timing(before) == _timing(life.definition) and before.on_excluded == "NEXT":
            # schedules.md: a moved time has no run until it is due.
            passed = [each for each in passed if due_ms(before, each) < sent_ms]
        assert not passed, f"{life.name} applies to times before its edit"

    def covers(self, run, times):
        life, job = run.life, run.life.definition
        assert run.shown.covers_to_ms in times, f"{run} is for no time of its job"
        assert times[-1] <= self.history.time_ms, f"{run} was created early"
        assert not any(life.times.get(each) for each in times), f"{run} repeats one of {times}"
        assert not life.is_used_up, f"{run} exceeds max_runs"
        assert not run.was_assigned, f"{run} covers further times after it was assigned"
        assert not run.shown.hand_retry_count, f"{run} covers further times after a retry"
        assert same_work(run.definition, job), f"{run} covers times of another definition"
        if life.paused and not any(end <= self.history.time_ms for end in life.pause_ends):
            assert False in self._skips(life), f"{run} covers times of a pause"
        if job.misfire_policy == "SKIP" and not life.has_backlog:
            assert not self._is_late(job, due_ms(job, times[0]) + PLANNING_MS), (
                f"{run} runs a missed time"
            )
        if job.overlap_policy == "SKIP" and not job.each_host:
            running = [each for each in life.unfinished.values() if each.is_running]
            running = [each for each in running if not self.sim.is_earlier(each.root)]
            assert not running, f"{run} was not skipped for {running}"
        if run.times or len(times) > 1:
            assert self._may_share(run, times), f"{run} covers times that need runs of their own"

    def _may_share(self, run, times):
        life, job = run.life, run.life.definition
        if not run.times and job.misfire_policy == "LATEST" and not life.has_backlog:
            return self._is_late(job, due_ms(job, times[0]))
        if self._keeps_times(job):
            return False
        is_full = self._is_crowded(life)
        if job.each_host or job.overlap_policy in ("QUEUE_ALL", "PER_KEY"):
            is_full = is_full or self._has_full_queue(life)
        return is_full or job.overlap_policy in ("QUEUE_ONE", "CANCEL_RUNNING")

    def _keeps_times(self, job):
        is_new = self.history.schema >= EVERY_TIME_SCHEMA
        return is_new and needs_every_time(job) and job.overlap_policy != "QUEUE_ONE"

    def _is_crowded(self, life):
        if self.history.waiting_count() >= self.sim.limits["pending_runs"]:
            return True
        if not any(
            each.shown.stage.snoozes or each.releases >= 4 for each in life.unfinished.values()
        ):
            return False
        team = site.team_of(life.name)
        held = sum(site.team_of(each.name) == team for each in self.history.waiting())
        return 0 < self.sim.quota_of(team) <= held

    def _has_full_queue(self, life):
        own = [each for each in life.unfinished.values() if not each.parent]
        return sum(each.state == "PENDING" for each in own) >= overlap.QUEUE_ALL_MAX

    def backlog_changed(self, life):
        if life.has_backlog:
            assert self._keeps_times(life.definition), f"{life.name} may merge, but has a backlog"

    def decided(self, life, time_ms):
        if life.times[time_ms] is None:
            assert self._may_leave_out(life, time_ms), f"{life.name} has no run for {time_ms}"

    def _may_leave_out(self, life, time_ms):
        job, now_ms = life.definition, self.history.time_ms
        if life.is_used_up or is_left_out(job, time_ms):
            return True
        if life.paused and any(self._skips(life)):
            return True
        if (life.paused or life.has_backlog) and self._may_get_other_schedules(life):
            return True
        if job.start_deadline and not job.needs and now_ms > time_ms + ms(job.start_deadline):
            return True
        is_misfire = not life.has_backlog and self._is_late(job, time_ms)
        if is_misfire and job.misfire_policy == "SKIP" and self._is_late(job, due_ms(job, time_ms)):
            return True
        newer = nominal_times(job, time_ms, now_ms)
        is_beyond_limit = job.misfire_policy == "ALL" and len(newer) >= job.catchup_limit
        if is_beyond_limit and is_misfire:
            return True
        # An edit decides a time before its jitter ends, and that of the last time may not have.
        unfinished = life.unfinished.values()
        others = (run for run in unfinished if run.shown.due_time_ms <= now_ms or run.times)
        return job.overlap_policy == "SKIP" and not job.each_host and any(others)

    def _is_late(self, job, time_ms):
        return self.history.time_ms - time_ms > ms(job.misfire_grace)

    def _skips(self, life):
        """For each open request that resumes the job, whether it skips the paused period."""
        asked = self.history.asked(life.name, "resume_job")
        return [request.skip for request in asked if request.name == life.name]

    def _may_get_other_schedules(self, life):
        asked = self.history.asked(life.name, "apply_job", "apply_jobs")
        sent = [job for each in asked for job in getattr(each, "jobs", None) or [each.job]]
        return any(
            job.name == life.name and job.schedules != life.definition.schedules for job in sent
        )

    def awaited(self):
        return [f"{life.name} fires late" for life in self.history.jobs.values() if not life.paused]


def _timing(job):
    return job.schedules, job.exclusions, job.on_excluded, job.jitter
