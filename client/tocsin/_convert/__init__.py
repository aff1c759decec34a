"""Converts between protocol messages and the public types, with one module per proto file.

Enum values differ from the protocol's only by their prefix; an unset or unknown one reads as the
enum's first member. Instants become aware UTC datetimes, to the microsecond.
"""

from tocsin._convert.calendar import (
    from_calendar,
    from_calendar_applied,
    from_calendar_preview,
    to_calendar,
)
from tocsin._convert.cluster import (
    from_status,
    from_tzdata_applied,
    from_tzdata_plan,
    from_tzdata_status,
)
from tocsin._convert.common import from_timestamp, optional_time, seconds, timestamp, wire_duration
from tocsin._convert.fence import from_fence
from tocsin._convert.job import (
    definition_of,
    from_audit,
    from_backfill,
    from_explanation,
    from_job,
    from_job_results,
    from_preview,
    from_range,
    from_update,
    to_job,
    to_on_excluded,
    to_payload,
    to_schedule,
)
from tocsin._convert.queue import from_queue, to_queue, to_queue_kind
from tocsin._convert.run import (
    from_changes,
    from_item_results,
    from_item_status,
    from_run,
    optional_event,
)
from tocsin._convert.worker import from_host, from_worker

__all__ = [
    "definition_of",
    "from_audit",
    "from_backfill",
    "from_calendar",
    "from_calendar_applied",
    "from_calendar_preview",
    "from_changes",
    "from_explanation",
    "from_fence",
    "from_host",
    "from_item_results",
    "from_item_status",
    "from_job",
    "from_job_results",
    "from_preview",
    "from_queue",
    "from_range",
    "from_run",
    "from_status",
    "from_timestamp",
    "from_tzdata_applied",
    "from_tzdata_plan",
    "from_tzdata_status",
    "from_update",
    "from_worker",
    "optional_event",
    "optional_time",
    "seconds",
    "timestamp",
    "to_calendar",
    "to_job",
    "to_on_excluded",
    "to_payload",
    "to_queue",
    "to_queue_kind",
    "to_schedule",
    "wire_duration",
]
