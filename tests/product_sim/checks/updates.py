"""jobs.md: waiting runs follow an edit. timers.md and repair.md: the end of a backoff."""

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.repairs import verbs_for
from tests.product_sim.checks.schedules import same_work


class Updates(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._covered = {}  # the runs that must follow an edit, each with its log index

    def defined(self, life):
        before = life.definitions[-2:][0]
        if self.history.schema >= 13 and not same_work(before, life.definition):
            self._covered.update(dict.fromkeys(life.unfinished.values(), self.history.index))

    def ended(self, run):
        self._covered.pop(run, None)

    replaced = ended

    def retried(self, run, before, previous_definition):
        self._covered.pop(run, None)

    def assigned(self, run):
        if self._covered.get(run, self.history.index) < self.history.index:
            assert self._may_keep_definition(run), f"{run} started with an earlier definition"

    def _may_keep_definition(self, run):
        """Its work has begun, and the job's definition could repeat it. Or it was withheld."""
        if run.shown.checkpoint or self.sim.withdraws_grants or self.sim.is_hidden(run):
            return True
        root, job = run.root, run.life.definition
        is_split_otherwise = any(
            (each.parts, each.each_host, each.queue) != (job.parts, job.each_host, job.queue)
            for each in run.life.definitions
        )
        has_begun = root.shown.attempts or root.children
        return bool(has_begun) and is_split_otherwise and (root.is_parent or _is_split(job))

    def updated(self, run, before):
        self._covered.pop(run, None)
        is_asked = self.history.asked(run.name, "reconcile_runs")
        assert is_asked or self.history.schema >= 13, f"nobody updated {run}"
        assert before.lease is None, f"{run} was updated while it ran"
        assert run.shown.template.description == run.definition.description, f"{run} is outdated"
        assert _kept(run.shown) == _kept(before), f"an update changed more of {run}"
        assert run.shown.attempt_count == before.attempt_count, f"{run} has other attempts"
        expected_ms = before.ready_time_ms
        if before.is_often_released:
            expected_ms = self.history.time_ms  # An update ends that backoff.
        elif run.times and before.template.needs != run.shown.template.needs:
            assert run.shown.ready_time_ms <= max(expected_ms, self.history.time_ms)
            return
        assert run.shown.ready_time_ms == expected_ms, f"{run} is ready at a wrong time"

    def hastened(self, run, before):
        asked = self.history.asked(run.name, "reschedule_run")
        is_named = any((each.name, each.delay) == (run.name, 0) for each in asked)
        is_repaired = any(each.method == "repair_undone" for each in verbs_for(self.history, run))
        assert is_named or is_repaired, f"nobody hastened {run}"
        assert run.shown.ready_time_ms == self.history.time_ms, f"{run} still backs off"
        assert (run.shown.origin, run.shown.attempt_count) == (before.origin, before.attempt_count)


def _kept(run):
    origin = run.origin
    return origin.due_time_ms, origin.period, origin.key, origin.key_state


def _is_split(job):
    return bool(job.parts or job.each_host)
