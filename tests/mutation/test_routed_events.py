"""Bugs in the selection of jobs by label, which random swarm seeds must find."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.swarm.seeds import Swarm, play
from tocsin_node.core.rules.events import job_details, selection

MUTATIONS = [
    Mutation("labels select every job", selection.selects, "label in labels", "True"),
    Mutation("a recovery misses the earlier owner", selection.record, "if rows:", "if False:"),
    Mutation("labels are sent unasked", job_details.added_to, " or not notify.include_labels", ""),
]


def play_if_watched(seed):
    """Saves time by playing only the seeds that are sure to have subscriptions and failures."""
    if Swarm(seed, (), False)._watches_slips:
        play(seed)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda each: each.name)
def test_the_bug_is_found(mutation, caplog):
    assert_caught(mutation, caplog, default=seeds(play_if_watched, 5_000))
