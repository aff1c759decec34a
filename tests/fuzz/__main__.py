"""Fuzzes the state machine under low bounds: no entry may raise, and replicas must stay equal."""

import argparse
import sys
import time
import traceback
from collections import Counter
from functools import partial

from tests.fuzz import history, interruptions
from tests.fuzz.log import Observer
from tests.fuzz.search import Search, shrink, signature
from tests.support.bounds import report


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=0, help="of the search")
    add("--histories", type=int, default=3_000, help="how many random histories to play")
    add("--every", type=int, default=1, metavar="N", help="play every Nth interruption; 0: none")
    add("--replay", type=history.History.parse, help="shorten a failing history, and print its log")
    add("--replay-interruption", type=interruptions.Case.parse, help="print the log of one")
    arguments = parser.parse_args()
    if arguments.replay:
        replay(arguments.replay)
    elif arguments.replay_interruption:
        interruptions.play(arguments.replay_interruption, Observer(verbose=True))
    else:
        return fuzz(arguments.seed, arguments.histories, arguments.every)
    return 0


def replay(found):
    try:
        history.play(found, Observer())
    except Exception as error:
        found = shrink(found, signature(error))
    print(found)
    history.play(found, Observer(verbose=True))


def fuzz(seed, count, every):
    search, failures = Search(seed), Counter()
    cases = list(interruptions.cases())[seed % every :: every] if every else []
    plays = [partial(interruptions.play, case, search.observer) for case in cases]
    for play in plays + [search.play_next] * count:
        try:
            play()
        except Exception as error:
            failures[signature(error)] += 1
            if failures[signature(error)] == 1:
                traceback.print_exc()
    print(" crossings  bound", report(search.observer.crossed), sep="\n")
    if unreached := search.unreached():
        print("never reached:", ", ".join(unreached))
    print(
        f"{count} histories from seed {seed} and {len(cases)} interruptions, "
        f"{failures.total()} failed; {search.observer.entry_count} entries; "
        f"{len(search.branches)} branches; {time.process_time():.0f} s of CPU"
    )
    return 1 if failures or unreached else 0


if __name__ == "__main__":
    sys.exit(main())
