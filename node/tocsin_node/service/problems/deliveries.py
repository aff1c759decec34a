"""Finds why a subscription cannot deliver.

Its runs never enter the list of undone work, so a subscription that fails is blocked instead.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from tocsin import _advice
from tocsin.diagnostics import Advice
from tocsin.workers.notify_payload import NotifyPayload, NotifyPayloadError
from tocsin_node.core.model import Disposal, Job, Run
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.resources import limits
from tocsin_node.core.store.baselines import is_paused, last_failure_ms, last_success_ms
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.kinds import EXAMPLES, Stall
from tocsin_node.planning import undone

DELIVERIES_MAX = 100  # most unfinished runs of one subscription that are examined
LIMITED_MS = 5 * 60_000  # how long a delivery may wait for a limit before that is reported
URGENT_FAILURES = 2  # failed attempts of one delivery; the retry often cures a single one

_VAGUE = kinds.BLOCKED, kinds.HELD_UP


def stalls(state: State, diagnosis: Diagnosis, job: Job, general: list[Stall]) -> list[Stall]:
    """What blocks a subscription, given what the diagnosis of any job has found."""
    own = [*_failing(state, job), *_limited(state, job, diagnosis.now_ms)]
    found = [stall for stall in general if not (own and stall.kind in _VAGUE)]
    if not job.paused and all(stall.kind is not kinds.NO_WORKER for stall in found):
        route = job.template.queue, job.template.handler, ()
        found += filter(None, [diagnosis.missing_worker(route)])
    return [*own, *(_with_sender(job, stall) for stall in found)]


def may_recover(state: State, job: Job, stall: Stall) -> bool:
    """Whether a subscription's deliveries have each failed only once, and will be retried."""
    if stall.kind is not kinds.DELIVERY_FAILING or not stall.run_count:
        return False
    if _given_up(state, job) is not None:
        return False
    return all(_failure_count(run) < URGENT_FAILURES for run in _retrying(state, job))


def _failing(state: State, job: Job) -> Iterator[Stall]:
    given_up, retrying = _given_up(state, job), _retrying(state, job)
    if retrying:
        first = min(retrying, key=lambda run: run.due_time_ms)
        failures = _advice.counted(_failure_count(first), "failed attempt")
        yield Stall(
            kinds.DELIVERY_FAILING,
            job.name,
            f"subscription {job.name} cannot deliver, and is retrying after {failures}",
            len(retrying),
            tuple(run.name for run in retrying[:EXAMPLES]),
            first.due_time_ms,
            blocked_by=first.name,
        )
    elif given_up is not None:
        yield given_up


def _given_up(state: State, job: Job) -> Stall | None:
    """For a failed delivery that neither a success nor a dismissal has followed."""
    last = undone.failure_since_success(state, job.name)
    if last is None or (last.end_time_ms or 0) < failed_runs.from_ms(state, job.name):
        return None
    is_kept = isinstance(last, Run)
    if isinstance(last, Run) and last.stage.disposal is Disposal.DISMISS:
        return None
    return Stall(
        kinds.DELIVERY_FAILING,
        job.name,
        f"the last delivery of subscription {job.name} failed",
        since_ms=last.end_time_ms,
        blocked_by=last.name if is_kept else "",
    )


def _retrying(state: State, job: Job) -> list[Run]:
    """The unfinished deliveries that have failed since the subscription's last success."""
    names = islice(state.active.get(job.name, ()), DELIVERIES_MAX)
    failed = [run for run in map(state.runs.__getitem__, names) if last_failure_ms(run)]
    success_ms = last_success_ms(state, job.name) if failed else 0
    return [run for run in failed if last_failure_ms(run) >= success_ms]


def _failure_count(run: Run) -> int:
    return run.attempt_count - (run.lease is not None)


def _limited(state: State, job: Job, now_ms: int) -> Iterator[Stall]:
    """Yields the limit that holds back the oldest pending delivery, once that has waited long."""
    pending = state.pending.get(job.name, ())
    if job.paused or not pending:
        return
    run = state.runs[next(iter(pending))]
    if now_ms - run.due_time_ms < LIMITED_MS or is_paused(state, job.name, run.template.queue):
        return
    if limit := limits.explain(state, run, now_ms=now_ms):
        message = f"notifications are waiting: {limit}"
        names = tuple(islice(pending, EXAMPLES))
        yield Stall(kinds.DELIVERY_LIMITED, job.name, message, len(pending), names, run.due_time_ms)


def _with_sender(job: Job, stall: Stall) -> Stall:
    """Says which worker to start, if the stall is a missing one."""
    if stall.kind is not kinds.NO_WORKER:
        return stall
    message = f"notifications cannot be sent: {stall.message}"
    stall = replace(stall, kind=kinds.NO_SENDER, message=message)
    if stall.fix or job.template.handler != "notify":
        return stall
    command = f"tocsin worker notify --queue {stall.subject}"
    with suppress(NotifyPayloadError):
        if NotifyPayload.from_json_bytes(job.payload).command:
            command += " --allow-commands"
    fix = Advice("start a sender, adding its destinations or secrets", command)
    return replace(stall, fix=fix, fixes_subject=True)
