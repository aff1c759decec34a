"""One attempt: removes what an earlier one left, creates the Job, follows it and deletes it.

Every step reads the run's objects first and acts on what it finds. A request whose answer was lost
is therefore simply repeated, or turns out to have taken effect.
"""

import logging
import math
import time
from dataclasses import dataclass, replace
from typing import Any

from tocsin._platform.clock import boottime
from tocsin.context import Context
from tocsin.errors import AttemptFailed, ControlFlow, LeaseLost
from tocsin.types import ProcessExit
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.worker._capture._output import Output
from tocsin.workers.kubernetes._api import Api
from tocsin.workers.kubernetes._changes import Changes, History
from tocsin.workers.kubernetes._connection import KubernetesError
from tocsin.workers.kubernetes._logs import PodLog
from tocsin.workers.kubernetes._manifest import RUN_LABEL, build_job, run_id, token_of
from tocsin.workers.kubernetes._status import (
    Outcome,
    interruption,
    is_deleted,
    may_run,
    obstacle,
    outcome,
    remarks,
)
from tocsin.workers.kubernetes_payload import ORPHAN_TIMEOUT_S, STOP_MARGIN_S, Object
from tocsin.workers.shell import ERROR_TAIL_BYTES

log = logging.getLogger("tocsin.worker")

RETRY_S = 1.0  # after a failed request, and between checks for a pod that was not created
LOOK_S = 30.0  # between checks, if no watch reports a change
DELETE_WITHIN_S = 30.0  # of retries, and of waiting beyond the pod's grace period


@dataclass(frozen=True, kw_only=True)
class Options:
    """The settings that a worker imposes on all of its pods."""

    service_account: str = "default"
    start_timeout: float = 600.0
    orphan_timeout: float = ORPHAN_TIMEOUT_S


class PodAttempt:
    def __init__(self, api: Api, changes: Changes, options: Options, context: Context) -> None:
        self._api = api
        self._changes = changes
        self._options = options
        self._context = context
        self._output = Output(log=context.control.log)
        self._log = PodLog(api, self._output)
        self._history = History(run_id(context))
        self._changed = self._history.changed
        self._job: Object | None = None
        self._pods: list[Object] = []
        self._seen: dict[str, Object] = {}  # by token, including pods that are gone
        self._owned: set[int] = set()  # the tokens of the Jobs to delete at the end
        self._pod_name = ""
        self._noted = ""
        self._remarked: set[str] = set()
        self._stopped_by = math.inf  # when a pod that somebody else deleted should have stopped
        self._created = 0.0  # no later than the Job's start time
        self._renewed = 0.0

    def run(self, template: Object) -> dict[str, Any]:
        """Returns the result, or raises AttemptFailed or the reason why it was stopped."""
        context, began = self._context, boottime()
        deadline_s = math.ceil(self._options.orphan_timeout)
        manifest = build_job(context, template, self._options.service_account, deadline_s)
        with self._changes.of(self._history):
            forget = context.control.on_stop(lambda _: self._changed.set())
            try:
                ended = self._start(manifest) or self._follow()
                # A deleted pod has no log. A container that still runs ends only by deletion.
                if not any(map(may_run, self._pods)):
                    self._log.finish()
            except ControlFlow as stopped:
                self._clean_up()
                context.control.record(self._output.details(None))
                raise type(stopped)(self._with_tail(str(stopped))) from None
            except Exception:
                self._clean_up()
                raise
            else:
                self._clean_up()
            finally:
                forget()
        if not ended.kind:
            duration_ms = int((boottime() - began) * 1000)
            return self._output.result(exit_code=0, duration_ms=duration_ms, pod=self._pod_name)
        process = None if ended.exit_code is None else ProcessExit(exit_code=ended.exit_code)
        context.control.record(self._output.details(process))
        message = self._with_tail(ended.message)
        raise AttemptFailed(message, kind=ended.kind, retryable=ended.retryable)

    def _start(self, manifest: Object) -> Outcome | None:
        """Returns None once the Job exists, or the outcome if the attempt ends without one."""
        give_up = boottime() + self._options.start_timeout
        while True:
            self._context.check()
            try:
                self._look()
                if self._job is None and not self._pods:
                    self._create(manifest)
                    return None
                if self._job is not None:
                    token = token_of(self._job)
                    if token == self._context.fencing_token:
                        return None
                    if token > self._context.fencing_token:
                        raise LeaseLost("a later attempt has created its Kubernetes Job")
                    if self._outcome(token) == Outcome():
                        self._note("the pod of an earlier attempt succeeded")
                        self._owned.add(token)
                        self._follow_log()
                        return Outcome()
                    if not is_deleted(self._job):
                        self._api.delete_job(self._job)
                waiting, wait = self._remaining(), LOOK_S
            except KubernetesError as error:
                if error.status in (400, 413, 422):
                    return Outcome(PAYLOAD_INVALID, str(error), retryable=False)
                if not error.is_transient:
                    return Outcome("pod-rejected", str(error))
                waiting, wait = Outcome("kubernetes-unavailable", str(error)), RETRY_S
            if boottime() >= give_up:
                return self._not_started(waiting)
            self._note(waiting.message)
            self._wait(min(wait, give_up - boottime()))

    def _remaining(self) -> Outcome:
        """Describes the objects of earlier attempts, which keep this one from starting."""
        remaining = self._pods or ([self._job] if self._job else [])
        names = ", ".join(item["metadata"]["name"] for item in remaining)
        advice = [self._release(pod) for pod in self._pods if may_run(pod) and is_deleted(pod)]
        message = ". ".join([f"waiting for {names} of an earlier attempt", *advice])
        return Outcome("earlier-pod-remains", message)

    def _release(self, pod: Object) -> str:
        return (
            f"No attempt starts until node {pod['spec']['nodeName']} confirms that the pod has "
            "stopped. If that node is lost, make sure that it is off, then delete the node or run: "
            f"kubectl -n {self._api.namespace} delete pod {pod['metadata']['name']} --force"
        )

    def _create(self, manifest: Object) -> None:
        self._context.check()
        self._owned.add(self._context.fencing_token)
        if not self._created:
            self._created = self._renewed = boottime()
        self._api.create_job(manifest)

    def _follow(self) -> Outcome:
        """Waits for the pod's end. An unreachable API is no reason to give up on a running pod."""
        progressed = boottime()
        while True:
            wait = min(LOOK_S, self._options.orphan_timeout / 8)
            try:
                self._look()
                if self._job is not None and token_of(self._job) != self._context.fencing_token:
                    self._job, self._pods = None, []
                self._follow_log()
                pod = self._pod()
                if ended := self._outcome(self._context.fencing_token) or self._overdue(pod):
                    return ended
                self._context.check()  # only now, so that a pod that has succeeded is not repeated
                self._renew()
                if pod and is_deleted(pod):
                    self._wait(min(wait, self._stopped_by - boottime()))
                    continue
                if pod is None:
                    wait = min(wait, RETRY_S)  # The watches do not report a refused pod.
                waiting = obstacle(pod) if pod else self._refusal()
                if waiting is None:
                    progressed = math.inf
                elif "violates PodSecurity" in waiting.message:
                    return replace(waiting, retryable=False)
                else:
                    progressed = min(progressed, boottime())
                    left = progressed + self._options.start_timeout - boottime()
                    if left <= 0:
                        return self._not_started(waiting)
                    self._note(waiting.message)
                    wait = min(wait, left)
            except KubernetesError as error:
                self._context.check()
                self._note(str(error))
                wait = min(wait, RETRY_S)
            self._wait(wait)

    def _outcome(self, token: int) -> Outcome | None:
        """The outcome of the attempt with this token, whose Job is the one last seen, if any."""
        pod, seen = self._pod(), self._seen.get(str(token))
        ended = outcome(self._job, pod, seen)
        if ended and (last := pod or seen):
            self._pod_name = last["metadata"]["name"]
        return ended

    def _overdue(self, pod: Object | None) -> Outcome | None:
        """Ends the attempt if its pod was deleted and still shows as running, as on a lost node."""
        if pod is None or not is_deleted(pod):
            return None
        cause, name = interruption(pod), pod["metadata"]["name"]
        assert cause is not None
        if self._stopped_by == math.inf:
            # The deletion's timestamp comes from another clock.
            grace = pod["metadata"].get("deletionGracePeriodSeconds", 0)
            self._stopped_by = boottime() + grace + STOP_MARGIN_S
            self._warn(f"pod {name} is being deleted and has {grace} s to stop: {cause.message}")
        if boottime() < self._stopped_by:
            return None
        self._warn(f"pod {name} may still run. {self._release(pod)}")
        return replace(cause, message=f"{cause.message}; its node did not confirm that it stopped")

    def _renew(self) -> None:
        """Moves the Job's deadline ahead. If this worker dies, Kubernetes stops the pod then."""
        now, timeout = boottime(), self._options.orphan_timeout
        if self._job is not None and now - self._renewed >= timeout / 8:
            self._api.set_deadline(self._job, math.ceil(now - self._created + timeout))
            self._renewed = now

    def _refusal(self) -> Outcome:
        """Why the Job has no pod. The Job controller reports that only in events."""
        assert self._job is not None
        selector = f"involvedObject.uid={self._job['metadata']['uid']},reason=FailedCreate"
        if events := self._api.find("events", fieldSelector=selector):
            return Outcome("pod-rejected", events[-1].get("message", ""))
        return Outcome("start-failed")

    def _clean_up(self) -> None:
        """Deletes the Job. While the lease lasts, also waits for a running pod to stop."""
        began = boottime()
        limit = DELETE_WITHIN_S
        while self._owned:
            try:
                self._look()
                if self._job is None or token_of(self._job) not in self._owned:
                    break
                if not is_deleted(self._job):
                    self._api.delete_job(self._job)
                live = [pod for pod in self._pods if may_run(pod)]
                is_lost = isinstance(self._context.control.stopped(), LeaseLost)
                if not live or is_lost or boottime() >= self._stopped_by:
                    break
                self._follow_log()
                limit = DELETE_WITHIN_S + live[0]["spec"].get("terminationGracePeriodSeconds", 0)
                problem = f"pod {live[0]['metadata']['name']} has not stopped yet"
            except KubernetesError as error:
                problem = f"Kubernetes will delete the Job later; the worker could not: {error}"
            if boottime() - began >= limit or self._api.connection.is_given_up:
                self._warn(problem)
                break
            self._changed.wait(RETRY_S)
        self._log.finish(within=2 * RETRY_S)

    def _look(self) -> None:
        self._changed.clear()
        selector = f"{RUN_LABEL}={run_id(self._context)}"
        # The Job comes first, so the pods are at least as new as its status.
        jobs = self._api.find("jobs", labelSelector=selector)
        seen = self._history.by_token()
        pods = self._api.find("pods", labelSelector=selector)
        self._seen, self._pods = seen, [self._history.add(pod) for pod in pods]
        self._job = jobs[0] if jobs else None

    def _pod(self) -> Object | None:
        """The pod of the Job that was last seen."""
        uid = self._job["metadata"]["uid"] if self._job else None
        for pod in self._pods:
            if any(owner["uid"] == uid for owner in pod["metadata"].get("ownerReferences", ())):
                return pod
        return None

    def _follow_log(self) -> None:
        if pod := self._pod():
            self._log.follow(pod)
            for key, remark in remarks(pod).items():
                if key not in self._remarked:
                    self._remarked.add(key)
                    self._log.note(remark)

    def _wait(self, seconds: float) -> None:
        self._changed.wait(max(0.0, min(seconds, self._context.control.remaining())))
        time.sleep(0.02)  # Changes come in bursts.

    def _note(self, message: str) -> None:
        if message and message != self._noted:
            self._noted = message
            self._log.note(message)

    def _warn(self, message: str) -> None:
        log.warning("%s: %s", self._context.run, message)
        self._note(message)

    def _not_started(self, waiting: Outcome) -> Outcome:
        message = f"the pod did not start within {self._options.start_timeout:g} s"
        return replace(waiting, message=f"{message}: {waiting.message}".removesuffix(": "))

    def _with_tail(self, message: str) -> str:
        return f"{message}\n{self._output.tail(ERROR_TAIL_BYTES)}".rstrip()
