"""The keywords of `apply_job` and `update_job`: a job file's keys, and the attributes of `Job`.

Where a keyword is both, a value that `Job` accepts keeps its meaning there. Other values go to the
job file reader, which is loaded on first use.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, TypedDict, get_type_hints

from tocsin.calendar import OnExcluded
from tocsin.params import Param
from tocsin.schedule import Schedule
from tocsin.types import After, Job, MisfirePolicy, Need, Notify, OverlapPolicy, RetryPolicy
lazy from tocsin._specs import job_data

Duration = timedelta | str | None
Instant = datetime | str | None


class JobFields(TypedDict, total=False):
    """The attributes of `Job`, apart from its name and handler."""

    schedules: Sequence[Schedule | Mapping[str, Any]]
    after: Sequence[After | str]
    needs: Sequence[Need | str | Mapping[str, Any]]
    needs_timeout: Duration
    queue: str
    payload: bytes | str
    content_type: str
    retry_policy: RetryPolicy | None
    attempt_timeout: Duration
    lease_duration: Duration
    priority: int | None
    overlap_policy: OverlapPolicy
    misfire_policy: MisfirePolicy
    misfire_grace: Duration
    catchup_limit: int
    labels: Mapping[str, str | int]
    jitter: Duration
    must_succeed_within: Duration
    max_runs: int
    keep_runs: int
    uncounted_drains: int
    finish_within: Duration
    fixed_delay: Duration
    pause_after_failures: int
    start_paused: bool
    hold_key: bool | None
    latest_only: bool | None
    day_zone: str
    params: Sequence[Param] | Mapping[str, Any]
    parts: int | Sequence[str] | Mapping[str, bool]
    min_parts: int | None
    each_host: bool | str | Mapping[str, str]
    max_parallel: int
    tolerate: int
    stop_on_failure: bool
    host_wait: Duration
    start_deadline: Duration
    max_concurrent_runs: int
    concurrency_key: str
    max_concurrent_per_key: int
    rate: str
    exclusions: Sequence[str]
    on_excluded: OnExcluded | str
    notify: Notify | None
    description: str
    etag: int


class UpdateKeys(JobFields, total=False):
    """Adds the keys of a job file that can change a stored job."""

    every: Duration | Sequence[Duration]
    every_local: Duration | Sequence[Duration]
    cron_dialect: str | None
    at: Instant | Sequence[Instant]
    tz: str | None
    dst_gap: str | None
    dst_fold: str | None
    start: Instant
    end: Instant
    command: str | None
    parts_command: str | None
    shell: str | None
    env: Mapping[str, str] | None
    cwd: str | None
    secret_env: Mapping[str, str] | None
    user: str | None
    background: str | None
    kill_grace: Duration
    snooze: Duration
    snooze_exit_code: int | None
    url: str | None
    parts_url: str | None
    parts_listed: bool
    method: str | None
    headers: Mapping[str, str] | None
    body: str | None
    secret_headers: Mapping[str, str] | None
    request_timeout: Duration
    redirects_max: int | None
    oauth2: Mapping[str, str] | None
    expect_text: str | None
    expect_json: str | None
    poll_until: str | None
    poll_fail: str | None
    poll_interval: Duration
    poll_url_json: str | None
    poll_url_header: str | None
    poll_url: str | None
    trusted_origins: Sequence[str] | None
    exclude: Sequence[str] | None
    overlap: str | None
    misfire: str | None
    max_attempts: int | None
    retry_initial: Duration
    retry_max: Duration
    retry_factor: float | None
    non_retryable: Sequence[str] | None
    lease: Duration
    max_concurrent: int | None
    max_per_key: int | None
    notify_on: Sequence[str] | None
    notify_job: Sequence[str] | None
    notify_labels: Mapping[str, str] | None
    notify_all_namespaces: bool
    notify_include_labels: bool
    notify_only_with_output: bool
    notify_include_output: bool
    notify_after_failures: int | None
    notify_summary: Duration


class JobKeys(UpdateKeys, total=False):
    """Adds the remaining keys of a job file."""

    cron: str | Sequence[str] | None
    http: Mapping[str, Any]
    kubernetes: Mapping[str, Any]
    payload_base64: str
    paused: bool


_DURATIONS = {key for key, kind in get_type_hints(JobFields).items() if kind == Duration}


def to_attributes(keywords: Mapping[str, Any], handler: str | None) -> dict[str, Any]:
    """Replaces a job file's keys and values with the attributes of `Job` that they set."""
    own = {key: value for key, value in keywords.items() if not _is_file_form(key, value)}
    if isinstance(own.get("on_excluded"), str):
        own["on_excluded"] = own["on_excluded"].upper()
    if "paused" in own:  # As an attribute, it is output only.
        own.setdefault("start_paused", own.pop("paused"))
    written = {key: value for key, value in keywords.items() if _is_file_form(key, value)}
    if not written:
        return own

    written |= {"handler": handler, "content_type": own.pop("content_type", None)}
    if handler is not None and not written.keys() & {"payload", "payload_base64"}:
        written["handler"] = "any"  # so that the reader does not ask for a built-in one's payload
    found = job_data.attributes(written)
    if "schedules" in own:
        found["schedules"] = (*found.get("schedules", ()), *own.pop("schedules"))
    if twice := found.keys() & own.keys():
        raise TypeError(f"{min(twice)} is also set by a job file's key; give only one of them")
    return own | found


def to_edit(keywords: Mapping[str, Any]) -> Callable[[Job], Job]:
    """A function that applies a job file's keys to a stored job."""
    if not keywords:
        return lambda job: job

    return job_data.patch(keywords).apply


def _is_file_form(key: str, value: object) -> bool:
    if key in ("after", "needs", "schedules"):
        listed = value if isinstance(value, list | tuple) else [value]
        return any(isinstance(v, Mapping) or (isinstance(v, str) and ":" in v) for v in listed)
    if key in _DURATIONS or key in ("payload", "each_host"):
        return isinstance(value, str) and value != ""
    if key == "params":
        return isinstance(value, Mapping)
    if key == "labels":
        return isinstance(value, Mapping) and not all(
            isinstance(v, str | bytes) for v in value.values()
        )
    if key == "parts":
        return isinstance(value, Mapping) or (isinstance(value, str) and "," in value)
    return key not in Job.__dataclass_fields__
