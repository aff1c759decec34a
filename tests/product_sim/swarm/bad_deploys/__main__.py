"""Plays twins with and without a bad deploy, or replays one pair with its trace."""

import sys

from tests.product_sim.swarm.bad_deploys.twins import play
from tests.scheduler_sim.__main__ import main

if __name__ == "__main__":
    sys.exit(main(play, __package__, __doc__, seeds=200))
