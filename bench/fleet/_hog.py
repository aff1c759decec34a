"""Takes a share of one core until its parent ends: python -m bench.fleet._hog CORE SHARE."""

import contextlib
import os
import sys
import time

PERIOD_S = 0.02


def main(core: int, share: float) -> None:
    os.sched_setaffinity(0, [core])
    with contextlib.suppress(PermissionError):  # It then gets less while the core is busiest.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    parent = os.getppid()
    while os.getppid() == parent:
        next_s, enough_s = time.monotonic() + PERIOD_S, time.process_time() + share * PERIOD_S
        while time.process_time() < enough_s:
            pass
        time.sleep(max(0, next_s - time.monotonic()))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
