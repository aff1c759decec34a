"""Converts between protocol messages and the public types.

`read` builds any type whose fields match its message. Jobs and runs have their own readers,
because they are irregular and are read in bulk.

Enum values differ from the protocol's only by their prefix; an unset or unknown one reads as the
enum's first member. Instants become aware UTC datetimes, to the microsecond.
"""

from tocsin._convert.calendar import to_calendar
from tocsin._convert.common import from_timestamp, optional_time, seconds, timestamp, wire_duration
from tocsin._convert.job import (
    definition_of,
    from_job,
    from_job_results,
    from_update,
    to_job,
    to_on_excluded,
    to_payload,
    to_schedule,
)
from tocsin._convert.queue import to_queue, to_queue_kind
from tocsin._convert.reader import read, read_optional
from tocsin._convert.run import (
    from_changes,
    from_item_results,
    from_item_status,
    from_run,
)

__all__ = [
    "definition_of",
    "from_changes",
    "from_item_results",
    "from_item_status",
    "from_job",
    "from_job_results",
    "from_run",
    "from_timestamp",
    "from_update",
    "optional_time",
    "read",
    "read_optional",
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
