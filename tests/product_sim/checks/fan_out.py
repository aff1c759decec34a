"""parts.md: partial runs, `stop_on_failure`, and what a parent reports of its children."""

from collections import defaultdict

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.repairs import dismissed_parts


class PartialRuns(Check):
    def created(self, run):
        if run.parent and run.parent.only:
            assert run.shown.part_name in run.parent.only, f"nobody chose {run}"
        elif not run.parent:
            assert list(run.shown.origin.only) == run.only, f"{run} is shown with other parts"

    def assigned(self, run):
        assert run.is_parent or not run.only, f"{run} is partial, but runs the whole job"

    def ended(self, run):
        if run.only and run.state == "SUCCEEDED":
            assert run.shown.reason.startswith("partial run"), f"{run} is not shown as partial"


class Stops(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._failed = defaultdict(list)  # by parent: the parts or hosts that failed in this try

    def assigned(self, run):
        if run.is_parent:
            self._failed.pop(run, None)
        elif run.parent:
            assert not self._is_stopped(run.parent), f"{run} started after its parent had stopped"

    def _is_stopped(self, parent):
        return parent.is_stopped and len(self._counted(parent)) > parent.definition.tolerate

    def _counted(self, parent):
        """repair.md: a dismissed part no longer counts as failed."""
        return set(self._failed[parent]) - dismissed_parts(self.history, parent)

    def retried(self, run, before, previous_definition):
        run.is_stopped = False

    def requeued(self, run):
        """repair.md: a repair retries a failed part while the other parts continue."""
        if run.parent and run.shown.part_name in self._failed[run.parent]:
            self._failed[run.parent].remove(run.shown.part_name)

    def updated(self, run, before):
        """The parts that have failed count under an edit's `stop_on_failure` and `tolerate`."""
        job = run.definition
        if run.is_parent and job.stop_on_failure:
            run.is_stopped = run.is_stopped or len(self._failed[run]) > job.tolerate

    def ended(self, run):
        if run.parent and run.state == "FAILED":
            job, failed = run.parent.definition, self._failed[run.parent]
            failed.append(run.shown.part_name)
            run.parent.is_stopped = job.stop_on_failure and len(failed) > job.tolerate
        elif run.is_parent:
            if run.state == "SUCCEEDED":
                assert not self._is_stopped(run), f"{run} stopped and succeeded"
            if run.shown.reason.startswith("children-failed"):
                unnamed = [name for name in self._counted(run) if name not in run.shown.reason]
                assert not unnamed, f"{run} does not name {unnamed}"
