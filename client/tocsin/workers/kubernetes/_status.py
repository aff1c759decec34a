"""Interprets the status of a Job and its pod."""

from __future__ import annotations

from dataclasses import dataclass

from tocsin.worker._attempt import TIMED_OUT
from tocsin.workers.kubernetes_payload import Object

_PULLING = ("ErrImagePull", "ImagePullBackOff", "ImageInspectError", "RegistryUnavailable")
_NEVER_PULLED = ("InvalidImageName", "ErrImageNeverPull")
_STARTING = ("ContainerCreating", "PodInitializing")


@dataclass(frozen=True)
class Outcome:
    """How a pod ended, or why it has not started. `kind` is empty for success."""

    kind: str = ""
    message: str = ""
    exit_code: int | None = None
    retryable: bool = True


def is_deleted(item: Object) -> bool:
    return "deletionTimestamp" in item["metadata"]


def containers(pod: Object) -> list[Object]:
    """The status of each container, in the order in which they start."""
    status = pod.get("status", {})
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def outcome(job: Object | None, pod: Object | None) -> Outcome | None:
    """None while the pod may still run."""
    if job is None or is_deleted(job):
        return Outcome("pod-deleted", "the Kubernetes Job was deleted")
    failed = _condition(job, "FailureTarget") or _condition(job, "Failed")
    if failed.get("reason") == "DeadlineExceeded":
        return Outcome("orphaned", "Kubernetes stopped the pod, as no worker renewed its deadline")
    phase = pod.get("status", {}).get("phase") if pod else None
    if (phase == "Succeeded" and not failed) or _condition(job, "Complete"):
        return Outcome()
    if pod is not None and phase == "Failed":
        return _failure(pod)
    if failed.get("reason") == "PodFailurePolicy":
        return Outcome("evicted", "the pod was evicted")
    if failed and pod is None:
        return Outcome("pod-deleted", "the pod was deleted")
    for container in containers(pod or {}):
        waiting = container.get("state", {}).get("waiting", {})
        if waiting.get("reason") in _NEVER_PULLED:
            return Outcome("image-pull-failed", _described(container, waiting))
    return None


def obstacle(pod: Object) -> Outcome | None:
    """What keeps a pod from starting. None once it runs, or while an init container does."""
    status = pod.get("status", {})
    running = {each["name"] for each in containers(pod) if "running" in each.get("state", {})}
    initializing = {each["name"] for each in pod["spec"].get("initContainers", ())}
    if status.get("phase", "Pending") != "Pending" or running & (initializing - _sidecars(pod)):
        return None
    for container in containers(pod):
        waiting = container.get("state", {}).get("waiting")
        if waiting and waiting.get("reason") not in _STARTING:
            kind = "image-pull-failed" if waiting.get("reason") in _PULLING else "start-failed"
            return Outcome(kind, _described(container, waiting))
    return Outcome("start-failed", _condition(pod, "PodScheduled", "False").get("message", ""))


def _failure(pod: Object) -> Outcome:
    status = pod["status"]
    disruption = _condition(pod, "DisruptionTarget")
    if disruption or status.get("reason") == "Evicted":
        why = disruption.get("message") or status.get("message", "no reason was given")
        return Outcome("evicted", f"the pod was evicted: {why}")
    if status.get("reason") == "DeadlineExceeded":
        return Outcome(TIMED_OUT, "the pod ran longer than its activeDeadlineSeconds")
    if is_deleted(pod):
        return Outcome("pod-deleted", "the pod was deleted")
    # The kubelet stops sidecars at the end, so their exit codes mean nothing.
    ended = [
        (each, end)
        for each in containers(pod)
        if (end := each.get("state", {}).get("terminated", {})).get("exitCode")
        and each["name"] not in _sidecars(pod)
    ]
    for each, end in ended:
        if end.get("reason") == "OOMKilled":
            message = f"container {each['name']} ran out of memory"
            return Outcome("out-of-memory", message, end["exitCode"])
    if not ended:  # The node did not admit it.
        why = f"{status.get('reason', 'the pod failed')}: {status.get('message', '')}"
        return Outcome("start-failed", why.removesuffix(": "))
    each, end = ended[0]
    if end.get("reason") in ("StartError", "ContainerCannotRun"):
        return Outcome("start-failed", _described(each, end))
    code = end["exitCode"]
    return Outcome(f"exit-code-{code}", f"container {each['name']}: exit code {code}", code)


def _sidecars(pod: Object) -> set[str]:
    initializing = pod["spec"].get("initContainers", ())
    return {each["name"] for each in initializing if each.get("restartPolicy") == "Always"}


def _described(container: Object, state: Object) -> str:
    text = f"container {container['name']}: {state.get('reason')}: {state.get('message', '')}"
    return text.removesuffix(": ")


def _condition(item: Object, kind: str, status: str = "True") -> Object:
    conditions = item.get("status", {}).get("conditions") or ()
    return next((one for one in conditions if (one["type"], one["status"]) == (kind, status)), {})
