"""Times each everyday command, client method, HTTP route and page, in a small and a large cluster.

With `--against`, it instead prints the ratios that have targets, from alternating rounds.

    python -m bench.interfaces [--jobs 20000] [--runs 100000] [--only WORD,...] [--against COMMIT]
"""

import argparse
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench import _cluster
from bench.interfaces import rows, shop
from bench.interfaces.sites import Cost, Site, filled
from tocsin import Client

SMALL_JOBS = 100
RUNS_MIN = 100  # so that each failing job has a run


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--runs", type=int, default=100_000)
    parser.add_argument("--only", default="", help="only the rows that have one of these words")
    parser.add_argument("--against", help="a commit or a checkout")
    parser.add_argument("--rounds", type=int, default=3, help="with --against")
    parser.add_argument("--folder", type=Path, help="where the data goes; else a temporary folder")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if min(options.nodes, options.jobs, options.rounds) < 1 or options.runs < RUNS_MIN:
        parser.error(f"counts must be at least 1, and --runs at least {RUNS_MIN}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    found: dict[str, Any] = {"bench": "interfaces", "jobs": options.jobs, "runs": options.runs}
    found |= _cluster.surroundings()
    start = partial(filled, nodes=options.nodes, folder=options.folder)
    with start("", jobs=options.jobs, runs=options.runs) as large:
        if options.against:
            with (
                start(options.against, jobs=options.jobs, runs=options.runs) as other,
                start("", jobs=0, runs=0) as empty,
            ):
                found |= ratios(large, other, empty, options.rounds)
        else:
            runs = max(RUNS_MIN, options.runs * SMALL_JOBS // options.jobs)
            with start("", jobs=SMALL_JOBS, runs=runs) as small:
                costs = table(small, large, options.only.split(","))
            found |= {"rows": costs} if options.json else {}
    _cluster.report(found, as_json=options.json)


def table(small: Site, large: Site, words: list[str]) -> dict[str, Any]:
    """Prints a row for each call, and returns the costs."""
    found = {}
    titles = " ".join(f"{title:>9}" for title in ("wall_ms", "client_ms", "nodes_ms"))
    _note(f"{'':50} {'small':>29}   {'large':>29}\n{'':50} {titles}   {titles}")
    with rows.calls(small) as in_small, rows.calls(large) as in_large:
        for name in in_small:
            if any(word in name for word in words):
                in_small[name]()  # The first call may have to import or compile code.
                if name.startswith("GET"):
                    in_large[name]()  # Each web process compiles its own templates.
                few, many = small.cost(in_small[name]), large.cost(in_large[name])
                found[name] = {"small": few._asdict(), "large": many._asdict()}
                _note(f"{name:50} {few}   {many}")
    return found


def ratios(large: Site, other: Site, empty: Site, rounds: int) -> dict[str, Any]:
    """Each ratio is of the CPU time of the client and the nodes together."""
    with Client(large.cluster.scratch.config, timeout=120) as client:
        undone = {name: partial(client.list_undone, name) for name in shop.FAILING}
        steps: dict[str, tuple[Site, Callable[[], object]]] = {
            "other_list": (other, partial(rows.command, other, rows.LIST)),
            "list": (large, partial(rows.command, large, rows.LIST)),
            "export": (large, partial(rows.command, large, rows.EXPORT)),
            "audit": (large, partial(rows.command, large, rows.AUDIT)),
            "sync": (large, partial(rows.command, large, rows.SYNC)),
            "lone_sync": (empty, partial(rows.command, empty, rows.SYNC)),
            "few_undone": (large, undone[shop.FEW_FAILURES]),
            "many_undone": (large, undone[shop.MANY_FAILURES]),
        }
        growth = len(undone[shop.MANY_FAILURES]()) / len(undone[shop.FEW_FAILURES]())
        for line in rows.EXPORT, rows.AUDIT, rows.SYNC:
            rows.command(empty, line)  # compiles the modules
        rows.command(other, "job list broken/")
        costs: dict[str, list[Cost]] = {name: [] for name in steps}
        for number in range(rounds):
            for name in reversed(steps) if number % 2 else steps:
                site, call = steps[name]
                costs[name].append(site.cost(call))
                _note(f"{name:12} {costs[name][-1]}  (ms of wall, client and nodes)")

    def ratio(name: str, base: str, scale: float = 1) -> dict[str, float]:
        pairs = zip(costs[name], costs[base], strict=True)
        return _cluster.spread([one.cpu_s / two.cpu_s / scale for one, two in pairs])

    return {
        "export_to_list": ratio("export", "list"),
        "audit_to_list": ratio("audit", "list"),
        "sync_to_lone_sync": ratio("sync", "lone_sync"),
        "list_to_other": ratio("list", "other_list"),
        "undone_row_many_to_few": ratio("many_undone", "few_undone", growth),
    }


def _note(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
