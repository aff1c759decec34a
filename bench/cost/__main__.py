"""Counts the Python calls and bytecodes of a run, and fails if they are 2% over their budgets.

make cost [ARGS='herd --top 30 --against COMMIT']
make cost ARGS=--update
"""

import argparse
import json
import os
import platform
import subprocess
import sys
from pathlib import Path

from bench.cost import budget
from bench.cost.counting import Counts
from bench.cost.shapes import SHAPES
from bench.fleet.company import source_of

BUDGETS = Path(__file__).with_name("budgets.json")
PATIENCE_S = 600


def main() -> None:
    options = _options()
    stored = json.loads(BUDGETS.read_text())
    budgets: dict[str, Counts] = stored["shapes"]
    python = platform.python_version()
    if python != stored["python"] and not options.against:
        print(f"The budgets are from Python {stored['python']}, and this is {python}.")

    counts = {}
    for shape in options.shapes or SHAPES:
        counts[shape] = _count(shape, version="")
        if options.against:
            budgets[shape] = _count(shape, version=options.against)
        _show(shape, counts[shape], budgets.setdefault(shape, counts[shape]), top=options.top)

    if options.update:
        budgets |= {shape: budget.condensed(each) for shape, each in counts.items()}
        text = json.dumps({"python": python, "shapes": budgets}, indent=1, sort_keys=True)
        BUDGETS.write_text(text + "\n")
    if excesses := list(budget.excesses(counts, budgets)):
        sys.exit("\n\n".join([*excesses, 'See "Keep runs cheap" in CONTRIBUTING.md.']))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("shapes", nargs="*", help=f"some of {', '.join(SHAPES)}; by default all")
    parser.add_argument("--top", type=int, default=0, help="list this many costliest functions")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--update", action="store_true", help="store the counts as the budgets")
    mode.add_argument("--against", help="a commit or a checkout whose counts are the budgets")
    options = parser.parse_args()
    if unknown := set(options.shapes) - SHAPES.keys():
        parser.error(f"unknown shapes {sorted(unknown)}; choose from {', '.join(SHAPES)}")
    return options


def _count(shape: str, *, version: str) -> Counts:
    """Counts in a new process, so that no shape finds caches that another has filled."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("TOCSIN_")}
    env["PYTHONHASHSEED"] = "0"
    if version:
        env["PYTHONPATH"] = os.pathsep.join([source_of(version)["PYTHONPATH"], *sys.path])
    command = [sys.executable, "-m", "bench.cost.shapes", shape]
    output = subprocess.check_output(command, env=env, timeout=PATIENCE_S)
    counts: Counts = json.loads(output)
    return counts


def _show(shape: str, counts: Counts, base: Counts, *, top: int) -> None:
    for unit, functions in counts.items():
        print(
            f"{shape:8}{sum(functions.values()):10,.2f} {unit:9} per run, "
            f"{budget.ratio(functions, base[unit]):.3f} of {sum(base[unit].values()):,.2f}",
            flush=True,
        )
        if top:
            print(budget.largest(functions, top))


if __name__ == "__main__":
    main()
