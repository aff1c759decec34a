"""Which kind of history each seed plays. Tests pin seeds, so a new kind takes unpinned numbers."""

from tests.product_sim.rules import races, rates
from tests.product_sim.rules.following import simulation as following
from tests.product_sim.rules.simulation import RULES, play_twice


def play(seed, *, rules=RULES, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    if seed % 16 == 15:
        return races.play(seed, verbose=verbose)
    if seed % 32 in (13, 19):
        return rates.play(seed, verbose=verbose)
    if seed % 32 in range(23, 29):
        return following.play(seed, rules=rules, verbose=verbose)
    return play_twice(seed, rules=rules, verbose=verbose)
