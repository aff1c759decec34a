"""Shows a page that selects one job's times in the zone of that job's days.

In the user's own zone, the column or the form for 5 July could repair the run for 6 July.
"""

from contextlib import suppress

from tocsin import _convert, _day_zones
from tocsin._specs.times import known_zone
from tocsin.errors import InvalidArgument, NotAllowed, NotFound
from tocsin.v1 import job_pb2
from tocsin_node.web.pages.view import View


async def use_zone_of(view: View, name: str) -> None:
    """Leaves the user's zone if the job cannot be read, which the page then reports."""
    upstream: str | None = name
    with suppress(InvalidArgument, NotFound, NotAllowed):
        for _ in range(_day_zones.DEPTH_MAX):
            if upstream is None:
                return
            found = await view.get(job_pb2.GetJobRequest(name=upstream))
            job = _convert.from_job(found.job)
            view.zone = known_zone(_day_zones.own_zone(job))
            upstream = _day_zones.upstream_of(job)
