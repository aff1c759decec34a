"""Requests that name a later time: a run's due time, and the end of a pause."""

from datetime import datetime, timedelta

from google.protobuf.timestamp_pb2 import Timestamp

from tocsin import _convert
from tocsin.schedule import duration
from tocsin.v1 import job_pb2, run_pb2
lazy from tocsin._transport.channel import Router

_MILLISECOND = timedelta(milliseconds=1)


async def reschedule(
    pool: Router, request: run_pb2.RescheduleRunRequest, at: object, delay: object, *, within: float
) -> run_pb2.Run:
    """See `AsyncClient.reschedule_run`."""
    if at is None and delay is None:
        raise ValueError("give at or delay; delay=0 starts the run now")
    put_due(request, at, delay)
    response = await pool.call(lambda s: s.runs.RescheduleRun, request, within=within)
    return response.run


def later_request(
    trigger: job_pb2.TriggerJobRequest, at: object, delay: object
) -> job_pb2.TriggerJobLaterRequest:
    """Raises TypeError or ValueError unless exactly one of `at` and `delay` is given and valid."""
    request = job_pb2.TriggerJobLaterRequest(
        **{field.name: value for field, value in trigger.ListFields()}
    )
    put_due(request, at, delay)
    return request


def put_due(
    request: job_pb2.TriggerJobsRequest.Trigger
    | job_pb2.TriggerJobLaterRequest
    | run_pb2.RescheduleRunRequest,
    at: object,
    delay: object,
) -> None:
    if at is None:
        request.delay.FromMilliseconds(_delay_ms(delay))
    elif delay is not None:
        raise ValueError("give at or delay, not both")
    elif isinstance(at, datetime):
        request.due_time.CopyFrom(_convert.timestamp(at))
    else:
        raise TypeError(f"at: got {type(at).__name__}, expected a datetime with a time zone")


def pause_end(until: object) -> Timestamp | None:
    """The end of a pause on the wire. Raises TypeError or ValueError."""
    if until is None:
        return None
    if not isinstance(until, datetime):
        raise TypeError(f"until: got {type(until).__name__}, expected a datetime with a time zone")
    return _convert.timestamp(until)


def _delay_ms(delay: object) -> int:
    """Rounds up, so that the run is never early."""
    if isinstance(delay, int | float) and not isinstance(delay, bool):
        try:
            delay = timedelta(seconds=delay)
        except OverflowError, ValueError:
            raise ValueError(f"delay: {delay} seconds is out of range") from None
    if not isinstance(delay, timedelta | str):
        raise TypeError(
            f"delay: got {type(delay).__name__}, expected a timedelta, seconds or text such as '5m'"
        )
    whole, rest = divmod(duration(delay), _MILLISECOND)
    return whole + bool(rest)
