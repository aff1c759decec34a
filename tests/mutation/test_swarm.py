"""Swarm seeds find faults of release 0.6.0, without a history that was written for them."""

import itertools
import time

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.swarm.seeds import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.leader.dispatch.placement import Placement

CPU_SECONDS_MAX = 600


def _is_plain(seed):
    """Whether a seed has no twin, no shards and no simulation of its own. Those are quickest."""
    return seed % 4 == 0 and seed % 16 != 8


def _by(check, among=_is_plain):
    """Plays the kind of seed that has the feature, until that check fails."""

    def search(first=0):
        began = time.process_time()
        for seed in filter(among, itertools.count(first)):
            try:
                play(seed)
            except Violation as violation:
                print(f"after {time.process_time() - began:.0f} s of CPU: {violation}")
                if f" {check}: " in str(violation):
                    raise
            if time.process_time() - began > CPU_SECONDS_MAX:
                return

    return search


MUTATIONS = (
    Mutation(
        "a woken run keeps its place",
        Placement.place,
        "if gives_way else",
        "if False else",
        noticed_by=_by("Bystander"),
    ),
    Mutation(
        "a blocked run hides the run that it waits for",
        Placement._line,
        "ticket.features), kind",
        "ticket.features), None",
        noticed_by=_by("NoIdleWorker"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
