"""Swarm seeds find the faults of a grant that is withdrawn and returned."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.mutation.test_swarm import _by
from tests.product_sim.swarm import twins
from tests.product_sim.swarm.regrants import Regrants
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import audience

MUTATIONS = (
    Mutation(
        "a team's run from before a slip raises no events",
        audience.shown_to,
        "    time_ms = min(",
        "    if state.access.is_earlier(event.job, time_ms):\n"
        "        return None\n"
        "    time_ms = min(",
        noticed_by=_by("Notifications"),
    ),
    Mutation(
        "a team that only signs on cannot be reinstated",
        offboarding.mark_emptied,
        "state.schema >= schemas.UNNAMED_TEAMS",
        "False",
        noticed_by=seeds(lambda seed: twins.play(seed, Regrants), 40),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
