"""`tocsin verify`: runs drills in sequence or in parallel, and reports the results.

Standard output gets one line of JSON at the end; everything else goes to standard error. The exit
code is 0 only if every drill completed without a violation. Scenarios that this machine cannot run
are skipped and listed.
"""

import asyncio
import json
import multiprocessing
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from itertools import count, islice, takewhile
from pathlib import Path

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from tocsin import TocsinError
from tocsin._durable import write_files
from tocsin_node.runtime import stopping
from tocsin_node.schedule import use_packaged_zones
from tocsin_node.verify import report
from tocsin_node.verify.cluster import DrillFailed
from tocsin_node.verify.drill import Drill, DrillResult
from tocsin_node.verify.live import LiveDrill, addresses
from tocsin_node.verify.preload import NoCompiler
from tocsin_node.verify.scenarios import SCENARIOS

DEFAULT = ("leader-churn", "worker-frozen", "rolling-restart", "all-down")
BROKEN_SHOWN = 20
LIVE_MINUTES = 1.0


@dataclass(frozen=True)
class Options:
    """The options of `tocsin verify`."""

    seed: int
    scenarios: Sequence[str] = ()
    everything: bool = False
    listing: bool = False
    seeds: int = 1
    at_once: int = 1
    minutes: float | None = None
    live: str = ""
    namespace: str = ""
    json_file: str = ""
    html_file: str = ""
    keep: bool = False


@dataclass(frozen=True)
class Task:
    """A drill to run."""

    name: str
    seed: int
    keep: bool
    parallel: bool


@dataclass(frozen=True)
class NotRun:
    """A drill without a result, and why. `skipped` means that this machine cannot run it."""

    task: Task
    why: str
    skipped: bool = False

    def __str__(self) -> str:
        return f"{self.task.name}, seed {self.task.seed}: {self.why}"


def main(options: Options) -> int:
    """Runs the scenarios, and returns the exit code."""
    console = _console()
    if options.listing:
        _list(console)
        return 0
    if options.live:
        return _live(options, console)
    found: list[DrillResult | NotRun] = []
    began = time.monotonic()
    tasks, left_s = _plan(options, found, console)
    at_once = options.at_once
    holding = _in_parallel(iter(tasks), at_once) if at_once > 1 else map(_run_task, tasks)
    try:
        with stopping.interruptible():
            for each in holding:
                found.append(each)
                took = f"after {(time.monotonic() - began) / 60:.0f} minutes"
                console.print(
                    f"[bold]{len(found)} done[/bold] {took}, about {left_s() / 60:.0f} minutes left"
                )
    except KeyboardInterrupt:
        console.print("interrupted; results so far:")
        if not options.minutes:
            done = {(_name(each), _seed(each)) for each in found}
            found += [NotRun(t, "interrupted") for t in tasks if (t.name, t.seed) not in done]
    # Parallel drills finish out of order.
    found.sort(key=lambda each: list(SCENARIOS).index(_name(each)))
    return _finish(found, options, console, took_s=time.monotonic() - began)


def _plan(
    options: Options, found: Sequence[DrillResult | NotRun], console: Console
) -> tuple[Iterable[Task], Callable[[], float]]:
    """Returns the drills to run, and a function that estimates the seconds left.

    Args:
        found: the results so far, to which the caller appends.
    """
    names = list(SCENARIOS) if options.everything else options.scenarios or DEFAULT
    began = time.monotonic()

    def task(name: str, seed: int) -> Task:
        return Task(name, seed, options.keep, options.at_once > 1)

    if options.minutes:
        ends = began + options.minutes * 60

        def goes_on(_: Task) -> bool:
            """True until the time is up, unless no scenario can run on this machine."""
            can = len(found) < len(names) or any(isinstance(each, DrillResult) for each in found)
            return can and time.monotonic() < ends

        console.print(f"running for {options.minutes:g} minutes, starting with seed {options.seed}")
        endless = (task(name, seed) for seed in count(options.seed) for name in names)
        return takewhile(goes_on, endless), lambda: max(ends - time.monotonic(), 0)

    seeds = range(options.seed, options.seed + options.seeds)
    console.print(f"seeds {', '.join(map(str, seeds))} (repeat with --seed {options.seed})")
    tasks = [task(name, seed) for seed in seeds for name in names]
    if options.at_once > 1:  # longest first, so that the last ones finish together
        tasks.sort(key=lambda each: SCENARIOS[each.name].seconds, reverse=True)
    whole = sum(SCENARIOS[each.name].seconds for each in tasks)

    def left_s() -> float:
        done = sum(SCENARIOS[_name(each)].seconds for each in found)
        return (time.monotonic() - began) * (whole - done) / done

    return tasks, left_s


def _in_parallel(tasks: Iterator[Task], at_once: int) -> Iterator[DrillResult | NotRun]:
    """Runs each drill in its own process, so that their clients do not delay each other."""
    spawning = multiprocessing.get_context("spawn")
    theirs, ours = spawning.Pipe(duplex=False)
    pool = ProcessPoolExecutor(
        at_once, spawning, stopping.follow_parent, (theirs,), max_tasks_per_child=1
    )
    held: set[Future[DrillResult | NotRun]] = set()
    try:
        while True:
            held.update(pool.submit(_run_task, task) for task in islice(tasks, at_once - len(held)))
            if not held:
                return
            done, held = wait(held, return_when=FIRST_COMPLETED)
            for each in done:
                yield each.result()
    finally:
        ours.close()  # stops the drills that are still running
        pool.shutdown(wait=True, cancel_futures=True)
        theirs.close()


def _run_task(task: Task) -> DrillResult | NotRun:
    """Runs one drill. Returns its result, or why there is none."""
    use_packaged_zones()
    scenario = SCENARIOS[task.name]
    console = _console()
    who = f"{task.name} {task.seed}: " if task.parallel else ""
    console.print(f"[bold]{task.name}[/bold], seed {task.seed}: {scenario.summary}")
    missing = scenario.missing() if scenario.missing is not None else ""
    if missing:
        console.print(f"[yellow]skipped:[/yellow] {who}{escape(missing)}")
        return NotRun(task, missing, skipped=True)
    return _report(task, console, who, partial(scenario.drill or Drill, scenario, task.seed))


def _report(
    task: Task,
    console: Console,
    who: str,
    make: Callable[[Path, Callable[[str], None]], Drill],
) -> DrillResult | NotRun:
    """Runs a drill in a temporary folder, which is kept after a failure or with --keep."""
    folder = Path(tempfile.mkdtemp(prefix=f"tocsin-verify-{task.name}-"))
    began = time.monotonic()

    def say(text: str) -> None:
        console.print(f"[dim]{time.monotonic() - began:5.1f} s[/dim]  {who}{text}")

    try:
        held = stopping.run(make(folder, say).run())
    except (DrillFailed, NoCompiler) as failure:
        console.print(f"[red]could not run:[/red] {who}{escape(str(failure))}")
        console.print(f"logs are kept in {folder}")
        return NotRun(task, str(failure).splitlines()[0])
    for broken in held.verdict.broken[:BROKEN_SHOWN]:
        console.print(f"[red]failed:[/red] {who}{escape(str(broken))}")
    counted = ", ".join(f"{key} {value}" for key, value in held.verdict.counted.items())
    say(f"{'[green]passed[/green]' if held.verdict.ok else '[red]failed[/red]'}: {counted}")
    if held.verdict.ok and not task.keep:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        console.print(f"data and logs are kept in {folder}")
    return held


def _live(options: Options, console: Console) -> int:
    """Runs a drill on an existing cluster, inside one new namespace."""
    use_packaged_zones()
    namespace = options.namespace or f"verify-{secrets.token_hex(4)}"
    seconds = (options.minutes or LIVE_MINUTES) * 60
    began = time.monotonic()
    found: list[DrillResult | NotRun] = []
    try:
        everybody = asyncio.run(addresses(options.live))
        console.print(f"[bold]live[/bold] at {everybody}, in the namespace {namespace}")
        task = Task("live", options.seed, options.keep, parallel=False)
        make = partial(_live_drill, everybody, options.seed, namespace, seconds)
        found.append(_report(task, console, "", make))
    except KeyboardInterrupt:
        console.print("interrupted; nothing was checked")
    except TocsinError as error:
        console.print(f"[red]could not run:[/red] {escape(str(error))}")
    return _finish(found, options, console, took_s=time.monotonic() - began)


def _live_drill(  # noqa: PLR0917  # what is known first comes first
    address: str,
    seed: int,
    namespace: str,
    seconds: float,
    folder: Path,
    say: Callable[[str], None],
) -> Drill:
    return LiveDrill(address, seed, folder, say, namespace, seconds)


def _finish(
    found: Sequence[DrillResult | NotRun],
    options: Options,
    console: Console,
    *,
    took_s: float,
) -> int:
    drills = [each for each in found if isinstance(each, DrillResult)]
    skipped = [each for each in found if isinstance(each, NotRun) and each.skipped]
    failed = [each for each in found if isinstance(each, NotRun) and not each.skipped]
    if drills:
        show(drills, console)
    not_held = [f"skipped: {each}" for each in skipped]
    not_held += [f"could not run: {each}" for each in failed]
    for why in not_held:
        console.print(f"[yellow]{escape(why)}[/yellow]")
    console.print(
        f"tests: {len(drills)} run in {took_s / 60:.1f} minutes, {len(skipped)} skipped,"
        f" {len(failed)} could not run"
    )
    everything = report.as_json(drills) | {
        "not_held": list(map(str, failed)),
        "skipped": list(map(str, skipped)),
        "duration_s": round(took_s),
    }
    ok = everything["ok"] = bool(drills) and everything["ok"] and not failed
    write_reports(drills, everything, not_held, options, console)
    kept = ("occurrences", "broken", "not_held", "skipped", "duration_s")
    brief = {key: everything[key] for key in kept}
    print(json.dumps({"drills": len(drills), **brief, "ok": ok}), flush=True)
    return 0 if ok else 1


def show(drills: Sequence[DrillResult], console: Console) -> None:
    """Prints the result tables, within 80 columns."""
    for verdict, what in report.rule_table(drills)[1:]:
        colour = "green" if verdict == "passed" else "red"
        console.print(f"[{colour}]{verdict}[/{colour}]  {escape(what)}")
    console.print()
    console.print(_table(report.table(drills), right=range(1, 8)))
    console.print(f"[dim]{report.UNITS}[/dim]")
    by_fault = report.fault_table(drills)
    if len(by_fault) > 1:
        console.print()
        console.print(_table([row[:4] for row in by_fault], right=range(1, 4)))
        console.print(f"[dim]{report.FAULT_UNITS}[/dim]")
        for kind, _, _, _, asked, verdict in by_fault[1:]:
            if asked:
                console.print(f"{kind}: target of at most {asked}: {verdict}")


def write_reports(
    drills: Sequence[DrillResult],
    everything: dict[str, object],
    not_held: Sequence[str],
    options: Options,
    console: Console,
) -> None:
    """Writes the JSON and HTML reports, if they were requested."""
    if options.json_file:
        write_files({Path(options.json_file): json.dumps(everything, indent=1).encode() + b"\n"})
    if options.html_file:
        write_files({Path(options.html_file): report.as_html(drills, not_held).encode()})
        console.print(f"wrote the report to {options.html_file}")


def _table(rows: Sequence[Sequence[str]], *, right: Sequence[int]) -> Table:
    titles, *others = rows
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), pad_edge=False)
    for number, title in enumerate(titles):
        table.add_column(title, justify="right" if number in right else "left", no_wrap=True)
    for row in others:
        table.add_row(*row)
    return table


def _list(console: Console) -> None:
    table = Table("scenario", "description")
    for scenario in SCENARIOS.values():
        table.add_row(scenario.name, scenario.summary)
    console.print(table)


def _console() -> Console:
    return Console(stderr=True, highlight=False, soft_wrap=True)


def _name(each: DrillResult | NotRun) -> str:
    return each.scenario.name if isinstance(each, DrillResult) else each.task.name


def _seed(each: DrillResult | NotRun) -> int:
    return each.seed if isinstance(each, DrillResult) else each.task.seed
