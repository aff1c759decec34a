"""Validates the time at which the pause of a job, queue or namespace ends."""

from tocsin.v1 import job_pb2, queue_pb2
from tocsin_node.admission import Violations, refuse_field, time_ms
from tocsin_node.core.model import DAY_MS, utc_text

PAUSE_DAYS_MAX = 366


def pause_end_ms(
    request: job_pb2.PauseJobRequest | queue_pb2.PauseQueueRequest, faults: Violations
) -> int:
    """The request's `resume_time` in UTC milliseconds; 0 only if it has none."""
    if not request.HasField("resume_time"):
        if request.silent:
            faults.add("silent", "a silent pause needs an end; set resume_time")
        return 0
    return time_ms(request.resume_time, "resume_time", faults) or 1


def check_pause_end(until_ms: int, now_ms: int) -> None:
    """Raises RequestError. Skip this for a repeated request, whose time may have passed."""
    if until_ms and not now_ms < until_ms <= now_ms + PAUSE_DAYS_MAX * DAY_MS:
        allowed = f"a time in the next {PAUSE_DAYS_MAX} days"
        raise refuse_field("resume_time", utc_text(until_ms), allowed)
