"""operations/workers.md, "Which worker gets a retry": a last attempt can wait for a better one.

That is the one reason for which a ready run may wait beside a free worker.
"""

FAILURES_MIN = 2


def avoids(sim, run, worker):
    """Whether a run would rather wait than go to this worker."""
    if not _is_last_retry(run):
        return False
    if sim.may_have_new_leader:  # It knows no earlier success, and other workers may yet connect.
        return _results(sim, run, worker).count("FAILED") >= FAILURES_MIN
    others = (each for each in sim.workers if run.definition.queue in each.queues)
    return _keeps_failing(sim, run, worker) and not all(
        _keeps_failing(sim, run, each) for each in others
    )


def avoids_all(sim, run):
    workers = [each for each in sim.workers if run.definition.queue in each.queues]
    return bool(workers) and all(avoids(sim, run, each) for each in workers)


def _is_last_retry(run):
    shown = run.shown
    if run.definition.each_host or not shown.attempt_count:
        return False
    return shown.attempt_count + 1 >= shown.max_attempts


def _keeps_failing(sim, run, worker):
    return _results(sim, run, worker)[-FAILURES_MIN:] == ["FAILED"] * FAILURES_MIN


def _results(sim, run, worker):
    """The failures and successes of a worker with a run's queue and handler, oldest first."""
    route = run.definition.queue, run.definition.handler
    results = sorted(
        (attempt.end_index, attempt.outcome.name)
        for life in sim.history.lives
        for other in life.runs
        if (other.definition.queue, other.definition.handler) == route
        for attempt in other.shown.attempts
        if attempt.worker_id == worker.id
    )
    return [result for _, result in results if result in ("FAILED", "SUCCEEDED")]
