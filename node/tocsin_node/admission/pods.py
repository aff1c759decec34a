"""Reads the pod template of a Kubernetes job, for its default lease and its warnings.

A pod outlives its dead worker by the orphan timeout and then its grace period. If the lease ended
sooner, the job's next run could start beside that pod.
"""

import math
from collections.abc import Iterator

from tocsin.workers import kubernetes_payload
from tocsin.workers.kubernetes_payload import ORPHAN_TIMEOUT_S, STOP_MARGIN_S, Object

_GRACE_S = 30  # Kubernetes' default for `terminationGracePeriodSeconds`
_LEFT_AT_DEATH = 3 / 4  # of a lease, at least, because a worker renews it more often than that
_LEASE_MINUTES_MAX = 60


def is_pod(handler: str) -> bool:
    """Such a job's settings depend on its payload, so it cannot share them with a similar job."""
    return handler == kubernetes_payload.HANDLER


def lease_ms(handler: str, payload: bytes) -> int:
    """A lease that outlasts a dead worker's pod, in whole minutes. 0 for any other job."""
    spec = _pod_spec(handler, payload)
    if not spec:
        return 0
    grace_s = spec.get("terminationGracePeriodSeconds")
    if not isinstance(grace_s, int) or grace_s < 0:
        grace_s = _GRACE_S
    life_s = ORPHAN_TIMEOUT_S + min(grace_s, _LEASE_MINUTES_MAX * 60) + STOP_MARGIN_S
    return min(math.ceil(life_s / _LEFT_AT_DEATH / 60), _LEASE_MINUTES_MAX) * 60_000


def warnings(handler: str, payload: bytes) -> Iterator[str]:
    """Nothing in a pod's status shows that a probe has stopped a container."""
    for container in _pod_spec(handler, payload).get("containers", ()):
        if probe := next(filter(container.get, ("livenessProbe", "startupProbe")), None):
            yield (
                f"if its {probe} stops container {container['name']!r:.65}, and that then exits "
                "with 0, the run succeeds unfinished; exit with another code after SIGTERM, or "
                "use attempt_timeout instead of the probe"
            )
            return


def _pod_spec(handler: str, payload: bytes) -> Object:
    """Empty for another payload, because a user's own worker may offer a handler of that name."""
    if not is_pod(handler):
        return {}
    try:
        spec: Object = kubernetes_payload.read_template(payload)["spec"]
    except kubernetes_payload.KubernetesPayloadError:
        return {}
    return spec
