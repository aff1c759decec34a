"""Validates `parts`, `each_host` and their options, and the names and labels of hosts."""

import re
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from tocsin._parts import LISTED, LISTING, PAYLOAD_KEYS
from tocsin.v1 import job_pb2
from tocsin_node.admission.errors import Violations
from tocsin_node.admission.fields import CHILD_NAME, CHILD_NAME_ALLOWED, duration_ms
from tocsin_node.core.model import CHILDREN_MAX, DAY_MS, SECOND_MS, FanOut, Host, JobSpec

NAMES_MAX = 1_000
PART_CHARS_MAX = 63
SELECTOR_MAX = 32
CHOSEN_MAX = 100  # parts or hosts that a trigger names
HOST_WAIT_MS = 600_000
_CANNOT_LIST = ("celery", "kubernetes", "notify")  # built-in handlers
_LABEL = re.compile(r"[A-Za-z0-9._/:-]{1,63}")
_PART_INDEX = re.compile(r"0|[1-9][0-9]{0,4}")


def fan_out(job: job_pb2.Job, field: str, faults: Violations, *, jitter_ms: int) -> FanOut | None:
    """Validates a job's fan-out. Returns None for a job whose runs have no children."""
    has_parts, has_hosts = job.HasField("parts"), job.HasField("each_host")
    has_wait = bool(job.host_wait.seconds or job.host_wait.nanos)
    if has_wait and not has_hosts:
        faults.add(f"{field}.host_wait", "applies only with each_host")
    for name in ("max_parallel", "tolerate"):
        if not 0 <= (value := getattr(job, name)) <= CHILDREN_MAX:
            faults.expected(f"{field}.{name}", value, f"0 to {CHILDREN_MAX}")
        elif value and not (has_parts or has_hosts):
            faults.add(f"{field}.{name}", "applies only with parts or each_host")
    if not 0 <= job.min_parts <= CHILDREN_MAX:
        faults.expected(f"{field}.min_parts", job.min_parts, f"0 to {CHILDREN_MAX}")
    elif job.min_parts and LISTING not in job.parts.names:
        faults.add(f"{field}.min_parts", "applies only with listed parts")
    if not (has_parts or has_hosts):
        if job.stop_on_failure:
            faults.add(f"{field}.stop_on_failure", "applies only with parts or each_host")
        return None
    _check_conflicts(job, field, faults)
    limits = FanOut(
        max_parallel=job.max_parallel, tolerate=job.tolerate, stop_on_failure=job.stop_on_failure
    )
    if has_parts:
        count, names = _parts(job.parts, f"{field}.parts", faults)
        if job.tolerate >= count > 0 and names != LISTED:
            faults.expected(f"{field}.tolerate", job.tolerate, f"less than the {count} parts")
        return replace(limits, count=count, names=names, min_parts=job.min_parts)
    wait_ms = HOST_WAIT_MS
    if has_wait:
        where = f"{field}.host_wait"
        wait_ms = duration_ms(job.host_wait, where, faults, least=SECOND_MS, most=31 * DAY_MS)
    labels = _selector(job.each_host.labels, f"{field}.each_host.labels", faults)
    return replace(limits, labels=labels, host_wait_ms=wait_ms, jitter_ms=jitter_ms)


def chosen(
    fan_out: FanOut | None,
    names: Sequence[str],
    roster: Mapping[str, Host],
    field: str,
    faults: Violations,
) -> tuple[str, ...]:
    """Validates the parts or hosts of a partial run, given the hosts of its job's queue."""
    if fan_out is None:
        faults.add(field, "the job has neither parts nor each_host")
        return ()
    for at, name in enumerate(names):
        if fan_out.is_listed:
            is_known = bool(CHILD_NAME.fullmatch(name))
            allowed = CHILD_NAME_ALLOWED
        elif fan_out.names:
            is_known = name in fan_out.names
            allowed = f"one of the parts {', '.join(fan_out.names[:10])}"
            allowed += ", ..." if len(fan_out.names) > 10 else ""
        elif fan_out.count:
            is_known = bool(_PART_INDEX.fullmatch(name)) and int(name) < fan_out.count
            allowed = f"a part from 0 to {fan_out.count - 1}"
        else:
            is_known = name in roster and set(fan_out.labels).issubset(roster[name].labels)
            allowed = "a host that the job selects; see tocsin host list"
        if not is_known:
            faults.expected(f"{field}[{at}]", name, allowed)
    return tuple(sorted(set(names)))


def check_listing(spec: JobSpec, payload: bytes, field: str, faults: Violations) -> None:
    if problem := listing_problem(spec, payload):
        faults.add(field, problem)


def listing_problem(spec: JobSpec, payload: bytes) -> str:
    """Why a built-in handler's payload does not fit the job's `parts`; "" if it does."""
    key = PAYLOAD_KEYS.get(spec.handler)
    if key is None:
        if spec.handler in _CANNOT_LIST and spec.is_listed:
            return f"the {spec.handler} handler cannot list parts; use a fixed number of parts"
        return ""
    if _has_key(payload, key) == spec.is_listed:
        return ""
    if spec.is_listed:
        return f"listed parts need {key} in the payload"
    return f"the payload has {key}, which applies only with listed parts"


def _has_key(payload: bytes, key: str) -> bool:
    if key.encode() not in payload and b"\\u00" not in payload:  # Saves decoding most payloads.
        return False
    try:
        members = msgspec.json.decode(payload)
    except msgspec.DecodeError, ValueError, RecursionError:
        return False
    return isinstance(members, dict) and bool(members.get(key))


def _check_conflicts(job: job_pb2.Job, field: str, faults: Violations) -> None:
    if job.HasField("parts") and job.HasField("each_host"):
        faults.add(f"{field}.each_host", "set either parts or each_host")
    if job.HasField("notify"):
        faults.add(f"{field}.notify", "a subscription cannot have parts or each_host")
    if job.overlap_policy == job_pb2.OVERLAP_POLICY_PER_KEY:
        advice = "trigger a run for each part, with the part in its key"
        faults.add(f"{field}.overlap_policy", f"per_key cannot have parts or each_host; {advice}")
    if job.start_deadline.seconds or job.start_deadline.nanos:
        advice = "use finish_within, or host_wait for a host that is away"
        faults.add(f"{field}.start_deadline", f"does not apply with parts or each_host; {advice}")
    if job.max_concurrent_runs and job.HasField("each_host"):
        faults.add(
            f"{field}.max_concurrent_runs", "does not apply with each_host; use max_parallel"
        )


def _parts(parts: job_pb2.Parts, field: str, faults: Violations) -> tuple[int, tuple[str, ...]]:
    if not parts.names:
        if not 1 <= parts.count <= CHILDREN_MAX:
            faults.expected(f"{field}.count", parts.count, f"1 to {CHILDREN_MAX}, or names")
        return parts.count, ()
    if parts.count:
        faults.add(field, "set either count or names")
    if len(parts.names) > NAMES_MAX:
        faults.expected(f"{field}.names", f"{len(parts.names)} names", f"at most {NAMES_MAX}")
        return 0, ()
    if LISTING in parts.names:
        if len(parts.names) > 1:
            faults.add(f"{field}.names", f"{LISTING} means listed parts, and must be the only name")
        return 1, LISTED
    seen = set()
    for at, name in enumerate(parts.names):
        if not CHILD_NAME.fullmatch(name) or len(name) > PART_CHARS_MAX:
            allowed = CHILD_NAME_ALLOWED.replace("128", str(PART_CHARS_MAX))
            faults.expected(f"{field}.names[{at}]", name, allowed)
        elif name in seen:
            faults.expected(f"{field}.names[{at}]", name, "each name once")
        seen.add(name)
    return len(parts.names), tuple(parts.names)


def _selector(
    labels: Mapping[str, str], field: str, faults: Violations
) -> tuple[tuple[str, str], ...]:
    if len(labels) > SELECTOR_MAX:
        faults.expected(field, f"{len(labels)} labels", f"at most {SELECTOR_MAX}")
        return ()
    pairs = tuple(sorted(labels.items()))
    for key, value in pairs:
        if not (_LABEL.fullmatch(key) and _LABEL.fullmatch(value)):
            allowed = "keys and values of 1 to 63 of A-Z a-z 0-9 . _ / : -"
            faults.expected(field, f"{key}={value}", allowed)
    return pairs
