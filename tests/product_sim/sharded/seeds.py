"""Even seeds change the shards of a busy cluster. Odd ones compare an idle one with one group."""

from tests.product_sim.sharded import busy, compared


def play(seed, *, verbose=False):
    return (compared if seed % 2 else busy).play(seed, verbose=verbose)
