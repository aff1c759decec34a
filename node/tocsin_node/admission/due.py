"""Validates the time at which a request wants a run to be due."""

from google.protobuf.duration_pb2 import Duration

from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.admission.errors import Violations
from tocsin_node.admission.fields import duration_ms, time_ms
from tocsin_node.core.model import DAY_MS, utc_text

AHEAD_MS_MAX = 366 * DAY_MS
AGE_MS_MAX = 10 * AHEAD_MS_MAX

_Request = (
    job_pb2.TriggerJobLaterRequest
    | job_pb2.TriggerJobsRequest.Trigger
    | run_pb2.RescheduleRunRequest
)


def when(request: _Request, faults: Violations, *, now_ms: int, field: str = "") -> tuple[int, int]:
    """The requested `delay_ms` and `at_time_ms`, which are the same in a repeated request."""
    if request.HasField("delay"):
        return duration_ms(request.delay, f"{field}delay", faults, least=0, most=AHEAD_MS_MAX), 0
    if not request.HasField("due_time"):
        faults.add("due_time", "set due_time or delay")
        return 0, 0
    at_ms = time_ms(due_time := request.due_time, f"{field}due_time", faults)
    at_ms += due_time.nanos % 1_000_000 > 0  # round up, so that it is never early
    if at_ms > (last_ms := now_ms + AHEAD_MS_MAX):
        most = f"{AHEAD_MS_MAX // DAY_MS} days"
        faults.add(
            f"{field}due_time", f"is more than {most} ahead, allowed: up to {utc_text(last_ms)}"
        )
    return 0, at_ms


def asked_ms(age: Duration, field: str, *, sent_ms: int) -> int:
    """When a trigger of this age was asked for. Raises RequestError if the age is invalid."""
    faults = Violations()
    age_ms = duration_ms(age, f"{field}age", faults, least=0, most=AGE_MS_MAX)
    faults.refuse_if_any()
    return max(1, sent_ms - age_ms)
