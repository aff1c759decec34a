"""Lets similar runs share their `origin` and `stage` objects, which saves memory and time.

Thousands of runs can be created, granted or completed by one log entry. Each function here returns
a value that equals the one built for that run alone, so no result depends on these caches.

A batch keeps its caches in plain dicts, and looks a run up before it calls a function here. A call
for every run would make grants 6% slower.
"""

from tocsin_node.core.batch import Grants
from tocsin_node.core.command import Decision
from tocsin_node.core.model import Cause, Origin, Run, RunProgress, first_stage
from tocsin_node.core.rules.kernel import lease
from tocsin_node.core.store.state import State

# A cached stage is stored with the stage that it follows. Keeping that one alive prevents the reuse
# of its id, which is in the key.
_NewAndOld = tuple[RunProgress, RunProgress]
AfterGrant = dict[tuple[int, int], _NewAndOld]  # by the old stage's id, and the lease's duration
FirstGrants = dict[tuple[int, int], RunProgress]  # by the ready time, and the lease's duration
AfterSuccess = dict[int, _NewAndOld]  # by the old stage's id


def scheduled(state: State, decision: Decision, occurrence_ms: int) -> tuple[Origin, RunProgress]:
    """The origin and first stage of a scheduled run. Equal decisions of one entry share them."""
    known = state.beginnings.get(decision)
    if known is None:
        origin = Origin(
            Cause.MISFIRE if decision.late else Cause.SCHEDULE,
            nominal_time_ms=occurrence_ms,
            due_time_ms=decision.due_time_ms,
            create_time_ms=state.time_ms,
            create_index=state.index,
            covers_from_ms=decision.covers_from_ms(occurrence_ms),
            covers_to_ms=occurrence_ms,
            covers_count=decision.covers_count,
            day_start_ms=decision.day_start_ms,
        )
        known = state.beginnings[decision] = origin, first_stage(origin)
    return known


def granted(
    state: State, batch: Grants, run: Run, cache: AfterGrant, first_grants: FirstGrants
) -> _NewAndOld:
    """Adds the result of `lease.granted` for a run to the cache, and returns it."""
    old = run.stage
    duration_ms = run.template.lease_duration_ms
    # For a run that has not changed since its creation, the new stage depends only on these two
    # values. Runs that different entries created can then share it too.
    first_key = old.ready_time_ms, duration_ms
    is_unchanged = old.revision == run.origin.create_index and not (
        old.last_token or old.hand_retry_count or old.refused_count
    )
    new = first_grants.get(first_key) if is_unchanged else None
    if new is None:
        new = lease.granted(state, run, worker_id=batch.worker_id, instance_id=batch.instance_id)
        if is_unchanged:
            first_grants[first_key] = new
    return cache.setdefault((id(old), duration_ms), (new, old))


def succeeded(state: State, run: Run, details: bytes, cache: AfterSuccess) -> _NewAndOld:
    """Adds the result of `lease.succeeded` for a run to the cache, and returns it."""
    new = lease.succeeded(state, run.stage, details)
    return cache.setdefault(id(run.stage), (new, run.stage))
