"""Finds failing jobs that no subscription watches, and subscriptions that cannot deliver."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice

from tocsin._owner_labels import APP_LABEL
from tocsin._specs.subscription_words import add_blocked_command
from tocsin.v1 import job_pb2
from tocsin.workers.notify_payload import NotifyPayload, NotifyPayloadError
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.model import ALL_WATCHERS, EventKind, Job, RunState, namespace_of
from tocsin_node.core.rules.events import notifications, selection
from tocsin_node.core.rules.resources import limits
from tocsin_node.core.store.baselines import is_paused
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.kinds import EXAMPLES
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Role
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.overview._runs import last_failure
from tocsin_node.service.problems.groups import GROUPS_MAX, GROUPS_SHOWN, Group, order

DELIVERIES_MAX = 100  # most unfinished runs of one subscription that are examined
LIMITED_MS = 5 * 60_000  # how long a delivery may wait for a limit before that is reported
_NO_BLOCKED = "blocked_unwatched"


class UnheardScan:
    """Finds why failures go unreported, in one namespace or in all, and groups the jobs by cause.

    A caller with only the monitor role gets the counts, but no job names. With `is_paged`, central
    paging watches every job, so only subscriptions that cannot deliver are found.
    """

    def __init__(
        self, state: State, now_ms: int, diagnosis: Diagnosis, scope: JobScope, *, is_paged: bool
    ) -> None:
        self._is_paged = is_paged
        self._state, self._now_ms, self._diagnosis = state, now_ms, diagnosis
        self._scope, self._caller = scope, scope.caller
        self._groups: dict[tuple[str, str], Group] = {}

    def scan(self) -> Iterator[None]:
        """Performs the scan, yielding after each job. The state may change between jobs."""
        state = self._state
        for name in self._scope.among(state.failed):
            job = state.job(name)
            if job and job.template.notify is None and last_failure(state, name, self._caller):
                self._check_watched(job)
            yield
        for job in self._subscriptions():
            if job is not None and not job.paused:
                self._check_deliveries(job)
                self._check_blocked(job)
            yield

    def response(self) -> job_pb2.ListStallsResponse:
        groups = sorted(self._groups.values(), key=order)
        groups.sort(key=lambda each: each.stall.kind == _NO_BLOCKED)  # Present faults come first.
        response = job_pb2.ListStallsResponse(groups=groups[:GROUPS_SHOWN])
        put_time(response.scan_time, self._now_ms)
        return response

    def _subscriptions(self) -> Iterator[Job | None]:
        """Yields the subscriptions in the scope, and None where the caller can pause."""
        state = self._state
        if self._scope.is_narrow:
            for job in map(state.job, chain.from_iterable(self._scope.batches())):
                yield job if job and job.template.notify else None
        else:
            for name in sorted(set(chain.from_iterable(state.subscriptions.values()))):
                yield state.job(name) if self._scope.covers(name) else None

    def _is_heard(self, watched: str, kind: EventKind, labels: selection.Labels = ()) -> bool:
        """Whether anyone hears of an event for a job, a namespace or ALL_WATCHERS."""
        if self._is_paged:
            return True
        for each in map(self._state.subscription, selection.watchers(self._state, watched, labels)):
            notify = each.template.notify
            if notify and not each.paused and notifications.receives(notify, kind):
                return True
        return False

    def _check_blocked(self, job: Job) -> None:
        """Finds a subscription to failures of jobs whose missing worker nobody would hear of."""
        notify, namespace = job.template.notify, namespace_of(job.name)
        if notify is None or not notifications.receives(notify, EventKind.DEAD_LETTER):
            return
        watched = notify.jobs or [ALL_WATCHERS if notify.all_namespaces else namespace]
        if all(self._is_heard(each, EventKind.BLOCKED, notify.labels) for each in watched):
            return
        events = [kind for kind in EventKind if notifications.receives(notify, kind)]
        name, fix = "a subscription", "add the events blocked and unblocked to it"
        if sees := self._caller.sees(job.name):
            is_declared = APP_LABEL in dict(job.template.labels)
            name, fix = job.name, add_blocked_command(job.name, events, is_declared=is_declared)
        message = (
            "nobody would hear of a hung run or a missing worker, "
            f"because {name} does not send blocked"
        )
        self._add(_NO_BLOCKED, namespace if sees else "", message, fix, job)

    def _check_watched(self, job: Job) -> None:
        if self._is_heard(job.name, EventKind.DEAD_LETTER):
            return
        namespace = namespace_of(job.name) if self._caller.sees(job.name) else ""
        name = f"{namespace or 'NAMESPACE'}/failures"
        if self._caller.has(Role.ADMIN):
            name = f"{ADMIN_NAMESPACE}/all --all-namespaces"
        where = f" in {namespace}" if namespace else ""
        message = f"no active subscription watches the failing jobs{where}"
        fix = f"tocsin notification create {name} --destination NAME"
        self._add("unwatched", namespace, message, fix, job)

    def _check_deliveries(self, job: Job) -> None:
        queue, handler = job.template.queue, job.template.handler
        if why := self._diagnosis.unserved((queue, handler, ())):
            fix = f"start a worker with the handler {handler} on queue {queue}"
            if handler == "notify":
                fix = (
                    "start a sender, adding its destinations or secrets: "
                    f"tocsin worker notify --queue {queue}"
                )
            message = f"notifications cannot be sent: {why}"
            self._add("no_sender", queue, message, fix, job)
            if handler == "notify" and (group := self._groups.get(("no_sender", message))):
                with suppress(NotifyPayloadError):
                    if NotifyPayload.from_json_bytes(job.payload).command:
                        group.stall.fix = f"{fix} --allow-commands"
        if last_failure(self._state, job.name, self._caller) or self._is_retrying(job):
            message = f"notifications on queue {queue} are not being delivered"
            fix = "tocsin notification test NAME"
            self._add("delivery_failing", queue, message, fix, job)
        if limit := self._limit_in_the_way(job):
            fix = "raise that limit, or move the subscription to a queue and namespace without one"
            self._add("delivery_failing", queue, f"notifications are waiting: {limit}", fix, job)

    def _limit_in_the_way(self, job: Job) -> str:
        """The limit that holds back the oldest pending delivery, once that has waited long."""
        name = next(iter(self._state.pending.get(job.name, ())), None)
        if name is None:
            return ""
        run = self._state.runs[name]
        is_late = self._now_ms - run.due_time_ms >= LIMITED_MS
        if not is_late or is_paused(self._state, job.name, run.template.queue):
            return ""
        if not self._caller.sees(job.name):  # The explanation can name its namespace.
            return ""
        return limits.explain(self._state, run, now_ms=self._now_ms)

    def _is_retrying(self, job: Job) -> bool:
        names = islice(self._state.active.get(job.name, ()), DELIVERIES_MAX)
        return any(self._state.runs[name].state is RunState.RETRY_WAIT for name in names)

    def _add(self, kind: str, subject: str, message: str, fix: str, job: Job) -> None:
        if (kind, message) not in self._groups and len(self._groups) < GROUPS_MAX:
            stall = job_pb2.Stall(kind=kind, subject=subject, message=message, fix=fix)
            self._groups[kind, message] = Group(stall=stall)
        if (group := self._groups.get((kind, message))) is not None:
            group.job_count += 1
            if self._caller.sees(job.name) and len(group.jobs) < EXAMPLES:
                group.jobs.append(job.name)
