"""A run ends as its handlers did, or for a reason that the manual gives."""

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.checks.executions import part_names, period_of
from tests.product_sim.checks.repairs import dismissed_parts, verbs_for
from tests.product_sim.checks.requests import names_job
from tests.product_sim.checks.timers import cancels
from tests.product_sim.definitions import is_left_out, nominal_times
from tests.product_sim.model import ms
from tocsin.errors import TimedOut
from tocsin_node.planning.surplus import pause_index


def hosts_done(run):
    """The hosts on which a parent's work has succeeded, in its own child or in a covering one."""
    done = {call.context.host for child in run.children for call in child.calls if call.result}
    if run.times and not run.is_again:
        for call in (call for other in run.life.runs for call in other.calls if call.result):
            _, from_ms, to_ms, _ = period_of(call.context)
            if from_ms and from_ms <= min(run.times) and max(run.times) < to_ms:
                done.add(call.context.host)
    return done


def _is_lost(child):
    """Whether a child was cancelled for good. A coalesced one counts as its covering child."""
    if child.state != "CANCELLED" or "coalesced" not in child.shown.reason:
        return child.state == "CANCELLED"
    return any(
        other.shown.part_name == child.shown.part_name
        and other.state != "SUCCEEDED"  # A retry may have queued it again.
        and other.lost_index >= child.shown.end_index
        for other in child.life.runs
    )


class Successes(Check):
    """Nothing is shown as succeeded that did not run, and what has succeeded is not run again."""

    def __init__(self, sim):
        super().__init__(sim)
        self._targets = {}  # the parts or hosts of each parent
        self._succeeded = set()  # runs, each with a part or host
        self._repaired = set()

    def retried(self, run, before, previous_definition):
        if self.history.repairs or self.history.asked(run.name, "repair_undone"):
            self._repaired.add(run)

    def assigned(self, run):
        job = run.definition
        if run.is_parent and not job.is_listed:
            self._targets.setdefault(run, run.only or part_names(job) or site.hosts_of(job.queue))
        assert (run.root, run.shown.part_name) not in self._succeeded, f"{run} runs again"

    def ended(self, run):
        if run.state != "SUCCEEDED":
            return
        if run.is_listing or (run.is_parent and run.definition.is_listed):
            return  # `ListedParts` judges these.
        self._succeeded.add((run.root, run.shown.part_name))
        if not run.is_parent:
            results = {call.token: call.result for call in run.calls}
            returned = results.get(run.shown.last_token)
            assert returned, f"{run} succeeded, but no handler did"
            assert returned == run.shown.result, f"{run} shows the result of another call"
            return
        targets = self._targets[run]
        if run.definition.each_host:
            done = hosts_done(run)
            if run in self._repaired:  # Its job's current queue may lack a host.
                possible = done.union(site.hosts_of(run.definition.queue))
                targets = [host for host in targets if host in possible]
        else:
            done = {
                call.context.part for each in run.children for call in each.calls if call.result
            }
        dismissed = dismissed_parts(self.history, run).intersection(targets)
        needed = max(not dismissed, len(targets) - run.definition.tolerate - len(dismissed))
        assert len(done.intersection(targets)) >= needed, (
            f"{run} succeeded with only {sorted(done)}"
        )


class Failures(Check):
    """jobs.md and parts.md. `Needs` judges the runs that fail as `upstream-unmet`."""

    def ended(self, run):
        kind = run.shown.reason.partition(":")[0]
        if run.state != "FAILED" or kind == "upstream-unmet":
            return
        if run.is_parent:
            failed = [child for child in run.children if child.state == "FAILED"]
            assert failed, f"{run} failed, but none of its children did"
        elif kind == "parts-over-quota":
            assert self.sim.limits_payloads, f"no quota applies to {run}"
        elif kind in ("parts-invalid", "parts-too-few"):
            assert run.is_listing, f"{run} has no list"
        elif kind == "host-absent":
            is_served = run.shown.part_name in site.hosts_of(run.definition.queue)
            assert not (is_served and self.sim.is_calm), f"the host of {run} is not absent"
        elif self.sim.is_calm and run.shown.attempts[-1].outcome != "LEASE_EXPIRED":
            last = run.calls[-1]
            # A handler can return at the instant of its timeout. `NoEarlyEnd` judges that instant.
            has_failed = last.result is None or isinstance(last.context.control.stopped(), TimedOut)
            assert last.ended, f"{run} failed while its handler ran"
            assert has_failed, f"{run} failed, but its handler did not"


class Cancellations(Check):
    """A run is cancelled only by a user with a role for it, or by a policy of its job."""

    def __init__(self, sim):
        super().__init__(sim)
        self._skipped = set()  # parents, which lose the children that they have yet to create
        self._pruned = set()  # the jobs that a prune has asked to pause
        self._backfills, self._orphaned = set(), set()  # requests; orphaned if their job is deleted

    def sent(self, request):
        if request.method == "pause_job" and request.paused_by == "PRUNE":
            self._pruned.add(request.name)

    def deleted(self, life):
        self._orphaned.update(each for each in self._backfills if each.name == life.name)

    def entry_applied(self):
        for request in self.history.requests:
            if request.method in ("backfill", "repair_undone"):
                self._backfills.add(request)
            if request.method == "resume_job" and request.skip:
                life = self.history.jobs.get(request.name)
                self._skipped.update(life.unfinished.values() if life else ())

    def cancelled(self, run, before):
        if run.root.is_superseded and not run.is_running:
            return
        if run.shown.end_index and run.shown.reason == "start deadline passed":
            # jobs.md: its time was recorded without a deadline. `ended` judges the lapse.
            assert not all(job.start_deadline for job in run.life.definitions), f"{run} is no skip"
            return
        reasons = self._is_asked, self._is_skipped, self._is_backfill_over, self._is_replaced
        reasons += (self._is_redone, self._is_reconciled, self._is_stopped_as_stuck)
        reasons += (self._is_unwanted,)
        is_inherited = run.life.deleted or (run.parent and run.parent.shown.cancel_requested)
        is_inherited = is_inherited or (run.parent and run.parent.is_stopped and not run.is_running)
        assert is_inherited or any(each(run, before) for each in reasons), f"nobody cancelled {run}"

    def ended(self, run):
        if run.lapsed:
            deadline = run.definition.start_deadline
            assert deadline, f"no start deadline applies to {run}"
            assert not run.was_assigned, f"{run} lapsed after it was assigned"
            due_ms = max([run.shown.due_time_ms, *run.times])
            assert self.history.time_ms >= due_ms + ms(deadline), f"{run} lapsed early"
        elif run.state == "CANCELLED" and not (
            run.shown.cancel_requested or run.root.is_superseded
        ):
            is_cut_short = run in self._skipped and "its job was resumed" in run.shown.reason
            assert is_cut_short or any(map(_is_lost, run.children)), f"nobody cancelled {run}"

    def _is_asked(self, run, before):
        if any(cancels(each, run) for each in self.history.asked(run.name, "cancel_by_key")):
            return True
        return any(
            run.name in request.names
            if request.method == "cancel_runs"
            else names_job(request, run.life.name)
            for request in self.history.asked(run.name, "cancel_runs", "cancel_matching")
        )

    def _is_stopped_as_stuck(self, run, before):
        """repair.md: a dismissal stops a stuck run or part."""
        asked = self.history.asked(run.name, "dismiss")
        return any(request in asked for request in verbs_for(self.history, run))

    def _is_skipped(self, run, before):
        """pausing.md: `resume --skip` cancels held runs of scheduled times, unless they execute."""
        root = run.root
        if self.history.schema < 13:
            is_later = root.shown.due_time_ms > self.history.time_ms
            if run.is_set_during_hold or (root.shown.origin.is_deferred and is_later):
                return False
        elif root.cause == "EVENT" or root.shown.origin.is_triggered:
            return False
        asked = self.history.asked(run.name, "resume_job")
        is_asked = any(each.skip and each.name == run.life.name for each in asked)
        is_listing = any(each.is_listing and each.is_running for each in run.children)
        return is_asked and (is_listing or not run.is_running)

    def _is_reconciled(self, run, before):
        """deploys.md: the waiting runs of a removed job, but no triggered one."""
        is_removed = run.life.paused and run.life.name in self._pruned
        is_spared = run.root.shown.origin.is_triggered or run.is_running
        return is_removed and not is_spared and self.history.asked(run.name, "reconcile_runs")

    def _is_unwanted(self, run, before):
        """deploys.md, "What is decided again"."""
        is_asked = self.history.asked(run.name, "reconcile_runs")
        if before.lease or not (is_asked or self.history.schema >= 13):
            return False
        earlier, new = run.life.definitions[:-1], run.life.definition
        if run.cause == "AFTER":
            return is_asked and any(not set(old.after) <= set(new.after) for old in earlier)
        if run.cause == "EVENT":
            return is_asked and any(old.notify != new.notify for old in earlier)
        if is_asked and run.cause == "FIXED_DELAY" and not new.fixed_delay:
            state = self.sim.replicas.state_of(site.team_of(run.name))
            job = state.jobs[run.life.name]
            since_index = pause_index(state, job)
            return since_index is not None and job.version > since_index
        if is_asked and run.cause in ("SCHEDULE", "MISFIRE"):
            is_beyond_limit = 0 < new.max_runs < run.life.run_count
            if is_beyond_limit or not any(nominal_times(new, each - 1, each) for each in run.times):
                return True
        return bool(run.times) and all(is_left_out(new, time_ms) for time_ms in run.times)

    def _is_backfill_over(self, run, before):
        if run.root.cause != "BACKFILL" or run.is_running:
            return False
        if run.root.request in self._orphaned:
            return True  # history.md: deleting a job cancels its backfill
        asked = self.history.asked(run.name, "cancel_backfill")
        return any(request.name == run.root.request.name for request in asked)

    def _is_redone(self, run, before):
        """pipelines.md: a time that needs a repaired one keeps no checkpoint or parts."""
        has_work = before.checkpoint or run.children
        is_stale = has_work and run.life.definition.needs and str(before.state) != "LEASED"
        others = (each for each in run.life.unfinished.values() if "~repair-" in each.name)
        redone = {each.shown.nominal_time_ms for each in others if each is not run}
        return is_stale and not redone.isdisjoint([before.nominal_time_ms, *run.times])

    def _is_replaced(self, run, before):
        """The overlap policy of the job, or of one host."""
        life = run.life
        if run.parent and run.definition.each_host:
            host = run.shown.part_name
            others = (
                each for each in life.runs if each.shown.part_name == host and each is not run
            )
            return any(not 0 < each.shown.end_index < run.queue_index for each in others)
        is_due = life.undecided(self.history.time_ms)
        return life.definition.overlap_policy == "CANCEL_RUNNING" and is_due and before.last_token
