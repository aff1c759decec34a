"""Suspends, resumes and inspects CronJobs with kubectl, in its current context."""

import json
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from tocsin._imports.handover import LAST_TIME, PAUSED_AT, OldJob, OldState, ProbeError, output_of
from tocsin._imports.kubernetes_origin import Origin

SHELL_FUNCTIONS = r"""
# has_started NAMESPACE NAME TIME: the CronJob has started TIME or a later time. 2 is an error.
has_started() {
  last=$(kubectl -n "$1" get cronjob "$2" -o 'jsonpath={.status.lastScheduleTime}') || return 2
  LC_ALL=C expr "t$last" '>=' "t$3" >/dev/null
}
# resume NAMESPACE NAME TIME PRECONDITION
# A resumed CronJob starts the latest time after its lastScheduleTime, so that must first move
# past the times that Tocsin has run. It never moves back.
resume() {
  has_started "$1" "$2" "$3"
  case $? in
    1) kubectl -n "$1" patch cronjob "$2" --subresource=status \
      -p "{$4\"status\":{\"lastScheduleTime\":\"$3\"}}" >/dev/null || return ;;
    2) return 1 ;;
  esac
  kubectl -n "$1" patch cronjob "$2" -p "{$4\"spec\":{\"suspend\":false}}"
}
"""

_FIELDS = ("namespace", "name", "uid")
_NEVER = "1970-01-01T00:00:00Z"


def old_job(origin: Origin, uid: str) -> OldJob:
    """`uid` is "" unless the manifest was exported from a cluster."""
    namespace, name = origin.namespace, origin.name
    identity = dict(zip(_FIELDS, (namespace, name, uid), strict=True))
    if not namespace:
        by_hand = "resume the CronJob in its namespace"
        return OldJob(probe=identity, back_by_hand=by_hand, never_repeats=True)
    # With the UID in a patch, any other cluster refuses it.
    precondition = uid and f'"metadata":{{"uid":"{uid}"}},'
    patch = f'{{{precondition}"spec":{{"suspend":true}}}}'
    return OldJob(
        stop=[["kubectl", "-n", namespace, "patch", "cronjob", name, "-p", patch]],
        started=["has_started", namespace, name, LAST_TIME],
        back=[["resume", namespace, name, PAUSED_AT, precondition]],
        never_repeats=True,
        probe=identity,
        delay=timedelta(seconds=2),
    )


def probe(jobs: Sequence[Mapping[str, str]]) -> list[OldState]:
    """Lists the CronJobs of each namespace once."""
    keys = [[job.get(field, "") for field in _FIELDS] for job in jobs]
    listed: dict[str, dict[str, Any]] = {}
    errors = {"": "its namespace is unknown; import it with --kube-namespace"}
    for namespace in sorted({namespace for namespace, _, _ in keys} - {""}):
        try:
            listed[namespace] = _cron_jobs(namespace)
        except ProbeError as error:
            errors[namespace] = str(error)
            if "forbidden" not in str(error).lower():
                raise  # It would fail as slowly for every other namespace.
    is_right_cluster = any(
        (found := listed.get(namespace, {}).get(name)) and uid in ("", found["metadata"].get("uid"))
        for namespace, name, uid in keys
    )
    return [
        OldState(None, errors[namespace])
        if namespace in errors
        else _state(listed[namespace].get(name), is_right_cluster=is_right_cluster)
        for namespace, name, _ in keys
    ]


def _cron_jobs(namespace: str) -> dict[str, Any]:
    text = output_of(["kubectl", "get", "cronjobs.batch", f"--namespace={namespace}", "-o=json"])
    try:
        return {item["metadata"]["name"]: item for item in json.loads(text)["items"]}
    except ValueError, LookupError, TypeError:
        raise ProbeError("kubectl did not print a list of CronJobs") from None


def _state(item: dict[str, Any] | None, *, is_right_cluster: bool) -> OldState:
    if not is_right_cluster:
        what = "not found" if item is None else "not the CronJob that was exported"
        return OldState(None, f"{what}; check kubectl's context")
    if item is None:
        return OldState(False, "deleted")
    if not item.get("spec", {}).get("suspend"):
        return OldState(True, "not suspended")
    status = item.get("status", {})
    active = len(status.get("active") or ())
    detail = f"suspended; Jobs still active: {active}" if active else "suspended"
    return OldState(False, detail, datetime.fromisoformat(status.get("lastScheduleTime") or _NEVER))
