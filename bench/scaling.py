"""How the nodes' CPU per run grows when one dimension of the mixed herd is ten times larger.

python -m bench.scaling [--jobs 10000] [--only queues,sessions] [--json]
"""

import argparse
import functools
import os
import sys
from typing import Any

from bench._cluster import report, surroundings
from bench.mixed import run_once

PINNED = "--mix=all,pinned"
DIMENSIONS = {  # the options of the smaller and the larger run
    "jobs": ("", "--jobs={jobs}0"),
    "queues": ("", "--queues=200"),
    "handlers": ("", "--handlers=400"),
    "namespaces": ("--namespaces=200", ""),
    "sessions": ("--sessions=100", "--sessions=1000"),
    "pinned_queues": (f"{PINNED} --sessions=100", f"{PINNED} --sessions=100 --queues=200"),
    "pinned_sessions": (f"{PINNED} --sessions=100", f"{PINNED} --sessions=1000"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--only", default=",".join(DIMENSIONS), help="default: %(default)s")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - DIMENSIONS.keys():
        parser.error(f"unknown dimensions: {sorted(unknown)}")
    found: dict[str, Any] = {"bench": "scaling", "jobs": options.jobs, **surroundings()}
    for name in options.only.split(","):
        small, large = (_node_cpu_us(flags, options.jobs) for flags in DIMENSIONS[name])
        found[name] = {"small_us": small, "large_us": large, "ratio": round(large / small, 2)}
        print(name, found[name], file=sys.stderr)
    report(found | {"load_average_after": round(os.getloadavg()[0], 2)}, as_json=options.json)


@functools.cache
def _node_cpu_us(flags: str, jobs: int) -> int:
    return int(run_once(f"--jobs={jobs}", *flags.format(jobs=jobs).split())["node_cpu_us_per_run"])


if __name__ == "__main__":
    main()
