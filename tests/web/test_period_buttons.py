"""No button offers to repair a period whose advice is to check something first."""

import pytest

from tocsin.v1 import job_pb2
from tocsin_node.web.pages import problems, undone_buttons

COMMAND = "tocsin job repair pay/a --from 2027-01-01T01:00:00Z --to 2027-01-01T01:00:00Z"
TIME = {"seconds": 1_798_765_200}
ADVICE = pytest.mark.parametrize(
    ("advice", "has_button"),
    [
        ({"command": COMMAND}, True),
        ({"check": "its run is no longer kept"}, False),
    ],
)


@ADVICE
def test_a_row_from_before_the_upgrade(advice, has_button):
    row = job_pb2.UndoneWork(
        job="pay/a", kind="failed", before_upgrade=True, from_time=TIME, to_time=TIME, advice=advice
    )
    assert (undone_buttons.of_row(row).repair is not None) == has_button


@ADVICE
def test_a_job_whose_unlisted_time_blocks_another(advice, has_button):
    problem = job_pb2.Problem(repair_from_time=TIME, repair_to_time=TIME, advice=advice)
    job = job_pb2.Job(name="pay/a", schedules=[{}])
    assert (problems._unlisted_repair(job, [problem]) is not None) == has_button
