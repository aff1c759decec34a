"""The first seeds of the product simulation with shards. `make chaos SIM=sharded` plays 500."""

import pytest

from tests.product_sim.sharded import busy, compared, story


@pytest.mark.slow
# 14 has a subscription to all namespaces. In 448, a failed run leaves its history as it arrives.
@pytest.mark.parametrize("seed", [*range(4), 14, 448])
def test_the_manual_holds_while_shards_change(seed):
    busy.play(seed)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "theme"), list(enumerate(story.THEMES)))
def test_users_see_the_same_as_with_one_group(seed, theme):
    compared.play(seed, themes=[theme])
