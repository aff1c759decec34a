"""Thousands of scripted stand-ins for workers. bench/README.md explains the scenarios.

python -m bench.fleet SCENARIO [--workers N] [--teams 2000] [--faults kill freeze] [--json]
"""

import argparse
import asyncio
import sys
import time

from bench import _cluster
from bench.fleet._likeness import likeness
from bench.fleet._promises import crowd, dead, haproxy, overload
from bench.fleet._targets import idle
from bench.fleet.company import RELEASE

FAULTS = ["kill", "freeze"]
SCENARIOS = {
    idle: {"workers": 10_000, "seconds": 30, "rounds": 3, "against": RELEASE},
    crowd: {"workers": 3_000, "seconds": 10, "faults": FAULTS},
    haproxy: {"workers": 3_000, "seconds": 70, "faults": FAULTS},  # longer than its timeouts
    overload: {"workers": 3_000, "rate": 200, "seconds": 30, "faults": []},
    dead: {"workers": 3_000},
    likeness: {"workers": 30, "seconds": 15},
}


def main() -> int:
    parser = argparse.ArgumentParser("python -m bench.fleet", description=__doc__.splitlines()[0])
    scenarios = parser.add_subparsers(dest="scenario", required=True)
    for measure, defaults in SCENARIOS.items():
        own = scenarios.add_parser(measure.__name__)
        own.set_defaults(measure=measure)
        own.add_argument("--json", action="store_true", help="one JSON line")
        for name, default in {"teams": 2_000, **defaults}.items():
            how = {"nargs": "*", "choices": FAULTS} if name == "faults" else {"type": type(default)}
            own.add_argument(f"--{name}", default=default, help=f"default: {default}", **how)
    options, began = parser.parse_args(), time.time()
    found = {"bench": f"fleet {options.scenario}", "stand_ins": options.workers}
    found |= _cluster.surroundings() | asyncio.run(options.measure(options))
    _cluster.report(found | {"took_s": round(time.time() - began)}, as_json=options.json)
    return bool(found.get("broken"))


if __name__ == "__main__":
    sys.exit(main())
