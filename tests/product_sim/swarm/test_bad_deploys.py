"""The undo guide undoes a bad edit of every job field, and each bad removal of a job."""

import pytest

from tests.product_sim.swarm.bad_deploys.edits import EDITS
from tests.product_sim.swarm.bad_deploys.twins import play
from tocsin_node.core.model import FanOut, JobSpec

FAILED_ONCE = 140, 159, 181, 200, 314, 1030, 1065, 1111, 1113, 4621, 6519, 7031, 111283
FAILED_ONCE += 810193, 890024, 23000034, 23000082, 23010164, 25010159, 25010162, 25010167
FAILED_ONCE += 27000253, 27000383, 28130130, 29100010, 29220131


@pytest.mark.parametrize("seed", [*range(2 * len(EDITS)), *FAILED_ONCE])
def test_twins_with_and_without_a_bad_deploy_do_the_same_work(seed):
    play(seed)


def test_every_job_field_says_how_a_bad_edit_of_it_is_undone():
    nested = (f"fan_out.{name}" for name in FanOut.__struct_fields__)
    written = {*JobSpec.__struct_fields__, *nested} - {"inferred", "merges_days"}
    assert {edit.field for edit in EDITS} == written
