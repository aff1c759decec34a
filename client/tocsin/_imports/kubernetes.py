"""Translates a Kubernetes CronJob into a job for `tocsin worker kubernetes`."""

import contextlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from tocsin._imports import kubernetes_handover, kubernetes_schedule
from tocsin._imports.job_files import job_names
from tocsin._imports.kubernetes_files import Manifest
from tocsin._imports.kubernetes_origin import Origin
from tocsin._imports.report import LEASE, LONGEST_ATTEMPT, Imported, Refusal
from tocsin._input.tree import join, shown
from tocsin._specs.errors import SpecError
from tocsin._specs.times import known_zone, parse_duration, shown_duration, zone_name
from tocsin.workers.kubernetes_payload import KubernetesPayloadError, template_bytes

ATTEMPTS_MAX = 1_000
DEFAULT_BACKOFF_LIMIT = 6
UNCOUNTED_MAX = 100
NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")

_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
_UID = re.compile(r"[0-9a-f-]{36}")
_EXPECTED = {str: "text", int: "a whole number", bool: "true or false", dict: "a mapping"}
_LIVE_STATE = (
    "creationTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
    "uid",
)
_LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
_NO_HISTORY = "Tocsin deletes a finished Job, and keeps its run and log; see keep_runs"


@dataclass(frozen=True)
class Target:
    """The settings that a worker imposes on its pods. The namespace is "" if unset."""

    namespace: str
    service_account: str

    @property
    def queue(self) -> str:
        account = "" if self.service_account == "default" else f"_{self.service_account}"
        return job_names([f"kubernetes{self.namespace and '.'}{self.namespace}{account}"])[0]


class _Section:
    """A mapping whose keys are taken one by one. `close` refuses those that remain."""

    def __init__(self, result: Imported, path: str, values: dict[str, Any] | None) -> None:
        self._result = result
        self._path = path
        self.rest = {key: value for key, value in (values or {}).items() if value is not None}

    def take(self, key: str, kind: type, default: Any = None) -> Any:
        """The value, or the default if it is unset or refused."""
        value = self.rest.pop(key, None)
        if value is None:
            return default
        if type(value) is not kind or (type(value) is int and not 0 <= value < 2**32):
            expected = _EXPECTED.get(kind, "a list")
            detail, cause = f"got {shown(value)}; write {expected}", f"wrong type; write {expected}"
            self._result.refuse(join(self._path, key), detail, cause=cause)
            return default
        return value

    def section(self, key: str) -> _Section:
        return _Section(self._result, join(self._path, key), self.take(key, dict))

    def close(self) -> None:
        for key in self.rest:
            self._result.refuse(
                join(self._path, key),
                "unknown, or without an equivalent; correct its spelling and place, or remove it",
            )


def translate(
    manifest: Manifest, file: str, zone: str | None, namespace: str = ""
) -> tuple[Imported, Target]:
    """`zone` and `namespace` are for a CronJob that names none. The zone is the controller's."""
    result = Imported("unnamed", f"{file}:{manifest.line}")
    for fault in manifest.faults:
        result.refuse(fault.path or "YAML", f"{fault.message} (line {fault.line})")
    for fault in manifest.repeated:
        cause = "a key is repeated; the last value applies, as in kubectl"
        result.bookkeeping(fault.path, f"{cause} (line {fault.line})", cause=cause)
    root = _Section(result, "", manifest.value)
    root.take("kind", str)
    if (version := root.take("apiVersion", str, "batch/v1")) not in ("batch/v1", "batch/v1beta1"):
        result.refuse(f"apiVersion: {version}", "not a Kubernetes CronJob; expected batch/v1")
    namespace = _identity(result, root, namespace)
    spec = root.section("spec")
    _schedule(result, spec, zone)
    _policies(result, spec)
    job_template = spec.section("jobTemplate")
    job = job_template.section("spec")
    target = _pod(result, namespace, job_template.section("metadata"), job.section("template"))
    _completions(result, job)
    _retries(result, job)
    _failure_rules(result, job)
    _other_job_settings(result, job)
    for section in (root, spec, job_template, job):
        section.close()
    for key in ("kubernetes", "labels"):  # The settings come before these in the file.
        if key in result.job:
            result.job[key] = result.job.pop(key)
    return result, target


@contextlib.contextmanager
def _refusing(result: Imported, setting: str) -> Iterator[None]:
    try:
        yield
    except (Refusal, SpecError, KubernetesPayloadError) as error:
        result.refuse(setting, str(error))


def _checked_name(result: Imported, setting: str, name: str, form: re.Pattern[str] = _NAME) -> str:
    """Names appear in the commands that the report prints."""
    if form.fullmatch(name):
        return name
    fix = "render the template first" if "{{" in name or "$" in name else "correct it"
    result.refuse(
        setting,
        f"{shown(name)} is not a Kubernetes name; {fix}",
        cause=f"not a Kubernetes name; {fix}",
    )
    return ""


def _identity(result: Imported, root: _Section, default_namespace: str) -> str:
    """Reads `metadata`, and returns the namespace."""
    metadata = root.section("metadata")
    name = metadata.take("name", str, "")
    result.name = _checked_name(result, "metadata.name", name) or name[:63] or "unnamed"
    namespace = _namespace(result, metadata.take("namespace", str, ""), default_namespace)
    origin, uid = Origin(namespace, result.name), str(metadata.rest.get("uid"))
    result.job["labels"] = origin.labels()
    result.old = kubernetes_handover.old_job(origin, uid if _UID.fullmatch(uid) else "")
    patch = """'{"spec":{"suspend":true}}'"""
    result.stop = f"kubectl -n {namespace or 'NAMESPACE'} patch cronjob {name} -p {patch}"
    live = [key for key in _LIVE_STATE if metadata.rest.pop(key, None) is not None]
    if root.rest.pop("status", None):
        live.append("status")
    if live:
        result.same(", ".join(live), "state of the live object, not settings")
    annotations = metadata.take("annotations", dict, {})
    annotations.pop(_LAST_APPLIED, None)
    for key, pairs in (("labels", metadata.take("labels", dict)), ("annotations", annotations)):
        if pairs:
            result.bookkeeping(f"metadata.{key}", "not copied; those of the templates are")
    for key in ("ownerReferences", "finalizers"):
        if metadata.take(key, list):
            result.different(
                f"metadata.{key}", "a controller manages this CronJob; stop it there as well"
            )
    metadata.close()
    return namespace


def _namespace(result: Imported, own: str, default: str) -> str:
    if own:
        return _checked_name(result, "metadata.namespace", own, NAMESPACE)
    setting = "metadata.namespace: unset"
    if default:
        result.same(setting, f"{default}, from --kube-namespace")
    else:
        result.different(setting, "where its pods run is unknown; name it with --kube-namespace")
    return default


def _schedule(result: Imported, spec: _Section, controller_zone: str | None) -> None:
    text, own_zone = spec.take("schedule", str, ""), spec.take("timeZone", str, "")
    setting = f"schedule: {text}"
    with _refusing(result, setting):
        prefix, text = kubernetes_schedule.split_zone(text)
        keys = kubernetes_schedule.translate(text)
        result.job |= keys
        if "cron" not in keys:
            if keys:
                how = "counted from --start or the job's creation, not from the CronJob's last run"
                result.different(
                    setting, f"every: {keys['every']}, {how}", cause=f"@every is {how}"
                )
            else:
                result.same(setting, "that date never comes, so the job runs only when triggered")
            if own_zone:
                result.same(f"timeZone: {own_zone}", "has no effect on this schedule")
            return
        result.same(setting, f"cron: {keys['cron']}")
        zone = prefix or own_zone or controller_zone
        with _refusing(result, f"timeZone: {own_zone or 'unset'}"):
            if not zone:
                raise Refusal("the controller's zone applies; name it with --tz, usually UTC")
            known_zone(zone)
            result.job = {"cron": keys["cron"], "tz": zone_name(zone)} | result.job
            source = ", from the schedule" if prefix else "" if own_zone else ", from --tz"
            result.same(f"timeZone: {own_zone or 'unset'}", f"tz: {zone_name(zone)}{source}")
            if kubernetes_schedule.has_unusual_changes(known_zone(zone), datetime.now(UTC).year):
                result.different(
                    f"DST in {zone_name(zone)}",
                    "clocks change at midnight or by part of an hour, where Kubernetes can skip "
                    "or add a run; Tocsin follows the schedule",
                )


def _policies(result: Imported, spec: _Section) -> None:
    policy = spec.take("concurrencyPolicy", str)
    setting = f"concurrencyPolicy: {policy or 'unset'}"
    if policy in (None, "Allow"):
        result.job["overlap"] = "allow"
        if "cron" in result.job or "every" in result.job:
            result.different(
                setting,
                "overlap: allow; after a worker's outage the missed times start together, not only "
                "the latest; set overlap: queue_one, or a start_deadline below the period",
            )
        else:
            result.same(setting, "overlap: allow")
    elif policy == "Forbid":
        result.job["overlap"] = "queue_one"
        result.same(setting, "overlap: queue_one; one blocked time runs when the active run ends")
    elif policy == "Replace":
        result.job["overlap"] = "cancel_running"
        result.different(setting, "overlap: cancel_running, which waits for the old pod to stop")
    else:
        result.refuse(setting, "write Allow, Forbid or Replace")
    result.job |= {"misfire": "latest", "lease": LEASE}
    if (deadline := spec.take("startingDeadlineSeconds", int)) == 0:
        result.refuse("startingDeadlineSeconds: 0", "no run can start in time; raise or remove it")
    elif deadline is not None:
        result.job["start_deadline"] = _duration(deadline)
        short = "; below 60 s, a busy moment can skip a run" if deadline < 60 else ""
        result.different(
            f"startingDeadlineSeconds: {deadline}",
            f"start_deadline: {_duration(deadline)}, which includes the wait for a worker{short}",
            cause=f"start_deadline includes the wait for a worker{short}",
        )
    if suspend := spec.take("suspend", bool):
        result.job["paused"] = True
        result.same("suspend: true", "paused: true")
    elif suspend is not None:
        result.same("suspend: false", "not paused")
    for key in ("successfulJobsHistoryLimit", "failedJobsHistoryLimit"):
        if (limit := spec.take(key, int)) is not None:
            result.bookkeeping(f"{key}: {limit}", _NO_HISTORY)


def _pod(result: Imported, namespace: str, job_metadata: _Section, template: _Section) -> Target:
    metadata: dict[str, dict[str, Any]] = {}
    for name, section in (
        ("jobTemplate", job_metadata),
        ("template", template.section("metadata")),
    ):
        section.rest.pop("creationTimestamp", None)
        for key in ("labels", "annotations"):
            if pairs := section.take(key, dict):
                metadata[key] = metadata.get(key, {}) | pairs
                if name == "jobTemplate":
                    result.bookkeeping(
                        f"{name}.metadata.{key}", "set on the pod as well as the Job"
                    )
        for key in ("name", "generateName", "namespace"):
            if section.take(key, str):
                result.same(f"{name}.metadata.{key}", "Kubernetes ignores it too")
        section.close()
    spec = template.take("spec", dict, {})
    template.close()
    restart = spec.pop("restartPolicy", None)
    if restart == "Never":
        result.same("restartPolicy: Never", "each attempt is a new pod")
    elif restart == "OnFailure":
        result.different(
            "restartPolicy: OnFailure",
            "each attempt is a new pod, so init containers run again and emptyDir volumes are new",
        )
    else:
        result.refuse("restartPolicy", f"got {shown(restart)}; write Never or OnFailure")
    account = account_of(spec)
    target = Target(namespace, _checked_name(result, "serviceAccountName", account))
    result.job["queue"] = target.queue
    with _refusing(result, "template"):
        pod = {"metadata": metadata, "spec": spec} if metadata else {"spec": spec}
        template_bytes(pod)
        result.job["kubernetes"] = pod
        where = f"in the namespace {namespace} " if namespace else ""
        result.same("template", f"copied; its pods run {where}as the account {account}")
    if re.search(r'"hostPath": \{|"(privileged|host(Network|PID|IPC))": true', json.dumps(spec)):
        result.different("template", "has host access, which Pod Security baseline would refuse")
    return target


def account_of(pod_spec: dict[str, Any]) -> str:
    """The service account that a pod runs as."""
    return str(pod_spec.get("serviceAccountName") or pod_spec.get("serviceAccount") or "default")


def _retries(result: Imported, job: _Section) -> None:
    limit = job.take("backoffLimit", int)
    setting = f"backoffLimit: {'unset' if limit is None else limit}"
    is_shared = "parts" in result.job
    if is_shared and (per_index := job.take("backoffLimitPerIndex", int)) is not None:
        if limit is not None:
            result.different(setting, "parts share no limit")
        limit, setting, is_shared = per_index, f"backoffLimitPerIndex: {per_index}", False
    attempts = 1 + (DEFAULT_BACKOFF_LIMIT if limit is None else limit)
    result.job["max_attempts"] = min(attempts, ATTEMPTS_MAX)
    if attempts > ATTEMPTS_MAX:
        result.different(setting, f"max_attempts: {ATTEMPTS_MAX}, which is the most")
    elif is_shared:
        how = "for each part, not for all together"
        result.different(setting, f"max_attempts: {attempts} {how}", cause=f"attempts count {how}")
    else:
        result.same(setting, f"max_attempts: {attempts}")
    if attempts > 1:
        result.job |= {"retry_initial": "10s", "retry_factor": 2, "retry_max": "10m"}
    deadline = job.take("activeDeadlineSeconds", int)
    setting = f"activeDeadlineSeconds: {'unset' if deadline is None else deadline}"
    result.job["attempt_timeout"] = LONGEST_ATTEMPT
    if deadline == 0:
        result.refuse(setting, "every run would fail at once; raise or remove it")
    elif deadline is None or deadline > parse_duration(LONGEST_ATTEMPT).total_seconds():
        verdict = result.same if deadline is None else result.different
        verdict(setting, f"attempt_timeout: {LONGEST_ATTEMPT}, which is the longest")
    else:
        result.job["attempt_timeout"] = timeout = _duration(deadline)
        if attempts == 1 and "parts" not in result.job:
            result.same(setting, f"attempt_timeout: {timeout}")
        else:
            result.job["non_retryable"] = ["timed-out"]
            how = "limits each attempt, not all of them together"
            result.different(
                setting, f"attempt_timeout: {timeout} {how}", cause=f"attempt_timeout {how}"
            )


def _failure_rules(result: Imported, job: _Section) -> None:
    """The first rule that matches a failure decides."""
    policy = job.section("podFailurePolicy")
    decided: set[str] = set()
    for index, values in enumerate(policy.take("rules", list, [])):
        setting = f"podFailurePolicy.rules[{index}]"
        rule = _Section(result, setting, values if isinstance(values, dict) else {})
        action = rule.take("action", str)
        with _refusing(result, setting):
            kinds, is_exact = _error_kinds(rule)
            kinds = [kind for kind in dict.fromkeys(kinds) if kind not in decided]
            decided.update(kinds)
            if action in ("FailJob", "FailIndex"):
                result.job["non_retryable"] = [*result.job.get("non_retryable", ()), *kinds]
                if is_exact:
                    result.same(setting, f"non_retryable: {', '.join(kinds)}")
                else:
                    result.different(
                        setting,
                        f"non_retryable: {', '.join(kinds)} of any container",
                        cause="non_retryable applies to every container",
                    )
            elif action == "Count":
                result.same(setting, "the failure counts as an attempt")
            elif action == "Ignore" and not kinds:
                result.same(setting, "no failure reaches this rule")
            elif action == "Ignore" and kinds == ["evicted"]:
                result.job["uncounted_drains"] = UNCOUNTED_MAX
                result.same(setting, f"uncounted_drains: {UNCOUNTED_MAX}, which is the most")
            elif action == "Ignore":
                result.different(setting, "the failure counts as an attempt; raise max_attempts")
            else:
                raise Refusal("the action must be FailJob, FailIndex, Count or Ignore")
            rule.close()
    policy.close()


def _error_kinds(rule: _Section) -> tuple[list[str], bool]:
    """The error kinds that a rule matches, and whether it applies to every container."""
    if conditions := rule.take("onPodConditions", list):
        disrupted = {"type": "DisruptionTarget", "status": "True"}
        if conditions not in ([disrupted], [{"type": "DisruptionTarget"}]):
            raise Refusal("only the condition DisruptionTarget has an error kind; remove the rule")
        return ["evicted"], True
    codes = rule.section("onExitCodes")
    values, container = codes.take("values", list, []), codes.take("containerName", str)
    if codes.take("operator", str) != "In" or not all(type(code) is int for code in values):
        raise Refusal("list the exit codes, with the operator In")
    codes.close()
    kinds = [f"exit-code-{code}" for code in values]
    return kinds + ["out-of-memory"] * (137 in values), container is None


def _completions(result: Imported, job: _Section) -> None:
    count, parallel = job.take("completions", int), job.take("parallelism", int)
    mode = job.take("completionMode", str)
    given = {"completionMode": mode, "completions": count, "parallelism": parallel}
    setting = ", ".join(f"{key}: {value}" for key, value in given.items() if value is not None)
    if 0 in (count, parallel):
        result.refuse(setting, "no pod would start; raise or remove it")
    elif mode == "Indexed" and (count or parallel is None):
        _parts(result, setting, count or 1, min(parallel or 1, count or 1))
    elif mode not in (None, "NonIndexed") or (count or parallel or 1) > 1:
        result.refuse(setting, "set completionMode: Indexed and completions, which become parts")
    elif setting:
        result.same(setting, "one pod at a time")


def _parts(result: Imported, setting: str, count: int, parallel: int) -> None:
    result.job |= {"parts": count, "max_parallel": parallel}
    how = (
        "over all runs; pods get JOB_COMPLETION_INDEX but no host name or annotation with the "
        "index; a failed part does not stop the others"
    )
    detail = f"parts: {count}, max_parallel: {parallel} {how}"
    result.different(setting, detail, cause=f"parts, with max_parallel {how}")
    if result.job.pop("start_deadline", None):
        result.findings = [f for f in result.findings if "startingDeadline" not in f.setting]
        result.different(
            "startingDeadlineSeconds", "parts have no start deadline, so they run late"
        )
    index = {"name": "JOB_COMPLETION_INDEX", "value": "$(TOCSIN_PART_INDEX)"}
    spec = result.job.get("kubernetes", {}).get("spec", {})
    for container in (*(spec.get("initContainers") or ()), *spec.get("containers", ())):
        own = container.get("env") or ()
        container["env"] = [index, *(entry for entry in own if entry["name"] != index["name"])]


def _other_job_settings(result: Imported, job: _Section) -> None:
    if "parts" in result.job and (most := job.take("maxFailedIndexes", int)) is not None:
        result.different(f"maxFailedIndexes: {most}", "all parts run, however many fail")
    if (ttl := job.take("ttlSecondsAfterFinished", int)) is not None:
        result.bookkeeping(f"ttlSecondsAfterFinished: {ttl}", _NO_HISTORY)
    if replacement := job.take("podReplacementPolicy", str):
        verdict = result.same if replacement == "Failed" else result.different
        verdict(f"podReplacementPolicy: {replacement}", "a retry waits until the old pod is gone")
    for key in ("suspend", "manualSelector"):
        if (value := job.take(key, bool)) is True:
            result.refuse(f"jobTemplate.spec.{key}: true", "the worker manages its Jobs; remove it")
        elif value is False:
            result.same(f"jobTemplate.spec.{key}: false", "the default")


def _duration(seconds: int) -> str:
    return shown_duration(timedelta(seconds=seconds))
