"""Infers the settings of an `in_order` job, so that no run is passed.

The policy means the same whether the job names it or its concurrency key implies it.
"""

from msgspec.structs import replace

from tocsin_node.admission.every_time import with_reasons
from tocsin_node.core.model import JobSpec, Overlap, RetryPolicy

SETTINGS = "hold_key", "max_attempts"
REASONS = {"in_order": "its runs go in order"}
RETRIES_LAST_MS = 70 * 60_000  # over an hour, even if jitter shortens each backoff
ATTEMPTS_MAX = 1_000


def applied(spec: JobSpec) -> JobSpec:
    inferred = list(filter(spec.infers, SETTINGS))
    if not inferred or spec.overlap is not Overlap.IN_ORDER:
        return spec
    if "hold_key" in inferred:
        spec = replace(spec, hold_key=True)
    if "max_attempts" in inferred:
        attempt_count = max(spec.retry.max_attempts, _patient_attempt_count(spec.retry))
        spec = replace(spec, retry=replace(spec.retry, max_attempts=attempt_count))
    return with_reasons(spec, dict.fromkeys(inferred, "in_order"))


def _patient_attempt_count(retry: RetryPolicy) -> int:
    """How many attempts outlast an outage. It is 1 without a backoff, as no number would."""
    wait_ms = retry.initial_backoff_ms
    total_ms = 0
    count = 1
    while wait_ms and total_ms < RETRIES_LAST_MS and count < ATTEMPTS_MAX:
        total_ms += wait_ms
        wait_ms = min(wait_ms * retry.multiplier_permille // 1_000, retry.max_backoff_ms)
        count += 1
    return count


def was_left_out(stored: JobSpec) -> bool:
    """Whether 0.10.0 inferred a job's policy, which then came without these settings."""
    is_implied = stored.overlap is Overlap.IN_ORDER and stored.infers("overlap")
    return is_implied and stored.hold_key is None


def without_hold(spec: JobSpec) -> JobSpec:
    """Undoes the inference of `hold_key`, unless the job now names its policy."""
    if not (spec.infers("hold_key") and spec.infers("overlap")):
        return spec
    others = tuple(each for each in spec.inferred or () if each.setting != "hold_key")
    return replace(spec, hold_key=None, inferred=others)


def outdated(spec: JobSpec) -> list[str]:
    """The settings of a job with earlier defaults that a deploy changes."""
    return ["hold_key"] if spec.overlap is Overlap.IN_ORDER and spec.hold_key is None else []
