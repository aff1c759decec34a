"""Validates requests and fills in defaults, without reading the state or the clock.

errors      RequestError; Violations collects every invalid field of a request
fields      names, ids, sizes, durations and times
jobs        a proto job to a JobSpec
inference   the settings that a JobSpec leaves to the cluster
calendars   a proto calendar to a CalendarSpec

No client input raises anything other than `RequestError`.
"""

from tocsin_node.admission.errors import (
    RequestError,
    Violation,
    Violations,
    printable,
    refuse_field,
    shown,
)
from tocsin_node.admission.fields import (
    CANCEL_NAMES_MAX,
    FILTER_CHARS_MAX,
    HANDLER,
    NAME_PART,
    PAGE_SIZE_DEFAULT,
    PAGE_SIZE_MAX,
    QUEUE_ALLOWED,
    Parent,
    calendar_name,
    duration_ms,
    etag,
    full_name,
    job_name,
    note,
    page_size,
    parent,
    payload,
    request_id,
    run_name,
    time_ms,
)
from tocsin_node.admission.jobs import (
    CONCURRENT_MAX,
    exclusions,
    job_spec,
    on_excluded,
    schedules,
)
from tocsin_node.admission.keys import CONCURRENCY_KEY

__all__ = [
    "CANCEL_NAMES_MAX",
    "CONCURRENCY_KEY",
    "CONCURRENT_MAX",
    "FILTER_CHARS_MAX",
    "HANDLER",
    "NAME_PART",
    "PAGE_SIZE_DEFAULT",
    "PAGE_SIZE_MAX",
    "QUEUE_ALLOWED",
    "Parent",
    "RequestError",
    "Violation",
    "Violations",
    "calendar_name",
    "duration_ms",
    "etag",
    "exclusions",
    "full_name",
    "job_name",
    "job_spec",
    "note",
    "on_excluded",
    "page_size",
    "parent",
    "payload",
    "printable",
    "refuse_field",
    "request_id",
    "run_name",
    "schedules",
    "shown",
    "time_ms",
]
