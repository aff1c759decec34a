"""repair.md, "Repair a period": a repair runs each unsuccessful time, and only what it promises."""

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import is_left_out, nominal_times
from tests.product_sim.model import ms
from tocsin_node.core import shares
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.rules.undone_work import undone


def repair_of(history, run):
    """The newest repair that may have started or restarted a run."""
    found = (each for each in reversed(history.repairs) if each.user.may_use(run.name))
    return next(found, None) if not run.parent and run.cause != "TRIGGER" else None


def verbs_for(history, run):
    """repair.md: the repairs of undone work and the dismissals that may act on a run."""
    return [
        request
        for request in history.verbs
        if request.name in (run.life.name, f"{site.team_of(run.name)}/")
        if request.run in ("", run.root.name) and request.user.may_use(run.name)
    ]


def dismissed_parts(history, run):
    return {each.part for each in verbs_for(history, run) if each.method == "dismiss"}


class Repairs(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._owed = {}  # by request and life: the unsuccessful times that it has yet to run
        self._pruned = set()  # the jobs that a prune has paused
        self._withdrawn = set()  # the lives and times whose rows `reconcile` may have removed

    def sent(self, request):
        if request.method == "pause_job" and request.paused_by == "PRUNE":
            self._pruned.add(request.name)
        if request.method == "repair_undone":
            request.name = request.parent
            request.again = request.downstream = False
            self.history.repairs.append(request)
        if request.method in ("repair_undone", "dismiss"):
            self.history.verbs.append(request)
        if request.method != "repair_undone" or request.from_time is None:
            return
        for life in self.history.jobs.values():
            is_named = request.parent in (life.name, f"{site.team_of(life.name)}/")
            if not (is_named and life.definition.schedules) or self._leaves_out(life):
                continue
            times = (
                time for time in life.times.keys() - life.excluded if time >= ms(request.from_time)
            )
            lacking = (None, "FAILED", "CANCELLED")
            self._owed[request, life] = {time for time in times if life.result_at(time) in lacking}

    def backfilled(self, run):
        if self.history.repairs and run.is_again and not run.definition.needs:
            others = (each for each in run.life.runs if each is not run and not each.parent)
            is_busy = any(
                run.times[0] in each.times and not each.shown.end_index for each in others
            )
            has_succeeded = run.life.results.get(run.times[0]) == "SUCCEEDED"
            is_edited = len(run.life.definitions) > 1
            assert is_busy or is_edited or not has_succeeded, f"{run} repeats a success"
        self._started(run)

    def retried(self, run, before, previous_definition):
        self._started(run)

    def _started(self, run):
        for (_, life), times in self._owed.items():
            if life is run.life:
                times -= set(run.times)

    def defined(self, life):
        """A job without a schedule has no times to repair."""
        if not life.definition.schedules:
            self._forget(lambda request, owner: owner is life)

    def deleted(self, life):
        self._forget(lambda request, owner: owner is life)

    def answered(self, request):
        if request.method == "repair_undone":
            self._forget(
                lambda other, life: other is request and (request.error or self._leaves_out(life))
            )
            self._forget_refused(request)
        elif request.method == "reconcile_runs" and request.reply:
            for each in request.reply.jobs:
                if each.row_count and (life := self.history.jobs.get(each.job)):
                    self._withdrawn.update((life, time) for time in _off_schedule_ends(life))

    def entry_applied(self):
        """repair.md: a retry needs room among the pending runs, even if the plan had found some."""
        for (request, life), times in self._owed.items():
            if times and request in self.history.requests:
                state = self.sim.replicas.state_of(site.team_of(life.name))
                if capacity.refusal(state, shares.PENDING_RUNS, life.name) is not None:
                    times -= {time for time in times if life.result_at(time) is not None}

    def evicted(self, run):
        """repair.md: an unlisted failure needs its run, even if the plan had still found that."""
        if run.parent:
            return
        state = self.sim.replicas.state_of(site.team_of(run.name))
        unlisted = {t for t in run.times if undone.entry_at(state, run.life.name, t) is None}
        for (request, life), times in self._owed.items():
            if life is run.life and request in self.history.requests:
                times -= {time for time in unlisted if life.result_at(time) is not None}

    def _leaves_out(self, life):
        """A repair leaves out the jobs that a deploy has removed."""
        return life.paused and life.name in self._pruned

    def _forget_refused(self, request):
        """repair.md: what cannot run with its keys is refused. Skipped times always can."""
        steps = request.reply.steps if request.reply else ()
        for step in (step for step in steps if step.action == "refuse" and step.from_time):
            for (other, life), times in self._owed.items():
                if other is request and life.name == step.job:
                    within = (t for t in times if ms(step.from_time) <= t <= ms(step.to_time))
                    times -= {t for t in within if life.result_at(t) is not None}

    def _forget(self, is_gone):
        self._owed = {key: times for key, times in self._owed.items() if not is_gone(*key)}

    def awaited(self):
        return [
            f"{request.request_id} has not repaired {life.name} for {sorted(times)}"
            for (request, life), times in self._owed.items()
            if not all(_is_unwanted(life, t) or (life, t) in self._withdrawn for t in times)
        ]


def _off_schedule_ends(life):
    """The failed and cancelled times that the job's current schedule lacks."""
    ended = (time for time in life.times if life.result_at(time) in ("FAILED", "CANCELLED"))
    return [time for time in ended if not nominal_times(life.definition, time - 1, time)]


def _is_unwanted(life, time_ms):
    """A repair leaves out a cancelled time that the job's calendars have come to exclude."""
    is_excluded = any(is_left_out(each, time_ms) for each in life.definitions)
    return is_excluded and life.result_at(time_ms) == "CANCELLED"
