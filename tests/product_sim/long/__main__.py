"""Plays many histories of 400 days, or replays one with its trace."""

import sys
from collections import Counter

from tests.product_sim.long.simulation import BOUNDS, play
from tests.scheduler_sim.__main__ import main
from tests.support import bounds


def play_and_count():
    crossed = Counter()

    def counted(seed, *, verbose=False):
        sim = play(seed, verbose=verbose)
        if not verbose:
            crossed.update({name: sim.crossed[name] for name in BOUNDS})
        return sim

    status = main(counted, __package__, __doc__, seeds=300)
    if crossed:
        print(f"crossings of each bound, over all replicas:\n{bounds.report(crossed)}")
    if missing := bounds.never_crossed(crossed):
        print(f"never crossed: {', '.join(missing)}")
    return 1 if missing else status


if __name__ == "__main__":
    sys.exit(play_and_count())
