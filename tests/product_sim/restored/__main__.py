"""Compares many recoveries with the cluster that was lost. With --shards, it has several."""

import functools
import sys

from tests.product_sim.restored.story import play
from tests.scheduler_sim.__main__ import main

if __name__ == "__main__":
    if sharded := "--shards" in sys.argv:
        sys.argv.remove("--shards")
    sys.exit(main(functools.partial(play, sharded=sharded), __package__, __doc__, seeds=300))
