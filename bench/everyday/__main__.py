"""What an application pays every day: single triggers, results, sparse load, chains and imports.

Each round starts every system anew, in alternating order, and each ratio is taken within a round.
Every figure is a cost, so a ratio above 1 means that this checkout is worse. bench/README.md
explains the systems and the paths.

    python -m bench.everyday [--peers NAME ...] [--paths NAME ...] [--against VERSION] [--rounds 3]
"""

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from functools import partial
from statistics import median
from typing import Any, NamedTuple

from bench import _cluster
from bench.everyday import systems
from bench.everyday.paths import PATHS, warm_up
from bench.everyday.sites import Figures, Site
from bench.peers._servers import Missing

OWN = "tocsin"
# These parts of `all_cpu_ms` are printed only with `--parties`.
PARTIES = ("client_cpu_ms", "servers_cpu_ms", "leader_cpu_ms", "worker_cpu_ms")


class System(NamedTuple):
    start: Callable[[], AbstractContextManager[Site]]
    paths: Collection[str] = PATHS.keys()


# No peer spreads scheduled runs, so Tocsin's are compared with its triggers at the same rate.
STAND_INS = {"jitter": "sparse"}
PEERS = {
    "celery": System(systems.celery, PATHS.keys() - STAND_INS),
    "procrastinate": System(systems.procrastinate, PATHS.keys() - STAND_INS),
    "floor": System(systems.floor, {"sparse", "loop"}),
}

type Round = dict[str, Figures]  # by path


def main() -> None:
    options = _options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    for name in list(os.environ):
        if name.startswith(("TOCSIN_", "CELERY_")):  # They could name the caller's own servers.
            del os.environ[name]
    chosen = {OWN: System(systems.tocsin)}
    if options.against:
        chosen["other"] = System(partial(systems.tocsin, options.against))
    chosen |= {name: PEERS[name] for name in options.peers}
    found: dict[str, Any] = {"bench": "everyday", "rounds": options.rounds}
    found |= _cluster.surroundings()
    results: dict[str, list[Round]] = {name: [] for name in chosen}
    for number in range(options.rounds):
        for name in reversed(chosen) if number % 2 else chosen:
            began_s = time.monotonic()
            try:
                results[name].append(measure(chosen[name], options.paths, options.scale))
            except Missing as error:
                sys.exit(f"{name} cannot run: {error}")
            took_s = time.monotonic() - began_s
            print(f"round {number + 1}, {name}: {took_s:.0f} s", file=sys.stderr, flush=True)
    rows = compare(results)
    if options.json:
        found["figures"] = rows
    else:
        _print_table(rows, list(chosen), has_parties=options.parties)
    _cluster.report(found, as_json=options.json)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--peers", nargs="*", choices=PEERS, help="all, or none with --against")
    parser.add_argument("--paths", nargs="+", choices=PATHS, default=list(PATHS))
    parser.add_argument("--against", metavar="VERSION", help="a commit or checkout to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1, help="multiplies each path's runs")
    parser.add_argument("--parties", action="store_true", help="also print each party's CPU")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if options.rounds < 1 or not 0.1 <= options.scale <= 10:
        parser.error("--rounds must be at least 1, and --scale from 0.1 to 10")
    if options.peers is None:
        options.peers = [] if options.against else list(PEERS)
    return options


def measure(system: System, paths: Collection[str], scale: float) -> Round:
    """Starts a system, and measures those of the paths that it has, or has a stand-in for."""
    sources = {path: path if path in system.paths else STAND_INS.get(path) for path in paths}
    needed = [path for path in PATHS if path in system.paths and path in sources.values()]
    if not needed:
        return {}
    with system.start() as site:
        warm_up(site)
        measured = {path: PATHS[path](site, scale) for path in needed}
        site.stop_clients()
    return {path: measured[sources[path]] for path in PATHS if sources.get(path) in measured}


def compare(results: dict[str, list[Round]]) -> dict[str, dict[str, Any]]:
    """For each figure, every system's median, and the spread of Tocsin's ratios to the others."""
    rows = {}
    for path, figures in results[OWN][0].items():
        for figure in figures:
            series = {
                name: [each[path][figure] for each in rounds]
                for name, rounds in results.items()
                if path in rounds[0]
            }
            row: dict[str, Any] = {name: round(median(costs), 3) for name, costs in series.items()}
            own = series.pop(OWN)
            for name, costs in series.items():
                if min(costs) > 0:  # A party can have used no CPU at all.
                    ratios = [ours / theirs for ours, theirs in zip(own, costs, strict=True)]
                    row[f"{OWN}/{name}"] = _cluster.spread(ratios)
            rows[f"{path}.{figure}"] = row
    return rows


def _print_table(rows: dict[str, dict[str, Any]], names: list[str], *, has_parties: bool) -> None:
    others = names[1:]
    print(f"{'':26}{OWN:>9}" + "".join(f"{name:>15}  {'ratio (range)':22}" for name in others))
    for figure, row in rows.items():
        if has_parties or not figure.endswith(PARTIES):
            cells = "".join(_cell(row, name) for name in others)
            print(f"{figure:26}{row[OWN]:9.2f}{cells}".rstrip())


def _cell(row: dict[str, Any], name: str) -> str:
    cost = f"{row[name]:.2f}" if name in row else "-"
    ratios = row.get(f"{OWN}/{name}")
    spread = "{median:.2f} ({min:.2f} to {max:.2f})".format(**ratios) if ratios else ""
    return f"{cost:>15}  {spread:22}"


if __name__ == "__main__":
    main()
