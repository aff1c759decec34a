"""Plays many seeds of the scheduler simulation, or replays one with its trace."""

import argparse
import gc
import itertools
import sys
import time
import traceback
from pathlib import Path

import pytest

from tests.scheduler_sim.simulation import Violation, play


def main(play, package, description, seeds=2_000):
    parser = argparse.ArgumentParser(prog=f"python -m {package}", description=description)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=seeds, help="how many seeds")
    parser.add_argument("--cpu-minutes", type=float, help="play this long, in place of --seeds")
    parser.add_argument("--traces", type=Path, help="save the traces of failures in this folder")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the trace of one seed")
    arguments = parser.parse_args()
    if arguments.replay is not None:
        play(arguments.replay, verbose=True)
        return 0
    began, failed, starts, terms = time.process_time(), 0, 0, 0
    gc.freeze()  # The collection after each seed then skips the imported modules.
    for count in itertools.count():
        seed, minutes = arguments.first + count, arguments.cpu_minutes
        if time.process_time() - began >= 60 * minutes if minutes else count >= arguments.seeds:
            break
        try:
            sim = play(seed)
        except Violation as violation:
            failed += 1
            print(violation, flush=True)
            if arguments.traces:
                arguments.traces.mkdir(parents=True, exist_ok=True)
                lines = (f"{at:8.3f} {text}\n" for at, text in violation.trace)
                (arguments.traces / f"{seed}.txt").write_text("".join(lines))
        except Exception, pytest.fail.Exception:
            failed += 1
            print(f"seed {seed} raised: {traceback.format_exc()}", flush=True)
        else:
            starts += len(sim.history.starts)
            terms += sim.cluster.log.term
    print(
        f"{count} seeds from {arguments.first}, {failed} failed; "
        f"{starts} handler calls, {terms} terms; {time.process_time() - began:.1f} s of CPU"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(play, __package__, __doc__))
