"""Bugs in the event `succeeded`, which the simulations and the fuzzer must find."""

from functools import partial

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.mutation.test_fuzzer import search
from tests.product_sim.sharded import busy
from tests.product_sim.test_successes import play, play_long, play_restored
from tocsin_node.core.rules.events import notifications, successes
from tocsin_node.core.store.jobs import put_copy

ANY_END = successes.run_ended, "run.state is not RunState.SUCCEEDED", "run.state is RunState.FAILED"
MUTATIONS = [
    Mutation(
        "every subscription gets the output",
        successes.run_ended,
        "output=shown",
        "output=_output(state, run)",
        seeds(play, 8),
    ),
    Mutation(
        "another shard raises no successes",
        put_copy,
        "put_job(subscription.name, subscription)",
        "put_job(subscription.name, None)",
        seeds(partial(play, module=busy), 8),
    ),
    Mutation(
        "the backlog of successes has no bound",
        notifications._has_room,
        "successes[name] < SUCCESSES_MAX and ",
        "",
        seeds(play_long, 1),
    ),
    Mutation("a skipped run is reported as a success", *ANY_END, seeds(play_restored, 6)),
    Mutation("a cancelled run is reported as a success", *ANY_END, search),
]


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda each: each.name)
def test_the_bug_is_found(mutation, caplog):
    assert_caught(mutation, caplog)
