"""What the dashboard relies on: Confirm does only what was shown, and causes count all."""

from collections import Counter

from tests.product_sim.rules.releases import TEAM
from tocsin.errors import Conflict
from tocsin.v1 import job_pb2

STARTING = "retry", "restart", "relist", "backfill"  # the actions of a plan's steps


def open_repair_dialog(sim):
    """Returns the answer to a dry run, which the team confirms only hours later."""
    return _repair(sim, validate_only=True)


def confirm_repair(sim, shown):
    try:
        done = _repair(sim, plan_digest=shown.plan.plan_digest)
    except Conflict as error:
        if error.reason != "PLAN_CHANGED":
            raise
        sim.note("the plan has changed")
        return
    sim.note(f"the plan is confirmed: {_started(done)}")
    if _started(done) != _started(shown):
        sim.report(2, f"Confirm has started {_started(done)}, but showed {_started(shown)}")


def check_causes(sim):
    grouped = sim.client.list_undone(f"{TEAM}/", group_above=1)
    counts = Counter()
    for row in filter(_is_failure, grouped):
        counts[row.job] += row.count if row.by_cause and not row.run else 1
    listed = Counter(row.job for row in sim.client.list_undone(f"{TEAM}/") if _is_failure(row))
    if counts != listed:
        sim.report(2, f"the causes count {dict(counts)}, but the list has {dict(listed)}")


def _is_failure(row):
    return row.kind == "failed"


def _started(answer):
    steps = (step for step in answer.plan.steps if step.action in STARTING)
    return sorted((step.job, step.run, step.from_time.seconds, *step.parts) for step in steps)


def _repair(sim, **fields):
    request_id = f"dialog-{len(sim.history.starts)}-{sim.now():%j%H%M%S}"
    request = job_pb2.RepairUndoneRequest(parent=TEAM, request_id=request_id, **fields)
    pool = sim.client._async._pool
    return sim.complete(pool.call(lambda stubs: stubs.jobs.RepairUndone, request, within=60))
