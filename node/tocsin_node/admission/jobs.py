"""Validates a job definition and converts it to a `JobSpec` with all defaults filled in."""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
from google.protobuf.descriptor import EnumDescriptor
from google.protobuf.message import Message
from msgspec.structs import replace

from tocsin._input.rates import job_rate
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.admission import inference, params, pods, run_days
from tocsin_node.admission.enums import from_proto
from tocsin_node.admission.errors import (
    Violations,
    printable,
)
from tocsin_node.admission.fan_out import check_listing, fan_out
from tocsin_node.admission.fields import (
    DURATION_S_MAX,
    HANDLER,
    NAME_PART,
    QUEUE_ALLOWED,
    calendar_name,
    duration_ms,
    duration_text,
    job_name,
    payload,
    time_ms,
)
from tocsin_node.admission.keys import check_key, implied_overlap
from tocsin_node.admission.needs import with_needs
from tocsin_node.config import Config
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.job_traits import has_relative_names
from tocsin_node.core.model import (
    DAY_MS,
    DEFAULT_EVENTS,
    DEFAULT_NAMESPACE,
    SECOND_MS,
    After,
    Condition,
    EventKind,
    JobSpec,
    Misfire,
    Notify,
    OnExcluded,
    Overlap,
    RetryPolicy,
    Schedule,
    ScheduleKind,
    namespace_of,
    utc_text,
)
from tocsin_node.schedule import BadSchedule, validate_schedule

SCHEDULES_MAX = 16
AFTER_MAX = 16
NOTIFY_JOBS_MAX = 100
EXCLUSIONS_MAX = 8  # calendars of one job
DESCRIPTION_CHARS_MAX = 1_024
LABELS_MAX = 32
LABEL_CHARS_MAX = 63
ERROR_KINDS_MAX = 32
KEEP_RUNS_MAX = 10_000
UNCOUNTED_DRAINS_MAX = 100
FAILURES_MAX = 1_000  # of `pause_after_failures`
MAX_RUNS_MAX = 1_000_000_000
CONCURRENT_MAX = 1_000_000
START_DEADLINE_MS_MAX = 31 * DAY_MS
ERROR_KIND_CHARS_MAX = 128
CONTENT_TYPE_CHARS_MAX = 128
BACKOFF_MS_MAX = 31 * DAY_MS
PERMILLE = 1_000

_WATCH_ALL = "as an admin, use --all-namespaces (notify_all_namespaces in a job file)"
CACHED_BYTES_MAX = 8_192  # of a cached definition; unknown fields can make one large
CACHED_MAX = 5_000  # policies, and schedule lists, in a `SpecReader`
CONTENT_TYPE = re.compile(r"[!-~]+(?: [!-~]+)*")

_OVERLAP = from_proto(Overlap, job_pb2.OverlapPolicy)
_MISFIRE = from_proto(Misfire, job_pb2.MisfirePolicy)
_CONDITION = from_proto(Condition, job_pb2.AfterCondition)
_EVENT = from_proto(set(EventKind) - {EventKind.SUMMARY, EventKind.REMINDER}, run_pb2.EventKind)
_DST_GAP = from_proto(("skip", "next", "shift"), job_pb2.DstGap)
_DST_FOLD = from_proto(("first", "second", "both"), job_pb2.DstFold)
_ON_EXCLUDED = {0: OnExcluded.SKIP} | from_proto(OnExcluded, job_pb2.OnExcluded)
# The proto field name for each field of a stored schedule.
_PROTO_FIELDS = {
    "every_ms": "every",
    "at_time_ms": "at",
    "start_time_ms": "start_time",
    "end_time_ms": "end_time",
    "time_zone": "time_zone",
    "dst_gap": "dst_gap",
    "dst_fold": "dst_fold",
}

_T = TypeVar("_T")


def job_spec(
    job: job_pb2.Job, faults: Violations, config: Config, *, field: str = "job"
) -> JobSpec:
    """Converts a job's user-defined fields. The result is invalid if violations were added.

    Fields that the server sets are ignored, so that a job that was read can be sent back.
    Pass the result to `inference.completed` before it is stored.
    """
    job = inference.as_written(job)
    if job.payload_hidden:
        faults.add(
            f"{field}.payload_hidden",
            "this copy was read by a viewer and lacks its payload; read the job as an operator, "
            "or set the payload and clear this field",
        )
    handler = job.handler
    if not HANDLER.fullmatch(handler):
        faults.expected(f"{field}.handler", handler, "1 to 128 of A-Z a-z 0-9 . _ : -; required")
    queue = job.queue or "default"
    if not NAME_PART.fullmatch(queue):
        faults.expected(f"{field}.queue", queue, QUEUE_ALLOWED)
    content_type = job.content_type or "application/json"
    if len(content_type) > CONTENT_TYPE_CHARS_MAX or not CONTENT_TYPE.fullmatch(content_type):
        faults.expected(
            f"{field}.content_type",
            content_type,
            f"at most {CONTENT_TYPE_CHARS_MAX} characters, such as application/json",
        )
    jitter_ms = _length_or(job, "jitter", 0, field, faults, least=0, most=DAY_MS)
    timeout_ms = config.scheduler.attempt_timeout_ms or DAY_MS
    default_overlap = _default_overlap(job, config)
    spec = JobSpec(
        handler=handler,
        payload=payload(
            job.payload, f"{field}.payload", faults, bytes_max=config.limits.payload_bytes
        ),
        content_type=content_type,
        queue=queue,
        schedules=schedules(job.schedules, f"{field}.schedules", faults),
        overlap=_enum(
            job.overlap_policy,
            job_pb2.OverlapPolicy.DESCRIPTOR,
            _OVERLAP,
            default_overlap,
            f"{field}.overlap_policy",
            faults=faults,
        ),
        misfire=_enum(
            job.misfire_policy,
            job_pb2.MisfirePolicy.DESCRIPTOR,
            _MISFIRE,
            Misfire(config.scheduler.misfire),
            f"{field}.misfire_policy",
            faults=faults,
        ),
        misfire_grace_ms=_length_or(
            job,
            "misfire_grace",
            config.scheduler.misfire_grace_ms,
            field,
            faults,
            least=0,
            most=31 * DAY_MS,
        ),
        catchup_limit=_number_or(
            job.catchup_limit, 100, f"{field}.catchup_limit", faults, least=1, most=1_000
        ),
        jitter_ms=0 if job.HasField("each_host") else jitter_ms,
        fan_out=fan_out(job, field, faults, jitter_ms=jitter_ms),
        retry=_retry(job, config, f"{field}.retry_policy", faults),
        lease_duration_ms=_length_or(
            job,
            "lease_duration",
            max(config.leases.default_ms, pods.lease_ms(job.handler, job.payload)),
            field,
            faults,
            least=SECOND_MS,
            most=3_600_000,
        ),
        attempt_timeout_ms=_length_or(
            job, "attempt_timeout", timeout_ms, field, faults, least=SECOND_MS, most=31 * DAY_MS
        ),
        priority=_priority(job, field, faults),
        labels=_labels(job.labels, f"{field}.labels", faults),
        after=_after(job.after, f"{field}.after", faults),
        must_succeed_within_ms=_must_succeed_within(job, field, faults),
        exclusions=exclusions(job.exclusions, job.name, f"{field}.exclusions", faults),
        on_excluded=on_excluded(job.on_excluded, job.exclusions, f"{field}.on_excluded", faults),
        keep_runs=_keep_runs(job.keep_runs, f"{field}.keep_runs", faults),
        uncounted_drains=_drains(job.uncounted_drains, f"{field}.uncounted_drains", faults),
        finish_within_ms=_finish_within(job, field, faults),
        pause_after_failures=_pause_after_failures(job, field, faults),
        start_paused=job.start_paused,
        hold_key=job.hold_key if job.HasField("hold_key") else None,
        latest_only=job.latest_only if job.HasField("latest_only") else None,
        inferred=inference.unset(job, _OVERLAP.get(job.overlap_policy, default_overlap)),
        day_zone=run_days.day_zone(job, field, faults),
        fixed_delay_ms=_fixed_delay(job, field, faults),
        params=params.declared(job, field, faults),
        max_runs=_max_runs(job.max_runs, f"{field}.max_runs", faults),
        start_deadline_ms=_start_deadline(job, field, faults),
        max_concurrent_runs=_concurrent(
            job.max_concurrent_runs, f"{field}.max_concurrent_runs", faults
        ),
        concurrency_key=job.concurrency_key,
        max_concurrent_per_key=_per_key(job, f"{field}.max_concurrent_per_key", faults),
        rate=_rate(job.rate, f"{field}.rate", faults),
        notify=_notify(job, field, faults),
        description=_description(job.description, f"{field}.description", faults),
    )
    check_listing(spec, job.payload, f"{field}.parts", faults)
    check_key(spec, field, faults)
    return with_needs(spec, job, field, faults)


class SpecReader:
    """`job_spec` for many jobs: validates each set of policies and of schedules only once.

    The fields in `_OWN` are checked for every job. A rule that relates one of them to another field
    must keep such jobs out of the cache, as `read` does for subscriptions and calendars.
    """

    _OWN = ("name", "etag", "payload", "handler", "queue", "labels", "schedules")

    def __init__(self, config: Config) -> None:
        self._config = config
        self._policies: dict[bytes, JobSpec] = {}
        self._schedules: dict[tuple[bytes, ...], tuple[Schedule, ...]] = {}

    def read(self, job: job_pb2.Job, faults: Violations, field: str) -> JobSpec:
        """The definition without its payload. It is invalid if violations were added."""
        rest: Message = job_pb2.Job()
        rest.CopyFrom(job)
        for name in self._OWN:
            rest.ClearField(name)
        key = rest.SerializeToString()
        when = tuple([each.SerializeToString() for each in job.schedules[: SCHEDULES_MAX + 1]])
        base, known = self._policies.get(key), self._schedules.get(when)
        handler, queue = job.handler, job.queue or "default"
        is_pod = pods.is_pod(handler)
        if (
            base is not None
            and not is_pod
            and HANDLER.fullmatch(handler)
            and NAME_PART.fullmatch(queue)
            and len(job.payload) <= self._config.limits.payload_bytes
        ):
            spec = replace(
                base,
                handler=handler,
                queue=queue,
                schedules=known or schedules(job.schedules, f"{field}.schedules", faults),
                labels=_labels(job.labels, f"{field}.labels", faults),
            )
            check_listing(spec, job.payload, f"{field}.parts", faults)
        else:
            spec = replace(job_spec(job, faults, self._config, field=field), payload=b"")
        valid = not faults.found and len(key) + sum(map(len, when)) <= CACHED_BYTES_MAX
        valid = valid and not (spec.params or spec.fixed_delay_ms)  # These depend on the schedules.
        valid = valid and not is_pod
        if (base is None or known is None) and valid and not has_relative_names(spec):
            for cache in (self._policies, self._schedules):
                if len(cache) >= CACHED_MAX:
                    cache.clear()
            self._policies.setdefault(key, spec)
            self._schedules.setdefault(when, spec.schedules)
        return spec


def exclusions(
    names: Sequence[str], job_name: str, field: str, faults: Violations, *, strict: bool = True
) -> tuple[str, ...]:
    """Validates the calendars that a job uses, and returns their full names in order.

    Args:
        job_name: the job, whose namespace is the default.
        strict: the calendars must be in the job's namespace.
    """
    if len(names) > EXCLUSIONS_MAX:
        faults.add(field, f"got {len(names)} calendars, allowed: at most {EXCLUSIONS_MAX}")
        return ()
    namespace = namespace_of(job_name) if "/" in job_name else DEFAULT_NAMESPACE
    found: list[str] = []
    for number, text in enumerate(names):
        where = f"{field}[{number}]"
        before = len(faults.found)
        full = calendar_name(text if "/" in text else f"{namespace}/{text}", where, faults)
        if strict and len(faults.found) == before and namespace_of(full) != namespace:
            faults.expected(where, text, f"a calendar of the job's own namespace, {namespace}")
        found.append(full)
    if len(set(found)) < len(found):
        faults.add(field, "got a calendar twice, allowed: each once")
    return tuple(sorted(found))


def on_excluded(value: int, names: Sequence[str], field: str, faults: Violations) -> OnExcluded:
    if value not in _ON_EXCLUDED:
        faults.expected(field, value, "ON_EXCLUDED_SKIP, ON_EXCLUDED_NEXT")
        return OnExcluded.SKIP
    if value and not names:
        faults.add(field, "got a rule for excluded times, allowed: only with exclusions")
    return _ON_EXCLUDED[value]


def schedules(
    items: Collection[job_pb2.Schedule], field: str, faults: Violations
) -> tuple[Schedule, ...]:
    """Validates a job's schedules. Invalid ones are left out, and all if there are too many."""
    if len(items) > SCHEDULES_MAX:
        faults.add(field, f"got {len(items)} schedules, allowed: at most {SCHEDULES_MAX}")
        return ()
    read = [_schedule(item, f"{field}[{number}]", faults) for number, item in enumerate(items)]
    return tuple(schedule for schedule in read if schedule is not None)


def _schedule(item: job_pb2.Schedule, field: str, faults: Violations) -> Schedule | None:
    before = len(faults.found)
    kind = item.WhichOneof("kind")
    if kind is None:
        faults.add(field, "got none of cron, every and at, allowed: one of them")
        return None
    longest_ms = DURATION_S_MAX * SECOND_MS  # validate_schedule checks the real bounds
    schedule = Schedule(
        kind=ScheduleKind(kind),
        cron=item.cron,
        every_ms=0
        if kind != "every"
        else duration_ms(item.every, f"{field}.every", faults, least=-longest_ms, most=longest_ms),
        at_time_ms=time_ms(item.at, f"{field}.at", faults) if kind == "at" else 0,
        time_zone=item.time_zone or "UTC",
        dst_gap=_enum(
            item.dst_gap,
            job_pb2.DstGap.DESCRIPTOR,
            _DST_GAP,
            "auto",
            f"{field}.dst_gap",
            faults=faults,
        ),
        dst_fold=_enum(
            item.dst_fold,
            job_pb2.DstFold.DESCRIPTOR,
            _DST_FOLD,
            "auto",
            f"{field}.dst_fold",
            faults=faults,
        ),
        start_time_ms=_time_or_none(item, "start_time", field, faults),
        end_time_ms=_time_or_none(item, "end_time", field, faults),
    )
    for name, given_ms in (
        ("at", schedule.at_time_ms),
        ("start_time", schedule.start_time_ms),
        ("end_time", schedule.end_time_ms),
    ):
        if given_ms is not None and given_ms % SECOND_MS:
            faults.add(f"{field}.{name}", "got a fraction of a second, allowed: a whole second")
    start_ms, end_ms = schedule.start_time_ms, schedule.end_time_ms
    is_good = len(faults.found) == before
    if is_good and start_ms is not None and end_ms is not None and end_ms < start_ms:
        allowed = f"not before start_time, which is {utc_text(start_ms)}"
        faults.add(f"{field}.end_time", f"got {utc_text(end_ms)}, allowed: {allowed}")
    if kind != "cron" and (item.dst_gap or item.dst_fold):
        faults.add(field, f"got a DST rule with {kind}, allowed: only with cron")
    if len(faults.found) > before:
        return None
    try:
        validate_schedule(schedule)
    except BadSchedule as error:
        inside = error.field if error.reason != "BAD_CRON" else "cron"
        path = _PROTO_FIELDS.get(inside, inside)
        message = str(error)
        if inside == "every_ms":
            given = duration_text(schedule.every_ms) if schedule.every_ms else "0s"
            message = f"got {given}, allowed: {error.allowed}"
        faults.add(f"{field}.{path}", message, error.reason)
        return None
    return schedule


def _retry(job: job_pb2.Job, config: Config, field: str, faults: Violations) -> RetryPolicy:
    given = job.retry_policy
    multiplier = given.backoff_multiplier or config.retry.factor
    if not math.isfinite(multiplier) or not 1 <= multiplier <= 100:
        faults.expected(f"{field}.backoff_multiplier", given.backoff_multiplier, "1 to 100")
        multiplier = 1
    initial_ms = _length_or(
        given,
        "initial_backoff",
        config.retry.initial_ms,
        field,
        faults,
        least=0,
        most=BACKOFF_MS_MAX,
    )
    # An initial backoff above the default maximum raises that maximum, unless it is set.
    max_ms = _length_or(
        given,
        "max_backoff",
        max(initial_ms, config.retry.max_ms),
        field,
        faults,
        least=0,
        most=BACKOFF_MS_MAX,
    )
    if given.HasField("max_backoff") and max_ms < initial_ms and not _concerns(faults, field):
        faults.add(
            f"{field}.max_backoff",
            f"got {duration_text(max_ms)}, "
            f"allowed: at least initial_backoff ({duration_text(initial_ms)})",
        )
    kinds = tuple(given.non_retryable_errors)
    if len(kinds) > ERROR_KINDS_MAX:
        faults.add(
            f"{field}.non_retryable_errors",
            f"got {len(kinds)} kinds, allowed: at most {ERROR_KINDS_MAX}",
        )
    for number, kind in enumerate(kinds[:ERROR_KINDS_MAX]):
        if not kind or len(kind) > ERROR_KIND_CHARS_MAX or not kind.isprintable():
            faults.expected(
                f"{field}.non_retryable_errors[{number}]",
                kind,
                f"1 to {ERROR_KIND_CHARS_MAX} printable characters",
            )
    return RetryPolicy(
        max_attempts=_number_or(
            given.max_attempts,
            config.retry.max_attempts,
            f"{field}.max_attempts",
            faults,
            least=1,
            most=1_000,
        ),
        initial_backoff_ms=initial_ms,
        multiplier_permille=round(multiplier * PERMILLE),
        max_backoff_ms=max_ms,
        non_retryable_errors=kinds,
    )


def _description(text: str, field: str, faults: Violations) -> str:
    if len(text) > DESCRIPTION_CHARS_MAX:
        faults.add(field, f"got {len(text)} characters, allowed: at most {DESCRIPTION_CHARS_MAX}")
    return text


def _priority(job: job_pb2.Job, field: str, faults: Violations) -> int:
    if not job.HasField("priority"):
        return 5
    if not 0 <= job.priority <= 9:
        faults.expected(f"{field}.priority", job.priority, "0 (low) to 9 (high)")
    return job.priority


def _rate(text: str, field: str, faults: Violations) -> str:
    if text:
        try:
            job_rate(text)
        except ValueError as error:
            faults.add(field, str(error))
    return text


def _keep_runs(value: int, field: str, faults: Violations) -> int:
    if not 0 <= value <= KEEP_RUNS_MAX:
        faults.expected(field, value, f"1 to {KEEP_RUNS_MAX}, or 0 for the cluster's default")
    return value


def _drains(value: int, field: str, faults: Violations) -> int:
    if not 0 <= value <= UNCOUNTED_DRAINS_MAX:
        faults.expected(field, value, f"0 to {UNCOUNTED_DRAINS_MAX}")
    return value


def _fixed_delay(job: job_pb2.Job, field: str, faults: Violations) -> int:
    if not job.HasField("fixed_delay"):
        return 0
    conflicts = {
        "a schedule; use one of the two": job.schedules,
        "needs, which wait for scheduled times; use after": job.needs,
        "calendars, which exclude scheduled times": job.exclusions,
        "jitter, which delays scheduled times": job.jitter.ByteSize(),
        "notify": job.HasField("notify"),
    }
    for other in filter(conflicts.get, conflicts):
        faults.add(f"{field}.fixed_delay", f"cannot be combined with {other}")
    return _length_or(job, "fixed_delay", 0, field, faults, least=SECOND_MS, most=366 * DAY_MS)


def _finish_within(job: job_pb2.Job, field: str, faults: Violations) -> int:
    if not (job.finish_within.seconds or job.finish_within.nanos):
        return 0
    if job.HasField("notify"):
        faults.add(f"{field}.finish_within", "got a duration, allowed: none when notify is set")
    return _length_or(job, "finish_within", 0, field, faults, least=SECOND_MS, most=400 * DAY_MS)


def _pause_after_failures(job: job_pb2.Job, field: str, faults: Violations) -> int:
    value, where = job.pause_after_failures, f"{field}.pause_after_failures"
    if not 0 <= value <= FAILURES_MAX:
        faults.expected(where, value, f"1 to {FAILURES_MAX}, or 0 for never")
    elif value and job.HasField("notify"):
        faults.add(where, "got a number, allowed: none when notify is set")
    return value


def _max_runs(value: int, field: str, faults: Violations) -> int:
    if not 0 <= value <= MAX_RUNS_MAX:
        faults.expected(field, value, f"1 to {MAX_RUNS_MAX}, or 0 for no limit")
    return value


def _start_deadline(job: job_pb2.Job, field: str, faults: Violations) -> int | None:
    """The start deadline in milliseconds; None if it is unset or zero."""
    given = job.start_deadline
    if not (given.seconds or given.nanos):
        return None
    return duration_ms(
        given, f"{field}.start_deadline", faults, least=SECOND_MS, most=START_DEADLINE_MS_MAX
    )


def _default_overlap(job: job_pb2.Job, config: Config) -> Overlap:
    if job.HasField("notify"):
        return Overlap.ALLOW
    return implied_overlap(job) or Overlap(config.scheduler.overlap)


def _concurrent(value: int, field: str, faults: Violations) -> int:
    if not 0 <= value <= CONCURRENT_MAX:
        faults.expected(field, value, f"1 to {CONCURRENT_MAX}, or 0 for no limit")
    return value


def _per_key(job: job_pb2.Job, field: str, faults: Violations) -> int:
    """The concurrency limit per key, which defaults to 1 and needs a concurrency key."""
    value = job.max_concurrent_per_key
    if value and not job.concurrency_key:
        faults.expected(field, value, "only with a concurrency_key")
        return 0
    if not 0 <= value <= CONCURRENT_MAX:
        faults.expected(field, value, f"1 to {CONCURRENT_MAX}, or 0 for 1")
    return value or (1 if job.concurrency_key else 0)


def _must_succeed_within(job: job_pb2.Job, field: str, faults: Violations) -> int:
    if not (job.must_succeed_within.seconds or job.must_succeed_within.nanos):
        return 0
    return _length_or(
        job, "must_succeed_within", 0, field, faults, least=SECOND_MS, most=400 * DAY_MS
    )


def _after(items: Collection[job_pb2.After], field: str, faults: Violations) -> tuple[After, ...]:
    if len(items) > AFTER_MAX:
        faults.add(field, f"got {len(items)} jobs, allowed: at most {AFTER_MAX}")
        return ()
    read = tuple(
        After(
            job_name(item.job, f"{field}[{number}].job", faults),
            _enum(
                item.condition,
                job_pb2.AfterCondition.DESCRIPTOR,
                _CONDITION,
                Condition.SUCCESS,
                f"{field}[{number}].condition",
                faults=faults,
            ),
        )
        for number, item in enumerate(items)
    )
    if len({after.job for after in read}) < len(read):
        faults.add(
            field,
            "got a job twice, allowed: each once; use the condition 'any' to match every outcome",
        )
    return read


def _notify(job: job_pb2.Job, field: str, faults: Violations) -> Notify | None:
    if not job.HasField("notify"):
        return None
    for name in ("schedules", "after"):
        if getattr(job, name):
            faults.add(f"{field}.{name}", "got a value, allowed: none when notify is set")
    if job.must_succeed_within.seconds or job.must_succeed_within.nanos:
        faults.add(
            f"{field}.must_succeed_within", "got a duration, allowed: none when notify is set"
        )
    where = f"{field}.notify"
    kinds: list[EventKind] = []
    for number, kind in enumerate(job.notify.events[: len(_EVENT) + 1]):
        if kind not in _EVENT:
            words = run_pb2.EventKind.DESCRIPTOR.values_by_number
            allowed = ", ".join(words[known].name for known in _EVENT)
            faults.expected(f"{where}.events[{number}]", kind, allowed)
        else:
            kinds.append(_EVENT[kind])
    if len(job.notify.events) > len(_EVENT) or len(set(kinds)) < len(kinds):
        faults.add(f"{where}.events", "got an event twice, allowed: each once")
    events = kinds or DEFAULT_EVENTS
    if len(job.notify.jobs) > NOTIFY_JOBS_MAX:
        problem = f"got {len(job.notify.jobs)} jobs, allowed: at most {NOTIFY_JOBS_MAX}"
        faults.add(f"{where}.jobs", problem)
        return None
    after_failures = _number_or(
        job.notify.after_failures, 0, f"{where}.after_failures", faults, least=0, most=10_000
    )
    if after_failures and not {EventKind.DEAD_LETTER, EventKind.RECOVERED} & set(events):
        problem = "got a value, allowed: none without the event DEAD_LETTER or RECOVERED"
        faults.add(f"{where}.after_failures", problem)
    summary_ms = _length_or(job.notify, "summary", 0, where, faults, least=SECOND_MS, most=DAY_MS)
    if summary_ms and job.handler == "notify" and _names_program(job.payload):
        problem = "got a duration, allowed: none for a webhook or command, which gets each event"
        faults.add(f"{where}.summary", problem)
    watched = _watched(job, f"{where}.jobs", faults)
    if job.notify.all_namespaces:
        if watched:
            faults.add(f"{where}.jobs", "got a value, allowed: none when all_namespaces is set")
        if not job.name.startswith(f"{ADMIN_NAMESPACE}/"):
            wanted = f"{ADMIN_NAMESPACE}/{job.name.rpartition('/')[2][:63]}"
            allowed = f"a name such as {printable(wanted)}, because it watches all namespaces"
            faults.expected(f"{field}.name", job.name, allowed)
    _check_successes(job, field, faults)
    flags = job.notify.all_namespaces, job.notify.only_with_output, job.notify.include_output
    labels = _labels(job.notify.labels, f"{where}.labels", faults)
    return Notify(
        tuple(sorted(events)),
        watched,
        after_failures,
        summary_ms,
        *flags,
        labels=labels,
        include_labels=job.notify.include_labels,
    )


def _check_successes(job: job_pb2.Job, field: str, faults: Violations) -> None:
    if run_pb2.EVENT_KIND_SUCCEEDED not in job.notify.events:
        problem = "allowed only with the event SUCCEEDED; add it to --on (notify_on)"
        for name in ("only_with_output", "include_output"):
            if getattr(job.notify, name):
                faults.add(f"{field}.notify.{name}", problem)
        return
    if job.notify.include_output and not job.notify.jobs:
        problem = "allowed only for named jobs of its own namespace; add --job (notify_job)"
        faults.add(f"{field}.notify.include_output", problem)
    if _OVERLAP.get(job.overlap_policy, Overlap.ALLOW) is not Overlap.ALLOW:
        problem = "allowed with the event SUCCEEDED: only ALLOW, so that failures need not wait"
        faults.add(f"{field}.overlap_policy", problem)


def _names_program(payload: bytes) -> bool:
    """Whether a payload of the handler `notify` has a webhook or a command."""
    try:
        return any(map(msgspec.json.decode(payload, type=dict).get, ("webhook", "command")))
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return False


def _watched(job: job_pb2.Job, field: str, faults: Violations) -> tuple[str, ...]:
    """The full names of the jobs that a subscription watches, which must be in its namespace."""
    namespace = namespace_of(job.name) if "/" in job.name else DEFAULT_NAMESPACE
    own = printable(job.name.rpartition("/")[2][:63])
    found: list[str] = []
    for number, text in enumerate(job.notify.jobs):
        where, before = f"{field}[{number}]", len(faults.found)
        if (advice := _instead_of_pattern(text, namespace, own)) is not None:
            faults.expected(where, text, f"the name of one job; {advice}")
            continue
        full = job_name(text if "/" in text else f"{namespace}/{text}", where, faults)
        if len(faults.found) == before and (other := namespace_of(full)) != namespace:
            advice = f"to watch this one, name the subscription {other}/{own}, or {_WATCH_ALL}"
            allowed = f"a job of the subscription's own namespace, {namespace}; {advice}"
            faults.expected(where, text, allowed)
        found.append(full)
    if len(set(found)) < len(found):
        faults.add(field, "got a job twice, allowed: each once")
    return tuple(sorted(found))


def _instead_of_pattern(text: str, namespace: str, own: str) -> str | None:
    """What to do if a watched job was written as a pattern or a namespace; otherwise None."""
    if "*" not in text and not text.endswith("/"):
        return None
    named = text.partition("/")[0] if "/" in text else namespace
    if named != namespace and NAME_PART.fullmatch(named):
        return f"to watch all of {named}, name the subscription {named}/{own} and list no jobs"
    return f"list no jobs to watch all of {printable(namespace[:63])}, or {_WATCH_ALL}"


def _labels(
    labels: Mapping[str, str], field: str, faults: Violations
) -> tuple[tuple[str, str], ...]:
    if len(labels) > LABELS_MAX:
        faults.add(field, f"got {len(labels)} labels, allowed: at most {LABELS_MAX}")
        return ()
    found = [(key, labels[key]) for key in sorted(labels)]
    for key, value in found:
        if (
            not 1 <= len(key) <= LABEL_CHARS_MAX
            or not key.isprintable()
            or " " in key
            or "=" in key
        ):
            allowed = f"1 to {LABEL_CHARS_MAX} printable characters without spaces or ="
            faults.expected(f"{field} key", key, allowed)
        elif len(value) > LABEL_CHARS_MAX or not value.isprintable():
            allowed = f"at most {LABEL_CHARS_MAX} printable characters"
            faults.expected(f"{field}[{key}]", value, allowed)
    return tuple(found)


def _enum(
    value: int,
    words: EnumDescriptor,
    known: Mapping[Any, _T],  # by enum number
    default: _T,
    field: str,
    *,
    faults: Violations,
) -> _T:
    """Converts an enum number. 0 gives the default, and unknown numbers are rejected."""
    if value == 0:
        return default
    if value not in known:
        faults.expected(
            field, value, ", ".join(words.values_by_number[number].name for number in known)
        )
        return default
    return known[value]


def _length_or(
    message: Message,
    name: str,
    default_ms: int,
    field: str,
    faults: Violations,
    *,
    least: int,
    most: int,
) -> int:
    if not message.HasField(name):
        return default_ms
    return duration_ms(getattr(message, name), f"{field}.{name}", faults, least=least, most=most)


def _time_or_none(message: Message, name: str, field: str, faults: Violations) -> int | None:
    if not message.HasField(name):
        return None
    return time_ms(getattr(message, name), f"{field}.{name}", faults)


def _number_or(
    value: int, default: int, field: str, faults: Violations, *, least: int, most: int
) -> int:
    if value == 0:
        return default
    if not least <= value <= most:
        faults.expected(field, value, f"{least} to {most}, or 0 for {default}")
    return value


def _concerns(faults: Violations, field: str) -> bool:
    return any(violation.field.startswith(field) for violation in faults.found)
