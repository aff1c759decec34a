"""Plays many seeds of the simulation of moves, or replays one with its trace."""

import argparse
import sys
import time
from collections import Counter

from tests.shards.move_sim.faults import FAULTS
from tests.shards.move_sim.simulation import Violation, play


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.shards.move_sim", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=2_000, help="how many seeds")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the trace of one seed")
    arguments = parser.parse_args()
    if arguments.replay is not None:
        play(arguments.replay, verbose=True)
        return 0
    began, failed, grants, hits, outcomes = time.process_time(), 0, 0, Counter(), Counter()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        try:
            sim = play(seed)
        except Violation as violation:
            failed += 1
            print(violation, flush=True)
        else:
            grants += sim.checks.grant_count
            hits += sim.hits
            outcomes += sim.outcomes()
    kinds = [fault.__name__ for fault in FAULTS]
    print(f"{'faults by step':18}", *(f"{kind:>11}" for kind in kinds))
    for step in sorted({step for step, _ in hits}):
        print(f"{step:18}", *(f"{hits[step, kind]:11}" for kind in kinds))
    print("moves:", ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common()))
    print(
        f"{arguments.seeds} seeds from {arguments.first}, {failed} failed; "
        f"{grants} grants; {time.process_time() - began:.1f} s of CPU"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
