"""Finds the problems of which no subscription would notify anyone."""

from collections.abc import AsyncIterator

from tocsin._owner_labels import APP_LABEL
from tocsin._specs.subscription_words import add_blocked_command
from tocsin.diagnostics import Advice
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.model import ALL_WATCHERS, EventKind, Job, namespace_of
from tocsin_node.core.rules.events import notifications, selection
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._problem import Kind
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems.scan import ProblemScan
from tocsin_node.service.warnings.risk import Risk

KINDS = _UNWATCHED, _BLOCKED_UNWATCHED = "unwatched", "blocked_unwatched"


async def find(
    state: State, scan: ProblemScan, scope: JobScope, pace: TimeSlice
) -> AsyncIterator[tuple[str, Risk]]:
    """Yields the jobs whose failures nobody watches, then the subscriptions without `blocked`."""
    for job in map(state.job, scope.among(state.failed)):
        if job is not None and _is_unwatched(state, scan, job):
            yield job.name, _of_unwatched(job, scope.caller)
        await pace.pause_if_expired()
    for job in map(state.job, scope.subscriptions()):
        if (
            job is not None
            and not job.paused
            and (risk := _without_blocked(state, job, scope.caller))
        ):
            yield job.name, risk
        await pace.pause_if_expired()


def _is_unwatched(state: State, scan: ProblemScan, job: Job) -> bool:
    if _is_heard(state, job.name, EventKind.DEAD_LETTER):
        return False
    return scan.has_urgent(job, Kind.UNDONE)


def _is_heard(state: State, watched: str, kind: EventKind, labels: selection.Labels = ()) -> bool:
    """Whether anyone hears of an event for a job, a namespace or ALL_WATCHERS."""
    for each in map(state.subscription, selection.watchers(state, watched, labels)):
        notify = each.template.notify
        if notify and not each.paused and notifications.receives(notify, kind):
            return True
    return False


def _of_unwatched(job: Job, caller: Caller) -> Risk:
    namespace = namespace_of(job.name) if caller.sees(job.name) else ""
    name = f"{namespace or 'NAMESPACE'}/failures"
    if caller.has(Role.ADMIN):
        name = f"{ADMIN_NAMESPACE}/all --all-namespaces"
    where = f" in {namespace}" if namespace else ""
    message = f"no active subscription watches the jobs{where} that have undone work"
    command = f"tocsin notification create {name} --destination NAME"
    return Risk(_UNWATCHED, namespace, message, Advice(command=command))


def _without_blocked(state: State, job: Job, caller: Caller) -> Risk | None:
    """For a subscription to failures of jobs whose missing worker nobody would hear of."""
    notify, namespace = job.template.notify, namespace_of(job.name)
    if notify is None or not notifications.receives(notify, EventKind.DEAD_LETTER):
        return None
    watched = notify.jobs or [ALL_WATCHERS if notify.all_namespaces else namespace]
    if all(_is_heard(state, each, EventKind.BLOCKED, notify.labels) for each in watched):
        return None
    events = [kind for kind in EventKind if notifications.receives(notify, kind)]
    name, fix = "a subscription", "add the events blocked and unblocked to it"
    if sees := caller.sees(job.name):
        is_declared = APP_LABEL in dict(job.template.labels)
        name, fix = job.name, add_blocked_command(job.name, events, is_declared=is_declared)
    message = (
        f"nobody would hear of a hung run or a missing worker, because {name} does not send blocked"
    )
    return Risk(_BLOCKED_UNWATCHED, namespace if sees else "", message, Advice(fix))
