"""Plays many histories against the model of the five rules, or replays one with its trace."""

import sys

from tests.product_sim.rules.seeds import play
from tests.scheduler_sim.__main__ import main

if __name__ == "__main__":
    sys.exit(main(play, __package__, __doc__, seeds=200))
