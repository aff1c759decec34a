"""Swarm seeds find planted bugs in the trigger stream, in named waits and in groups of jitter."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.swarm import fast_paths
from tests.scheduler_sim.simulation import Violation
from tocsin.client._trigger_stream import Triggers, _Batcher
from tocsin_node.leader.firing_order import FiringOrder
from tocsin_node.service.runs.watches import RunWatches

MUTATIONS = (
    Mutation(
        "a message's answers reach the wrong callers",
        _Batcher._read,
        "response.results, strict",
        "response.results[::-1], strict",
    ),
    Mutation(
        "a trigger whose stream broke is repeated under a new request ID",
        Triggers.trigger,
        "run_pb2.Run):\n",
        "run_pb2.Run):\n            request.request_id += 'x' * bool(outcome)\n",
    ),
    Mutation(
        "a change wakes no watch that names its run",
        RunWatches._on_changes,
        "if self._by_run:",
        "if False:",
    ),
    Mutation(
        "a group of jitter ignores the grace of its later jobs",
        FiringOrder._next_group_ms,
        "min(latest_ms, group[-1][1])",
        "latest_ms",
    ),
    Mutation(
        "each job with jitter extends its group",
        FiringOrder._next_group_ms,
        "min(latest_ms, group[-1][1])",
        "group[-1][1]",
    ),
    Mutation(
        "a lone job with jitter waits too",
        FiringOrder._next_group_ms,
        "self._group_ms = group[-1][0]",
        "self._group_ms = latest_ms",
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, default=seeds(fast_paths.play, 60), failures=Violation)
