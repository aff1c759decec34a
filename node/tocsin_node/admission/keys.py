"""Validates a job's concurrency key, and the overlap policy `in_order` that depends on it."""

import re

from tocsin.v1 import job_pb2
from tocsin_node.admission.errors import Violations
from tocsin_node.core.model import JobSpec, Overlap
from tocsin_node.core.store.counters import PARAM_PLACEHOLDER, PART_PLACEHOLDER, PLACEHOLDER

_TEXT = "1 to 63 of A-Z a-z 0-9 . _ : -"
CONCURRENCY_KEY = re.compile(
    r"[A-Za-z0-9._:-]{1,63}(?:\{\{part\}\}|\{\{param\.(\w{1,63})\}\})?", re.ASCII
)
_EXAMPLE = "account-{{param.account}}"
_KEY_TYPES = "STRING", "INTEGER"


def implied_overlap(job: job_pb2.Job) -> Overlap | None:
    """The default policy of a job whose key ends in a parameter.

    The cluster's default would run one key at a time.
    """
    if PARAM_PLACEHOLDER not in job.concurrency_key:
        return None
    if job.needs or job.HasField("parts") or job.HasField("each_host"):
        return None
    return Overlap.ALLOW if job.max_concurrent_per_key > 1 else Overlap.IN_ORDER


def check_key(spec: JobSpec, field: str, faults: Violations) -> None:
    """Checks the key against the rest of the definition. `field` names the job."""
    if spec.concurrency_key:
        _check_text(spec, f"{field}.concurrency_key", faults)
    if spec.overlap is Overlap.IN_ORDER:
        _check_order(spec, field, faults)
    elif spec.hold_key:
        faults.add(f"{field}.hold_key", "needs overlap in_order")


def _check_text(spec: JobSpec, field: str, faults: Violations) -> None:
    key = spec.concurrency_key
    if (match := CONCURRENCY_KEY.fullmatch(key)) is None:
        faults.expected(field, key, _allowed(key))
    elif key.endswith(PART_PLACEHOLDER) and spec.fan_out is None:
        faults.add(field, f"{PART_PLACEHOLDER} needs parts or each_host")
    elif match[1]:
        _check_param(spec, match[1], field, faults)


def _allowed(key: str) -> str:
    if "{" not in key:
        return f"{_TEXT}, or nothing"
    if "{{key}}" in key or "{{trigger" in key:
        return (
            f"a key that ends in a parameter, such as {_EXAMPLE}. A trigger's key is something "
            "else: it names a timer, and a later trigger with that key replaces the waiting run"
        )
    placeholders = "{{param.NAME}} or " + PART_PLACEHOLDER
    return f"a prefix of {_TEXT}, and then one {placeholders} without spaces, such as {_EXAMPLE}"


def _check_param(spec: JobSpec, name: str, field: str, faults: Violations) -> None:
    types = {param.name: param.type for param in spec.params}
    if name not in types:
        declared = f"it has {', '.join(types)}" if types else "declare it in params"
        faults.add(field, f"the job has no parameter {name}; {declared}")
    elif types[name] not in _KEY_TYPES:
        kind = types[name].lower()
        faults.add(field, f"parameter {name} has type {kind}, allowed in a key: string or integer")


def _check_order(spec: JobSpec, field: str, faults: Violations) -> None:
    policy, key = f"{field}.overlap_policy", spec.concurrency_key
    if spec.fan_out is not None:
        advice = "trigger a run for each part, with the part as a parameter"
        faults.add(policy, f"in_order cannot have parts or each_host; {advice}")
    elif PLACEHOLDER not in key or (
        CONCURRENCY_KEY.fullmatch(key) and PARAM_PLACEHOLDER not in key
    ):
        faults.add(
            policy,
            f"in_order needs a concurrency_key that ends in a parameter, such as {_EXAMPLE}. "
            "A trigger's key gives no order: a later trigger with that key replaces the waiting "
            "run. For one line of all the job's runs, use queue_all",
        )
    if spec.max_concurrent_per_key > 1:
        faults.expected(
            f"{field}.max_concurrent_per_key",
            spec.max_concurrent_per_key,
            "1 with overlap in_order; for several runs of a key at once, use overlap allow",
        )
