"""The comparison with one group finds the shard faults of 0.3.0 again when their fixes are removed.

It plays random stories of one theme. Each mutant names the difference that must be reported, so
that no other failure can pass for it.
"""

import re
from unittest import mock

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.sharded.compared import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.sharding import fence_ties
from tocsin_node.core.rules.sharding.seeds import host_rows, put_zone
from tocsin_node.leader.zones import ZoneKeeper
from tocsin_node.shards.control.fences import SharedFences
from tocsin_node.shards.control.removal import Removal
from tocsin_node.shards.spanning.unsplit import Unsplit

SEEDS_MAX = 60


def _by(theme, report, *, secured=None):
    def play_seed(seed):
        try:
            play(seed, themes=[theme], secured=secured)
        except Violation as violation:
            print(violation)
            if re.search(report, str(violation)):
                raise

    return seeds(play_seed, SEEDS_MAX)


def _by_tzdata():
    """Also removes the other half of the fix, in which a shard asks home for a new zone."""
    never = property(lambda self: None, lambda self, value: None)
    with mock.patch.object(ZoneKeeper, "ask_home", never, create=True):
        _by("tzdata", r"Comparison: .*(next_fire_time|planned)")()


MUTATIONS = (
    Mutation(
        "a shard takes a zone's rules from the installed release",
        put_zone,
        "rules.key not in state.zones",
        "False",
        noticed_by=_by_tzdata,
    ),
    Mutation(
        "removing a shard erases its part of the access log",
        Removal.remove,
        "is_leaving and state.access.enabled",
        "False",
        noticed_by=_by("access", r"Comparison: admin: access_log", secured=True),
    ),
    Mutation(
        "a move parts a job from its fence",
        fence_ties._shared_names,
        "user != keeper and",
        "False and",
        noticed_by=_by("fences", r"Comparison: admin: get_fence|SHARDS_TIED", secured=False),
    ),
    Mutation(
        "a fence falls when its prefix changes hands",
        SharedFences.prepare_grant,
        "not (grants and",
        "not (False and",
        noticed_by=_by("fences", r"Comparison: admin: get_fence|Tokens: ", secured=True),
    ),
    Mutation(
        "a new shard leaves out a host that is down",
        host_rows,
        "state.schema >= schemas.SEEDED_SHARDS",
        "False",
        noticed_by=_by("hosts", r"Comparison: .*/everywhere"),
    ),
    Mutation(
        "a batch from before the first shard is applied again",
        Unsplit.recall,
        'getattr(request, "validate_only", False)',
        "True",
        noticed_by=_by("requests", r"Comparison: admin: (apply_jobs|trigger_many)"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
