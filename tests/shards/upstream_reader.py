"""A worker whose handler adds up the parts of its upstream run, and reports its peak memory."""

import re
import sys
import time
from pathlib import Path

from tocsin import Worker

worker = Worker(sys.argv[1].split(","))


def peak_kib():
    return int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1])


@worker.handler
def total(ctx):
    before_kib, start = peak_kib(), time.monotonic()
    cents = sum(part.result["cents"] for part in ctx.upstream.parts.values())
    seconds = time.monotonic() - start
    return {"cents": cents, "before_kib": before_kib, "peak_kib": peak_kib(), "seconds": seconds}


if __name__ == "__main__":
    worker.run()
