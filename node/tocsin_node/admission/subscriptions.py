"""Infers a subscription's settings, so that it reports every problem and outlasts an outage."""

from datetime import timedelta

from msgspec.structs import replace

from tocsin._specs.subscription_defaults import ATTEMPTS, INITIAL_BACKOFF, MAX_BACKOFF
from tocsin.v1 import job_pb2
from tocsin_node.admission.every_time import with_reasons
from tocsin_node.core.model import DEFAULT_EVENTS, PROBLEM_EVENTS, Inferred, JobSpec

SETTINGS = "max_attempts", "retry_initial", "retry_max"
REASONS = {"subscription": "it is a subscription"}

_PROBLEMS = tuple(sorted(PROBLEM_EVENTS))
_INITIAL_BACKOFF_MS = INITIAL_BACKOFF // timedelta(milliseconds=1)
_MAX_BACKOFF_MS = MAX_BACKOFF // timedelta(milliseconds=1)
# Not stored as inferred: an export must name the events, which make its document a subscription.
NO_EVENTS = Inferred("notify_on")


def inferable(written: job_pb2.Job) -> tuple[str, ...]:
    """The settings to infer if they are unset. The backoffs only go with the number of attempts."""
    if not written.HasField("notify") or written.retry_policy.max_attempts:
        return ()
    return SETTINGS


def unset_events(written: job_pb2.Job) -> tuple[Inferred, ...]:
    return (NO_EVENTS,) if written.HasField("notify") and not written.notify.events else ()


def applied(spec: JobSpec) -> JobSpec:
    if spec.notify is None or spec.inferred is None:
        return spec
    if NO_EVENTS in spec.inferred:
        others = tuple(each for each in spec.inferred if each != NO_EVENTS)
        spec = replace(spec, notify=replace(spec.notify, events=_PROBLEMS), inferred=others)
    retry = spec.retry
    if spec.infers("max_attempts"):
        retry = replace(retry, max_attempts=max(retry.max_attempts, ATTEMPTS))
    if spec.infers("retry_initial"):
        retry = replace(retry, initial_backoff_ms=_INITIAL_BACKOFF_MS)
    if spec.infers("retry_max"):
        retry = replace(retry, max_backoff_ms=max(retry.initial_backoff_ms, _MAX_BACKOFF_MS))
    # The job's own `retry_max` can be below the inferred first backoff.
    retry = replace(retry, initial_backoff_ms=min(retry.initial_backoff_ms, retry.max_backoff_ms))
    reasons = dict.fromkeys(filter(spec.infers, SETTINGS), "subscription")
    return with_reasons(replace(spec, retry=retry), reasons)


def outdated(spec: JobSpec) -> list[str]:
    """The settings of a job with earlier defaults that `applied` changes, if they are defaults."""
    if spec.notify is None:
        return []
    keys = []
    if spec.notify.events == DEFAULT_EVENTS:
        keys.append("notify_on")
    if spec.retry.max_attempts < ATTEMPTS:
        keys.append("max_attempts")
    return keys
