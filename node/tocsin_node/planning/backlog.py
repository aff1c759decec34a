"""Plans the due times of a job within its room for waiting runs.

core/rules/policies/backlog.py explains what a backlog is.
"""

from msgspec.structs import replace

from tocsin_node.core.command import Plan
from tocsin_node.core.model import Job, JobSpec, Run, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.policies import backlog as rules
from tocsin_node.core.rules.policies import overlap
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.planning.needs import time_text


def due(state: State, job: Job, now_ms: int) -> planner.Answer:
    """Like `planner.due`. Times for which the job has no room stay undecided, as its backlog."""
    calendars = state.calendars_of(job.template) if job.template.exclusions else ()
    graced, restored_ms = halts.with_grace(state, job, now_ms), restores.time_ms(state)
    if not rules.keeps_times(state, job):
        return planner.due(graced, now_ms, calendars, restored_ms)
    most = min(room(state, job), planner.DECISIONS_MAX)
    if not most:
        return (), replace(planner.unchanged(job), due_time_ms=None)
    if job.has_backlog:  # None of its times is a misfire.
        graced = replace(job, template=replace(job.template, misfire_grace_ms=now_ms))
    answer = decisions, plan = planner.due(graced, now_ms, calendars, restored_ms, most)
    has_more = plan.due_time_ms is not None and plan.due_time_ms <= now_ms
    if has_more and (job.has_backlog or len(decisions) >= most):
        return decisions, replace(plan, due_time_ms=None)
    return answer


def room(state: State, job: Job) -> int:
    """How many more times of a job that `keeps_times` may get runs now."""
    own = state.run_indexes.get(job.name)
    is_crowded = capacity.must_coalesce(state, namespace_of(job.name)) or (
        own is not None and capacity.has_too_many_snoozes(state, own)
    )
    waiting = map(state.runs.__getitem__, own.scheduled) if own is not None else ()
    waiting_count = sum(_takes_room(state, job, run) for run in waiting)
    return max(0, (1 if is_crowded else overlap.QUEUE_ALL_MAX) - waiting_count)


def _takes_room(state: State, job: Job, run: Run) -> bool:
    """A run that may never start must not keep later times from firing. Nor must a backfill."""
    spec = job.template
    is_stranded = (run.template.queue, run.template.handler) != (spec.queue, spec.handler)
    return not (is_stranded or run.is_rerun or offboarding.is_apart(state, run))


def continued(state: State, job: Job, spec: JobSpec, plan: Plan) -> Plan:
    """Keeps a job's backlog through an edit that leaves its mark, if it still needs every time."""
    is_kept = job.has_backlog and rules.keeps_times(state, replace(job, template=spec))
    return replace(plan, due_time_ms=None) if is_kept else plan


def note(job: Job) -> str:
    """Tells users why a job's times have no runs yet; "" if it has no backlog."""
    if not job.has_backlog or job.next_time_ms is None:
        return ""
    return f"its times from {time_text(job.next_time_ms)} on get their runs as earlier ones start"
