"""The plan that evens out the shards."""

import random

import pytest

from tocsin_node.shards.moving.balance import Group, plan


def layout(*shards):
    """Each shard is a list of job counts, or of pairs of job and run counts."""
    return {
        shard: [
            Group({f"n{shard}-{at}": ""}, *(size if isinstance(size, tuple) else (size, size)))
            for at, size in enumerate(sizes)
        ]
        for shard, sizes in enumerate(shards)
    }


def after(groups, moves):
    groups = {shard: list(found) for shard, found in groups.items()}
    for group, source, target in moves:
        groups[source].remove(group)
        groups[target].append(group)
    return groups


def job_counts(groups):
    return [sum(group.job_count for group in found) for found in groups.values()]


@pytest.mark.parametrize(
    "shards",
    [
        [[], []],
        [[0, 0], []],
        [[10] * 11, [10] * 9],  # even enough
        [[1_000], [1], []],  # one group cannot be divided
        [[1_000, 1], [10]],  # nor would its neighbour make a difference
        [[10, 10], [10]],  # a move would only swap the loads
    ],
)
def test_nothing_moves_without_a_real_gain(shards):
    assert plan(layout(*shards)) == []


def test_new_shards_are_filled_with_no_more_than_their_share():
    groups = layout([100] * 12, [], [], [])
    moves = plan(groups)
    assert (len(moves), job_counts(after(groups, moves))) == (9, [300] * 4)


def test_one_fitting_group_moves_rather_than_many_small_ones():
    ((group, source, target),) = plan(layout([500, 200] + [10] * 10, [400]))
    assert (group.job_count, source, target) == (200, 0, 1)


def test_the_forecast_counts_as_much_as_the_jobs():
    ((_, source, target),) = plan(layout([(10, 86_400)] * 2, [(10, 1)] * 2))[:1]
    assert (source, target) == (0, 1)


def test_a_pinned_group_stays():
    groups = {0: [Group({"old": ""}, 50, 0, True), Group({"a": "", "b": "tied"}, 40, 0)], 1: []}
    assert plan(groups) == [(groups[0][1], 0, 1)]


def test_an_emptied_shard_gives_up_every_group_and_nothing_else_moves():
    groups = layout([50, 50], [], [30, 20, 0])
    moves = plan(groups, [2])
    assert [(source, target) for _, source, target in moves] == [(2, 1)] * 3


@pytest.mark.parametrize("seed", range(50))
def test_a_plan_never_makes_things_worse_and_needs_no_second_one(seed):
    rng = random.Random(seed)
    counts = [rng.choice((0, 3, 40)) for _ in range(rng.randint(2, 6))]
    groups = layout(*([int(10 * rng.paretovariate(1)) for _ in range(n)] for n in counts))
    balanced = after(groups, plan(groups))
    assert max(job_counts(balanced)) <= max(job_counts(groups))
    assert plan(balanced) == []
