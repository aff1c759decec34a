"""CPU per run of several workloads, against the uniform herd of another version.

The measurements take turns, and each figure is the median over the rounds. OTHER is a commit or
a checkout.

    python -m bench.ratios OTHER [--jobs 30000] [--rounds 5] [--herd-only] [--json]
"""

import argparse
import json
import os
import subprocess
import sys
from statistics import median
from typing import Any

from bench._cluster import report, spread, surroundings
from bench.fleet.company import source_of
from bench.mixed import run_once

MIXES = ("all", "uniform", "sync")
RATIOS = (("herd", "other_herd"), ("all", "other_herd"), ("sync", "uniform"))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("other", help="the commit or checkout to compare with")
    parser.add_argument("--jobs", type=int, default=30_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--herd-only", action="store_true", help="leave out the mixed herds")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if min(options.jobs, options.rounds) < 1:
        parser.error("counts must be at least 1")
    found: dict[str, Any] = {"bench": "ratios", "jobs": options.jobs, **surroundings()}
    rounds = [_round(options, number) for number in range(options.rounds)]
    for name in rounds[0]:
        fields = "runs_per_s", "cpu_us_per_run"
        found[name] = {field: median(each[name][field] for each in rounds) for field in fields}
    for name, base in RATIOS:
        if name not in found:
            continue
        ratios = [each[name]["cpu_us_per_run"] / each[base]["cpu_us_per_run"] for each in rounds]
        found[f"{name}_to_{base}"] = spread(ratios)
    rates = [each["herd"]["runs_per_s"] / each["other_herd"]["runs_per_s"] for each in rounds]
    found["herd_rate_to_other"] = spread(rates)
    report(found, as_json=options.json)


def _round(options: argparse.Namespace, number: int) -> dict[str, Any]:
    """Every other round reverses the order of the two herds, to cancel drift."""
    versions = {"herd": "", "other_herd": options.other}
    found = {}
    for name in reversed(versions) if number % 2 else versions:
        found[name] = _herd(versions[name], options.jobs)
        print(f"{name}: {json.dumps(found[name])}", file=sys.stderr, flush=True)
    for mix in () if options.herd_only else MIXES:
        found[mix] = run_once(f"--jobs={options.jobs}", f"--mix={mix}")
    return found


def _herd(version: str, jobs: int) -> Any:
    command = [sys.executable, "-m", "bench.herd", f"--jobs={jobs}", "--slots=5000", "--json"]
    environment = os.environ | source_of(version)
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as done:
        output, _ = done.communicate()  # survives Ctrl-C, as in `run_once`
    if done.returncode:
        raise RuntimeError(f"bench.herd failed with {version or 'this checkout'}: {output}")
    return json.loads(output)


if __name__ == "__main__":
    main()
