"""Other queues and this project on the same work, in one sitting: what comes out, and the ratio.

No-op jobs, two worker processes. *Drain*: N jobs are due and wait, then the workers come; the clock
runs from the first start to the last acknowledgement that the store shows. *Herd*: M jobs are due
at one instant, and the workers wait for it; lateness is start less due time. CPU is that of all
servers and workers. graphile-worker runs with its fast preset on PostgreSQL with fsync, Celery with
acks_late on Redis that syncs once a second. This project runs as in bench.drain and bench.herd:
three nodes, each syncing before it acknowledges.

*Mixed* is the herd of bench.mixed. graphile-worker gets the same payloads, task names, priorities
and failures. It has no namespaces, limits or stored results, and its named queues run serially, so
those are left out. It polls every 100 ms and skips its retry backoff, to avoid idle time.

Each round runs the mixed herd on one and three nodes, and on PostgreSQL with no and two standbys.
bench/README.md explains the comparisons.

*Ordinary* is the plain function of bench.ordinary, in one worker with 8 slots. Each system gets
enough jobs for five seconds, because polling and warming up dominate a shorter herd.
graphile-worker has its default batching and polls every 100 ms. Celery's Redis syncs each write.
Tocsin prefetches by default. graphile-worker does not, so it also runs with its fast preset.

    make bench-peers [SIZES='--mixed 100000 --rounds 5 --own 0']
"""

import argparse
import functools
import json
import math
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench._cluster import report, spread, summary, surroundings
from bench._workload import FAILS_EVERY, Workload
from bench.mixed import run_once
from bench.ordinary import run_once as run_ordinary
from bench.peers._servers import (
    MODULES,
    PYTHON,
    Missing,
    Processes,
    postgres,
    redis,
    scratch,
    until_durable,
)

HERE = Path(__file__).parent
WORKERS = 2
SLOTS = 8  # of an ordinary worker
PATIENCE_S = 600.0
# Lower bounds for the jobs that a peer stores in a second.
GRAPHILE_PER_S, CELERY_PER_S, CELERY_SYNCED_PER_S = 8_000, 700, 200
LEAD_S = 6.0
MARGIN = 1.3  # on the jobs of a herd that is repeated because it was too short
POLL_S, LAST_POLL_S = 0.1, 0.02  # the second as for Tocsin, once the end is near
NODES = {"tocsin_1": 1, "tocsin_3": 3}
# The standbys, and each worker's slots: those of the fast preset, or as many as in bench.mixed.
GRAPHILES = {"graphile_1": (0, 0), "graphile_3": (2, 0), "graphile_3_wide": (2, 2_000)}
ORDER = ("tocsin_1", "graphile_1", "graphile_3", "tocsin_3", "graphile_3_wide")
ROWS = (
    ("tocsin_3", "graphile_1"),
    ("tocsin_1", "graphile_1"),
    ("tocsin_3", "graphile_3"),
    ("tocsin_3", "graphile_3_wide"),
)
ORDINARY_ROWS = (
    ("tocsin", "graphile"),
    ("tocsin", "celery"),
    ("tocsin", "celery_durable"),
    ("tocsin", "graphile_fast"),
)
JOBS_TABLE = "graphile_worker._private_jobs"
SKIP_BACKOFF = f"UPDATE {JOBS_TABLE} SET run_at = now() WHERE run_at > now() AND locked_at IS NULL"  # noqa: S608

Notes = list[tuple[int, float, float]]  # number, due and start in seconds


@dataclass(frozen=True)
class Peer:
    """How one queue is used.

    Attributes:
        enqueue: takes so many jobs that are due at an instant, in seconds; returns seconds taken.
        until_empty: waits until the store holds no job.
        work: starts a worker, and returns what ends it and reads its notes.
        per_s: jobs that it surely takes in a second.
    """

    processes: Processes
    enqueue: Callable[[int, float], float]
    until_empty: Callable[[], None]
    work: Callable[[int], Callable[[], Notes]]
    per_s: int


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--graphile", type=int, default=50_000, help="jobs; 0: leave it out")
    parser.add_argument("--celery", type=int, default=10_000, help="jobs; 0: leave it out")
    parser.add_argument("--own", type=int, default=50_000, help="uniform jobs; 0: leave them out")
    parser.add_argument("--mixed", type=int, default=50_000, help="mixed jobs; 0: leave them out")
    parser.add_argument("--ordinary", type=int, default=2_000, help="least jobs; 0: leave out")
    parser.add_argument("--seconds", type=float, default=5, help="least time of an ordinary herd")
    parser.add_argument("--rounds", type=int, default=3, help="of the mixed and ordinary herds")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    counts = options.graphile, options.celery, options.own, options.mixed, options.ordinary
    if options.rounds < 1 or min(counts) < 0 or not 0 <= options.seconds <= 60:
        parser.error("--rounds must be at least 1, job counts at least 0, and --seconds 0 to 60")
    # As on Ctrl-C, stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    found: dict[str, Any] = {"bench": "peers", **surroundings()}
    if options.ordinary:
        found["ordinary"] = ordinary(options.ordinary, options.seconds, options.rounds)
    if options.mixed:
        found |= mixed(options.mixed, options.rounds)
    if options.own:
        found |= uniform(options)
    report(found, as_json=options.json)


def ordinary(least_jobs: int, least_s: float, rounds: int) -> dict[str, Any]:
    """Plain functions on 8 slots: three nodes against each peer's single server, in turns."""

    def own(jobs: int) -> dict[str, Any]:
        found = run_ordinary(f"function:1x{SLOTS}", jobs)
        took_s = jobs / found["runs_per_s"]
        return {"jobs_per_s": jobs / took_s, "drained_s": took_s, "cpu_us_per_job": found["all_us"]}

    def peer(make: Callable[..., Any], **settings: bool) -> Callable[[int], dict[str, Any]]:
        return lambda jobs: herd(functools.partial(make, slots=SLOTS, **settings), jobs, workers=1)

    systems = {
        "tocsin": own,
        "graphile": peer(graphile),
        "graphile_fast": peer(graphile, fast=True),
        "celery": peer(celery, defaults=True),
        "celery_durable": peer(celery),
    }
    counts = dict.fromkeys(systems, least_jobs)
    results: dict[str, list[dict[str, Any]]] = {name: [] for name in systems}
    missing = {}
    for number in range(rounds):
        for name in reversed(systems) if number % 2 else systems:
            try:
                result = long_enough(systems[name], counts[name], least_s)
            except Missing as error:
                missing[f"{name}_missing"] = str(error)
                continue
            print(f"round {number + 1}, {name}: {json.dumps(result)}", file=sys.stderr, flush=True)
            counts[name] = result["jobs"]
            results[name].append(result)
    return {"jobs": counts, **compare(results, ORDINARY_ROWS), **missing}


def long_enough(run: Callable[[int], dict[str, Any]], jobs: int, least_s: float) -> dict[str, Any]:
    """Repeats a herd with more jobs until it lasts long enough, and returns that last result."""
    while True:
        result = run(jobs)
        if result.get("lost"):
            raise RuntimeError(f"jobs were lost: {result}")
        if result["drained_s"] >= least_s:
            return {"jobs": jobs, **result}
        jobs = math.ceil(result["jobs_per_s"] * least_s * MARGIN)


def mixed(jobs: int, rounds: int) -> dict[str, Any]:
    """Runs the systems in turns. Every other round reverses their order, to cancel drift."""
    results: dict[str, list[dict[str, Any]]] = {name: [] for name in ORDER}
    store_s = dict.fromkeys(NODES, 0.0)
    missing = {}
    for number in range(rounds):
        for name in reversed(ORDER) if number % 2 else ORDER:
            if name in NODES:
                own = run_once(f"--jobs={jobs}", f"--nodes={NODES[name]}", store_s=store_s[name])
                store_s[name] = 1.25 * own["stored_s"]
                result = _own_figures(own, with_lateness=True)
            else:
                try:
                    peer = functools.partial(graphile, jobs, *GRAPHILES[name], fast=True)
                    result = herd(peer, jobs)
                except Missing as error:
                    missing = {"missing": str(error)}
                    continue
            print(f"round {number + 1}, {name}: {json.dumps(result)}", file=sys.stderr, flush=True)
            if result["lost"] or result["early"]:
                raise RuntimeError(f"{name} lost jobs or started them early")
            results[name].append(result)
    return {"mixed_jobs": jobs, "rounds": rounds, **compare(results), **missing}


def compare(
    results: dict[str, list[dict[str, Any]]], rows: Sequence[tuple[str, str]] = ROWS
) -> dict[str, Any]:
    """Each system's medians, and for each row the median and range of the ratios within rounds."""
    found: dict[str, Any] = {
        name: {
            figure: round(statistics.median(result[figure] for result in rounds), 2)
            for figure in ("jobs_per_s", "drained_s", "cpu_us_per_job")
        }
        for name, rounds in results.items()
        if rounds
    }
    for own, peer in rows:
        if pairs := list(zip(results[own], results.get(peer, ()), strict=False)):
            found[f"{own}/{peer}"] = {
                figure: spread([ours[figure] / theirs[figure] for ours, theirs in pairs])
                for figure in ("jobs_per_s", "cpu_us_per_job")
            }
    return found


def uniform(options: argparse.Namespace) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, make, jobs in (
        ("graphile", graphile, options.graphile),
        ("celery", celery, options.celery),
    ):
        if not jobs:
            continue
        try:
            found[name] = {"jobs": jobs, "drain": drain(make, jobs), "herd": herd(make, jobs)}
        except Missing as error:
            found[name] = {"missing": str(error)}
    own = {"drain": _own("drain", options.own), "herd": _own("herd", options.own)}
    found["own"] = {"jobs": options.own, **own}
    found["own_to"] = {
        name: {
            what: round(own[what]["jobs_per_s"] / found[name][what]["jobs_per_s"], 2)
            for what in ("drain", "herd")
        }
        for name in ("graphile", "celery")
        if "drain" in found.get(name, ())
    }
    return found


def drain(make: Callable[[], Any], jobs: int) -> dict[str, Any]:
    with make() as peer:
        taken_s = peer.enqueue(jobs, time.time() - 1)
        before_s = peer.processes.cpu_s()
        ends = [peer.work(number) for number in range(WORKERS)]
        peer.until_empty()
        ended_s = time.time()
        cpu_s = peer.processes.cpu_s() - before_s
        notes = [note for end in ends for note in end()]
        began_s = min(start_s for _, _, start_s in notes)
        return {
            "enqueued_per_s": round(jobs / taken_s),
            **_outcome(notes, jobs, ended_s - began_s, cpu_s),
        }


def herd(make: Callable[[], Any], jobs: int, workers: int = WORKERS) -> dict[str, Any]:
    with make() as peer:
        due_s = float(int(time.time() + LEAD_S + jobs / peer.per_s))
        ends = [peer.work(number) for number in range(workers)]
        peer.enqueue(jobs, due_s)
        if time.time() > due_s - 1:
            raise RuntimeError(f"taking {jobs} jobs took too long; they are due already")
        time.sleep(max(0.0, due_s - 0.5 - time.time()))
        before_s = peer.processes.cpu_s()
        peer.until_empty()
        ended_s = time.time()
        cpu_s = peer.processes.cpu_s() - before_s
        notes = [note for end in ends for note in end()]
        late = summary((start_s - at_s) * 1_000 for _, at_s, start_s in notes)
        return {**_outcome(notes, jobs, ended_s - due_s, cpu_s), "start_lateness_ms": late}


def _poll_while(left: Callable[[], bool], every_s: float = POLL_S) -> None:
    end = time.monotonic() + PATIENCE_S
    while left():
        if time.monotonic() > end:
            raise TimeoutError("the queue was not worked off")
        time.sleep(every_s)


def _outcome(notes: Notes, jobs: int, took_s: float, cpu_s: float) -> dict[str, Any]:
    return {
        "jobs_per_s": round(jobs / took_s),
        "drained_s": round(took_s, 2),
        "cpu_us_per_job": round(cpu_s * 1e6 / jobs, 1),
        "lost": jobs - len({number for number, _, _ in notes}),
        "early": sum(start_s < due_s for _, due_s, start_s in notes),
    }


@contextmanager
def graphile(
    mixed_jobs: int = 0, standbys: int = 0, slots: int = 0, *, fast: bool = False
) -> Iterator[Peer]:
    """With `slots`, a worker has its default batching instead of the fast preset, unless `fast`."""
    import psycopg  # noqa: PLC0415 -- a tool of the tests, not of the project

    node = shutil.which("node")
    if node is None or not MODULES.exists():
        raise Missing("run make bench-peers, with Node installed")
    with scratch() as (folder, processes):
        uri = postgres(folder, processes, standbys)
        program = MODULES.parent / "graphile.mjs"
        shutil.copy(HERE / "graphile.mjs", program)
        subprocess.run([node, program, "migrate", uri], check=True, capture_output=True)
        plan = [_write_mixed(folder, mixed_jobs)] if mixed_jobs else []

        def enqueue(count: int, due_s: float) -> float:
            words = [node, program, "enqueue", uri, str(count), str(int(due_s * 1_000)), *plan]
            done = subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True)
            # Autovacuum would have done this for jobs that were stored long before their time.
            watching.execute(f"VACUUM ANALYZE {JOBS_TABLE}")
            until_durable(uri, standbys)
            return float(done.stdout)

        def work(number: int) -> Callable[[], Notes]:
            notes, log = folder / f"w{number}.json", folder / f"w{number}.log"
            env = {"NO_LOG_SUCCESS": "1", "PEER_SLOTS": str(slots), "PEER_FAST": "1" * fast}
            started = processes.start([node, program, "work", uri, notes, *plan], log, env=env)

            def end() -> Notes:
                processes.end(started)
                return [
                    (n, due / 1_000, at / 1_000) for n, due, at in json.loads(notes.read_text())
                ]

            return end

        with psycopg.connect(uri, autocommit=True) as watching:

            def any_job(condition: str) -> bool:
                query = f"SELECT EXISTS (SELECT 1 FROM {JOBS_TABLE} WHERE {condition})"  # noqa: S608
                return watching.execute(query).fetchone() == (True,)

            def left_without_backoff() -> bool:
                if mixed_jobs:
                    watching.execute(SKIP_BACKOFF)
                return any_job("true")

            def until_empty() -> None:
                # These queries cost the peer CPU, so they are rare until all jobs are fetched.
                _poll_while(lambda: any_job("attempts = 0"))
                _poll_while(left_without_backoff, LAST_POLL_S)

            yield Peer(processes, enqueue, until_empty, work, GRAPHILE_PER_S)
            until_durable(uri, standbys)  # no standby dropped out


def _write_mixed(folder: Path, count: int) -> Path:
    """Writes the mixed workload for graphile.mjs, where a lower priority runs first."""
    workload = Workload()
    jobs = [
        {
            "identifier": job.handler,
            "payload": json.loads(job.payload),
            "priority": -(job.priority or 0),
            "maxAttempts": job.retry_policy and job.retry_policy.max_attempts,
        }
        for job in workload.jobs(count, [int(time.time())])
    ]
    tasks = {"names": workload.handler_names(), "failsEvery": FAILS_EVERY}
    (folder / "jobs.json").write_text(json.dumps(jobs))
    (folder / "tasks.json").write_text(json.dumps(tasks))
    return folder


@contextmanager
def celery(slots: int = 0, *, defaults: bool = False) -> Iterator[Peer]:
    """With `slots`, a worker has that many processes, and Redis syncs each write.

    With `defaults`, Celery acknowledges a task before it runs, and Redis keeps no log.
    """
    with scratch() as (folder, processes):
        sync = "always" if slots else "everysec"
        broker = redis(folder, processes, None if defaults else sync)
        env = {"PEER_BROKER": broker, "PEER_DEFAULTS": "yes" * defaults, "PYTHONPATH": str(HERE)}

        def call(*words: object) -> float:
            command = [PYTHON, HERE / "celery_tasks.py", *map(str, words)]
            done = subprocess.run(
                command, check=True, stdout=subprocess.PIPE, text=True, env={**env}
            )
            return float(done.stdout)

        def work(number: int) -> Callable[[], Notes]:
            notes = folder / f"w{number}.notes"
            notes.touch()
            words = ["-m", "celery", "-A", "celery_tasks", "worker", "-P", "prefork"]
            words += ["-c", str(slots or 1)]
            quiet = ["--loglevel=ERROR", "--without-gossip", "--without-mingle", "-n", f"w{number}"]
            started = processes.start(
                [PYTHON, *words, *quiet],
                folder / f"w{number}.log",
                env={**env, "PEER_NOTES": str(notes)},
            )

            def end() -> Notes:
                processes.end(started)
                lines = (line.split() for line in notes.read_text().splitlines())
                return [(int(n), float(due), float(at)) for n, due, at in lines]

            return end

        def until_empty() -> None:
            call("wait")

        yield Peer(
            processes,
            lambda count, due_s: call("enqueue", count, due_s),
            until_empty,
            work,
            CELERY_SYNCED_PER_S if slots and not defaults else CELERY_PER_S,
        )


def _own(what: str, jobs: int) -> dict[str, Any]:
    words = ["-m", f"bench.{what}", "--jobs", str(jobs), "--slots", "5000", "--json"]
    # On a signal, `subprocess.run` would kill it before it has stopped its nodes.
    with subprocess.Popen([sys.executable, *words], stdout=subprocess.PIPE, text=True) as done:
        output, _ = done.communicate()
    if done.returncode:
        raise RuntimeError(f"bench.{what} failed: {output}")
    return _own_figures(json.loads(output.splitlines()[-1]), with_lateness=what == "herd")


def _own_figures(found: dict[str, Any], *, with_lateness: bool) -> dict[str, Any]:
    return {
        "jobs_per_s": found["runs_per_s"],
        "drained_s": found["drained_s"],
        "cpu_us_per_job": found["cpu_us_per_run"],
        "lost": found["lost"],
        "early": found["early"],
        **({"start_lateness_ms": found["start_lateness_ms"]} if with_lateness else {}),
    }


if __name__ == "__main__":
    main()
