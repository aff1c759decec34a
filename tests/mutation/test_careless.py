"""The careless twin finds a default that merges, drops or repeats work."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.swarm import careless
from tocsin_node.admission import every_time, min_parts, tasks
from tocsin_node.core.rules.policies import backlog
from tocsin_node.planning import backlog as planning

MUTATIONS = (
    Mutation(
        "a job's day does not show that it needs every time",
        every_time._reasons,
        "param.today_zone is not None",
        "False",
    ),
    Mutation("the runs of a task take turns", tasks.applied, "overlap=Overlap.ALLOW", ""),
    Mutation("an empty list succeeds", min_parts.with_default, "=DEFAULT", "=0"),
    Mutation(
        "times merge beyond 100 waiting runs",
        backlog.keeps_times,
        "spec.needs_every_time",
        "False",
    ),
    Mutation(
        "a full queue drops its next time",
        planning.due,
        "replace(planner.unchanged(job), due_time_ms=None)",
        "planner.plan_job(job, now_ms, calendars)",
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda each: each.name)
def test_the_twin_catches(mutation, caplog):
    assert_caught(mutation, caplog, default=seeds(careless.play, 8))
