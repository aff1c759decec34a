"""Runs every benchmark of a cluster, one after the other, and prints a table.

Small sizes take ten minutes. `--full` takes the sizes that the README speaks of, each herd five
times, and prints what is asked of each figure beside it: about an hour. The JSON lines go to
build/bench.jsonl, and a picture of them to build/bench.html.

    python -m bench [--full] [--only herd,lone]
"""

import argparse
import json
import statistics
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any, TextIO

from bench.scaling import DIMENSIONS

OUTPUT = Path("build/bench.jsonl")
STARTS = Path("build/starts.txt")
PICTURE = Path("build/bench.html")
SIZES = ("jobs", "calls", "kills", "seconds", "teams")


@dataclass(frozen=True)
class Asked:
    """What a figure is to be, at the full size."""

    bound: float
    at_most: bool = True

    def __str__(self) -> str:
        return f"at {'most' if self.at_most else 'least'} {self.bound:g}"

    def holds(self, value: float) -> bool:
        return value <= self.bound if self.at_most else value >= self.bound


def at_least(bound: float) -> Asked:
    return Asked(bound, at_most=False)


@dataclass(frozen=True)
class Measurement:
    """One command, and the figures of it that the table shows.

    Args:
        figures: names as in the JSON line; a slash leads into an object.
        full: its options at the full size; None: not in the full table.
        small: its options otherwise; None: only in the full table.
        times: how often it runs at the full size; medians are shown.
        in_turns: neighbours of which that is said take turns, so that a machine whose speed changes
            meanwhile does not favour one of them. Each is for twice the jobs of the one before.
    """

    name: str
    figures: dict[str, Asked | None]
    full: str | None = ""
    small: str | None = ""
    times: int = 1
    in_turns: bool = False


NONE = Asked(0)
DOUBLING = Asked(2.3)  # times the time for twice the jobs
MIXED: dict[str, Asked | None] = {
    **dict.fromkeys(("runs_per_s", "drained_s", "cpu_us_per_run", "start_lateness_ms")),
    **dict.fromkeys(("lost", "early", "stale_accepted", "elections"), NONE),
    "job_get_ms/max": Asked(250),
}
PUNCTUAL: dict[str, Asked | None] = {
    **dict.fromkeys(("drained_s", "cpu_us_per_run")),
    "urgent/share": Asked(0.05),
    **dict.fromkeys(("ordinary/share", "steady/share"), Asked(0.1)),
    **dict.fromkeys(("lost", "early"), NONE),
}
MEASUREMENTS = [
    Measurement("mixed", MIXED | {"node_bytes_per_job": Asked(2_000)}, full="--jobs 300000"),
    *(
        Measurement("mixed", MIXED, full=options, small=None)
        for options in (
            "--jobs 100000 --firings 3",
            "--jobs 100000 --jitter 60",
            "--jobs 30000 --mix all,fleet",
            "--jobs 30000 --mix uniform",
            "--jobs 30000 --mix sync",
        )
    ),
    Measurement(
        "mixed",
        MIXED | {"elections": Asked(1), "job_get_ms/max": None},
        full="--jobs 30000 --kill-leader",
        small=None,
    ),
    Measurement("punctual", PUNCTUAL, full="--jobs 100000", times=3),
    *(
        Measurement("punctual", PUNCTUAL, full=f"--jobs 100000 {shape}", small=None)
        for shape in (
            "--namespaces 5",
            "--namespaces 5000",
            "--urgent-in-largest",
            "--jitter 20",
            "--kill-leader",
            "--shared-workers",
        )
    ),
    Measurement("scaling", {f"{name}/ratio": Asked(2) for name in DIMENSIONS}, small=None),
    *(
        Measurement(
            "herd",
            {"drained_s": None, "runs_per_s": None, "lost": NONE},
            full=f"--jobs {jobs} --slots 5000",
            small=None,
            times=3,
            in_turns=True,
        )
        for jobs in (75_000, 150_000)
    ),
    Measurement(
        "herd",
        {
            "runs_per_s": at_least(20_000),
            "drained_s": Asked(15),
            "start_lateness_ms": None,
            "cpu_us_per_run": Asked(100),
            "lost": NONE,
            "early": NONE,
            "stale_accepted": NONE,
            "job_get_ms/p99": Asked(100),
            "elections": NONE,
        },
        full="--jobs 300000 --slots 5000",
        times=5,
        in_turns=True,
    ),
    Measurement(
        "herd",
        {"drained_s": None, "runs_per_s": None, "lost": NONE},
        full="--jobs 600000 --slots 5000",
        small=None,
        times=3,
        in_turns=True,
    ),
    Measurement(
        "herd",
        {
            "runs_per_s": None,
            "cpu_us_per_run": None,
            "lost": NONE,
            "early": NONE,
            "stale_accepted": NONE,
        },
        full="--jobs 300000 --slots 5000 --one-off",
        small="--one-off",
    ),
    Measurement(
        "herd",
        {"drained_s": None, "lost": NONE, "stale_accepted": NONE, "calls_again": None},
        full="--jobs 300000 --slots 5000 --kill-leader",
        small="--kill-leader",
    ),
    Measurement(
        "drain",
        {
            "runs_per_s": at_least(20_000),
            "cpu_us_per_run": Asked(100),
            "lost": NONE,
            "stale_accepted": NONE,
        },
        full="--jobs 300000 --slots 5000",
        times=3,
    ),
    Measurement(
        "lone",
        {"start_lateness_ms/p50": Asked(10), "start_lateness_ms/p99": Asked(50), "early": NONE},
        full="--seconds 60",
        times=5,
    ),
    Measurement(
        "steady",
        {
            "start_lateness_ms": None,
            "burst_s": None,
            "at_once_started": None,
            "job_get_ms": None,
            "elections": NONE,
        },
    ),
    Measurement(
        "create",
        {
            "jobs_per_s": at_least(30_000),
            "cpu_us_per_job": None,
            "one_outstanding_ms/p50": Asked(5),
        },
        full="--jobs 300000",
        times=5,
    ),
    Measurement(
        "overload",
        {
            "time_ratio": Asked(12),
            "failed": NONE,
            "succeeded_in_half_the_time": None,
            "slowdown": Asked(5),
        },
        small="--calls 3000 --rounds 1",
    ),
    Measurement(
        "propose",
        {
            "calls_per_s": at_least(6_000),
            "call_ms": None,
            "cpu_us_per_call": None,
            "unary_calls_per_s": None,
        },
        full="--calls 100000",
        times=5,
    ),
    Measurement(
        "idle",
        {
            "cpu_percent_of_a_core": Asked(10),
            "after_storing_percent": None,
            "bytes_per_job": Asked(1_000),
        },
        full="--jobs 1000000 --seconds 30",
    ),
    Measurement("restart", {"serving_after_s": Asked(6)}, full="--jobs 1000000"),
    Measurement(
        "snapshot", {"gap_ms/p99.9": Asked(25), "gap_ms/max": Asked(50)}, full="--jobs 1000000"
    ),
    Measurement(
        "failover",
        {"kill/median_s": None, "kill/worst_s": Asked(2), "lost": NONE},
        full="--teams 2000 --faults kill",
        small="--teams 200 --faults kill",
        times=3,
    ),
    Measurement("soak", {"growth_mb_in_second_half": None, "runs_in_second_half": None}),
    Measurement(
        "raft",
        {
            "commit/1/per_second": at_least(1_000),
            "commit/16/per_second": at_least(12_000),
            "commit/256/per_second": at_least(60_000),
            "commit/1/p50": Asked(2),
            "failover_ms/p50": Asked(1_000),
            "failover_ms/max": Asked(2_500),
        },
        full="--kills 30",
    ),
]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--full", action="store_true", help="the sizes that the README speaks of")
    parser.add_argument("--only", default="", help="names, separated by commas")
    options = parser.parse_args()
    only = {name for name in options.only.split(",") if name}
    OUTPUT.parent.mkdir(exist_ok=True)
    STARTS.unlink(missing_ok=True)
    failed = False
    chosen = [one for one in MEASUREMENTS if not only or one.name in only]
    with OUTPUT.open("w") as output:
        for together in _together(chosen, full=options.full):
            all_found = _measure(together, output, full=options.full)
            for measurement, found in zip(together, all_found, strict=True):
                failed = failed or len(found) < _times(measurement, full=options.full)
                command = _command(measurement, full=options.full)
                _show(command, measurement.figures, found, with_bounds=options.full)
            if len(together) > 1 and all(all_found):
                _show_doubling(all_found)
    _draw()
    sys.exit(failed)


def _together(chosen: list[Measurement], *, full: bool) -> Iterator[list[Measurement]]:
    """The measurements of a table in their order; those that take turns are in one list."""
    shown = [one for one in chosen if (one.full if full else one.small) is not None]
    for _, neighbours in groupby(shown, key=lambda one: one.in_turns or one):
        yield list(neighbours)


def _command(measurement: Measurement, *, full: bool) -> list[str]:
    sizes = measurement.full if full else measurement.small
    assert sizes is not None, f"{measurement.name} is not in this table"
    return [measurement.name, *sizes.split()]


def _times(measurement: Measurement, *, full: bool) -> int:
    return measurement.times if full else 1


def _measure(
    together: list[Measurement], output: TextIO, *, full: bool
) -> list[list[dict[str, Any]]]:
    """What each found, as often as it runs; less often if it failed.

    Written down as soon as it is known: turns take half an hour, and the picture shows the last.
    """
    found: list[list[dict[str, Any]]] = [[] for _ in together]
    for turn in range(max(_times(one, full=full) for one in together)):
        for place, measurement in enumerate(together):
            if turn < _times(measurement, full=full):
                command = _command(measurement, full=full)
                if (one := _run(command)) is None:
                    continue
                found[place].append(one)
                print(json.dumps(one), file=output, flush=True)
                if len(together) > 1:
                    print(f"{' '.join(command)}: turn {turn + 1} is done", file=sys.stderr)
    return found


def _show_doubling(found: list[list[dict[str, Any]]]) -> None:
    """How many times longer each herd took than the one of half its size, in the same turns."""
    turns = min(map(len, found))
    took = [_middle([one["drained_s"] for one in each[:turns]]) for each in found]
    ratios = [round(after / before, 2) for before, after in pairwise(took)]
    kept = DOUBLING.holds(max(ratios))
    said = f"    {'drained_s/times':<26} {', '.join(map(str, ratios))}"
    print(f"twice the jobs\n{said:<66} {DOUBLING}{'' if kept else ': MISSED'}", flush=True)


def _run(command: list[str]) -> dict[str, Any] | None:
    name, *options = command
    starts = ["--starts", str(STARTS)] if name == "herd" and not _is_special(command) else []
    done = subprocess.run(
        [sys.executable, "-m", f"bench.{name}", *options, *starts, "--json"],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if done.returncode:
        return None
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def _is_special(command: list[str]) -> bool:
    """Whether a herd is not one that the picture is of."""
    return "--one-off" in command or "--kill-leader" in command


def _show(
    command: list[str],
    figures: dict[str, Asked | None],
    found: list[dict[str, Any]],
    *,
    with_bounds: bool,
) -> None:
    print(" ".join(command) + (f", {len(found)} times" if len(found) > 1 else ""))
    if not found:
        print("    failed; see above")
        return
    for path, asked in figures.items():
        values = [_at(one, path) for one in found]
        line = f"    {path:<26} {_short(values)}"
        if with_bounds and asked is not None:
            kept = asked.holds(_middle(values))
            line = f"{line:<66} {asked}{'' if kept else ': MISSED'}"
        print(line)
    about = "".join(f"{key} {found[0][key]}, " for key in SIZES if key in found[0])
    loads = [one[key] for one in found for key in ("load_average", "load_average_after")]
    steps = statistics.median(one["calibration_us"] for one in found)
    print(f"    ({about}load average {min(loads)} to {max(loads)}, ", end="")
    print(f"one step of the fixed loop {steps:.3g} us", end="")
    stolen = [one["stolen_percent"] for one in found if "stolen_percent" in one]
    print(f", {max(stolen):g} % of the time stolen at most)" if stolen else ")", flush=True)


def _at(found: dict[str, Any], path: str) -> Any:
    value: Any = found
    for key in path.split("/"):
        value = value[key]
    return value


def _middle(values: list[Any]) -> float:
    return float(statistics.median(values))


def _short(values: list[Any]) -> str:
    """The median of numbers, and where there are several, the least and the most."""
    if isinstance(values[0], dict):
        keys = [key for key in values[0] if all(key in value for value in values)]
        return "  ".join(f"{key} {_middle([value[key] for value in values]):g}" for key in keys)
    if len(values) == 1:
        return str(values[0])
    return f"{_middle(values):g}  ({min(values):g} to {max(values):g})"


def _draw() -> None:
    """The picture: of the herds there are, and of the last one's starts."""
    if not STARTS.exists():
        return
    command = [sys.executable, "-m", "bench.report", str(OUTPUT), "--out", str(PICTURE)]
    subprocess.run([*command, "--starts", str(STARTS)], check=True)


if __name__ == "__main__":
    main()
