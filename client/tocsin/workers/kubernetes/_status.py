"""Interprets the status of a Job and its pod."""

import re
from dataclasses import dataclass

from tocsin.worker._attempts._attempt import TIMED_OUT
from tocsin.workers.kubernetes_payload import Object

_PULLING = ("ErrImagePull", "ImagePullBackOff", "ImageInspectError", "RegistryUnavailable")
_NEVER_PULLED = ("InvalidImageName", "ErrImageNeverPull")
_STARTING = ("ContainerCreating", "PodInitializing")
# The kubelet's messages for a pod over its own limit. A missing `DisruptionTarget` proves nothing,
# because a node under pressure also refuses new pods as `Evicted`.
_OWN_DISK_LIMIT = re.compile(
    r"Usage of EmptyDir|ephemeral local storage usage|ephemeral storage limit"
)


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


def may_run(pod: Object) -> bool:
    """Whether a container of the pod may be running, or may still start."""
    is_withdrawn = is_deleted(pod) and not pod["spec"].get("nodeName")
    return pod["status"].get("phase") not in ("Succeeded", "Failed") and not is_withdrawn


def ended_by_itself(pod: Object) -> bool:
    """An exit code means nothing after SIGTERM, since many programs then exit with 0."""
    return not may_run(pod) and interruption(pod) is None


def interruption(pod: Object) -> Outcome | None:
    """Why Kubernetes stopped the pod, or is stopping it."""
    status = pod["status"]
    if status.get("reason") == "Evicted" and _OWN_DISK_LIMIT.search(status.get("message", "")):
        return Outcome(
            "out-of-disk", f"the pod exceeded its disk limit: {status['message'].strip()}"
        )
    disruption = _condition(pod, "DisruptionTarget")
    if disruption or status.get("reason") in ("Evicted", "Terminated"):
        why = disruption.get("message") or status.get("message", "no reason was given")
        return Outcome("evicted", f"the pod was evicted: {why}")
    if status.get("reason") == "DeadlineExceeded":
        return Outcome(TIMED_OUT, "the pod ran longer than its activeDeadlineSeconds")
    return Outcome("pod-deleted", "the pod was deleted") if is_deleted(pod) else None


def outcome(job: Object | None, pod: Object | None, seen: Object | None) -> Outcome | None:
    """None while the pod may still run. `seen` is an earlier version of a pod that may be gone."""
    last = pod or seen
    if last and ended_by_itself(last):
        return Outcome() if last["status"]["phase"] == "Succeeded" else _failure(last)
    if job is None or is_deleted(job):
        return Outcome("pod-deleted", "the Kubernetes Job was deleted")
    failed = _condition(job, "FailureTarget") or _condition(job, "Failed")
    if failed.get("reason") == "DeadlineExceeded":
        return Outcome("orphaned", "Kubernetes stopped the pod, as no worker renewed its deadline")
    if last and (not may_run(last) or (pod is None and is_deleted(last))):
        return interruption(last)
    if failed.get("reason") == "PodFailurePolicy":
        return Outcome("evicted", "the pod was evicted")
    if failed and pod is None:
        return Outcome("pod-deleted", "the pod was deleted")
    if _condition(job, "Complete") and pod is None:
        # The Job is also complete after an eviction, if the pod exited with 0.
        return Outcome("pod-deleted", "the pod was deleted, possibly before it exited with code 0")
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


def remarks(pod: Object) -> dict[str, str]:
    """What the log should mention about a pod, each under a key that stays the same."""
    found = {}
    states = {each["name"]: each.get("state", {}) for each in containers(pod)}
    ordinary = [each["name"] for each in pod["spec"]["containers"]]
    others = [name for name in ordinary if "terminated" not in states.get(name, {})]
    for name in ordinary if others and may_run(pod) else ():
        if name not in others and not may_restart(pod, name):
            found[f"exit {name}"] = (
                f"container {name} exited with code {states[name]['terminated']['exitCode']}; the "
                f"pod runs until {', '.join(others)} has exited too. A sidecar belongs in "
                "initContainers, with restartPolicy: Always"
            )
    for each in containers(pod):
        if count := each.get("restartCount"):
            found[f"restart {each['name']} {count}"] = f"container {each['name']} was restarted"
    return found


def may_restart(pod: Object, name: str) -> bool:
    """Whether a container's own restart policy overrides the pod's, as a sidecar's does."""
    specs = (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"])
    return any(
        each.get("restartPolicy", "Never") != "Never" or each.get("restartPolicyRules")
        for each in specs
        if each["name"] == name
    )


def _failure(pod: Object) -> Outcome:
    status = pod["status"]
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
