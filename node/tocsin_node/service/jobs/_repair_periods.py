"""The period of a repair for each of its jobs.

One date is another period in each time zone, so a request can narrow its period for some jobs.
"""

from typing import NamedTuple

from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.planning.graph import Span

NARROWED_MAX = 10_000  # the jobs that a request may give their own periods

_NO_END_MS = 2**53


class Periods(NamedTuple):
    whole: Span | None  # None: the repair takes the whole list
    narrowed: dict[str, Span]  # by job

    def of(self, job: str) -> Span | None:
        whole, own = self.whole, self.narrowed.get(job)
        if whole is None or own is None:
            return whole
        return Span(max(whole.first_ms, own.first_ms), min(whole.last_ms, own.last_ms))


def admitted(request: job_pb2.RepairUndoneRequest, faults: Violations) -> dict[str, Span]:
    if len(request.job_periods) > NARROWED_MAX:
        faults.expected("job_periods", len(request.job_periods), f"at most {NARROWED_MAX:,}")
        return {}
    if request.job_periods and not request.HasField("from_time"):
        faults.add("job_periods", "got a value, allowed: none without from_time")
    periods = {}
    for number, each in enumerate(request.job_periods):
        field, first_ms, last_ms = f"job_periods[{number}]", 0, _NO_END_MS
        if each.HasField("from_time"):
            first_ms = admission.time_ms(each.from_time, f"{field}.from_time", faults)
        if each.HasField("to_time"):
            last_ms = admission.time_ms(each.to_time, f"{field}.to_time", faults)
        periods[admission.job_name(each.job, f"{field}.job", faults)] = Span(first_ms, last_ms)
    return periods
