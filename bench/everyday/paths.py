"""The paths that are measured. Each returns its times, and each party's CPU time for one run.

`scale` multiplies the number of runs. A path ends when all of its runs have started, and a moment
has passed for their reports.
"""

import itertools
import math
import resource
import time
from collections.abc import Callable
from statistics import median

from bench.everyday.apps import CHAIN_LENGTH, PATIENCE_S
from bench.everyday.sites import Figures, Site

SPARSE_PER_S = 28
SPARSE_S = 3
ASKED = 20
LOOPED_MAX = 5_000
LOOP_S = 1.5
THREADS = 8
BULK = 2_000
WAITERS = 50
CHAINS = 8
REPORTS_S = 0.05
ARCHIVE_S = 1.5  # until earlier runs are archived
DISCONNECT_S = 0.5  # A PostgreSQL process that exits during a path takes its CPU time with it.
IDLE_S = 2.0
SCHEDULE_LEAD_S = 2


def warm_up(site: Site) -> None:
    """Opens the connections, and lets the worker start its threads or processes."""
    site.start_producer("producer")
    _produce(site, "loop", 1, 1, PATIENCE_S)
    _produce(site, "loop", 5 * THREADS, THREADS, PATIENCE_S)
    if site.worker:
        _produce(site, "ask", 2)
    time.sleep(ARCHIVE_S)


def importing(site: Site, scale: float) -> Figures:
    """The producer has already compiled the modules that these new processes import."""
    load = f"import {site.app} as app"
    found = {
        "cpu_ms": _command_cpu_ms(site, load),
        "and_trigger_cpu_ms": _command_cpu_ms(site, f"{load}; app.connect(); app.send(0)"),
    }
    site.until_started(1)
    time.sleep(ARCHIVE_S)
    return found


def idle(site: Site, scale: float) -> Figures:
    """CPU time for each second, instead of each run."""
    before = site.cpu_ms()
    time.sleep(IDLE_S * scale)
    return _cpu_since(site, before, IDLE_S * scale)


def result(site: Site, scale: float) -> Figures:
    return _produce(site, "ask", math.ceil(ASKED * scale))


def sparse(site: Site, scale: float) -> Figures:
    return _produce(site, "sparse", math.ceil(SPARSE_PER_S * SPARSE_S * scale), SPARSE_PER_S)


def loop(site: Site, scale: float) -> Figures:
    return _produce(site, "loop", LOOPED_MAX, 1, LOOP_S * scale)


def threads(site: Site, scale: float) -> Figures:
    return _produce(site, "loop", LOOPED_MAX, THREADS, LOOP_S / 2 * scale)


def many(site: Site, scale: float) -> Figures:
    time.sleep(ARCHIVE_S)  # A faster loop leaves more runs to archive, which would count here.
    return _produce(site, "many", math.ceil(BULK * scale))


def waiters(site: Site, scale: float) -> Figures:
    site.start_producer("waiters")
    site.produce("start_waiting", WAITERS, producer="waiters")
    found = sparse(site, scale / 2)
    site.stop_producer("waiters")
    time.sleep(DISCONNECT_S)
    return found


def jitter(site: Site, scale: float) -> Figures:
    window_s = math.ceil(SPARSE_S * scale)
    count = SPARSE_PER_S * window_s
    due_s = int(time.time()) + SCHEDULE_LEAD_S
    site.produce("call", "schedule", count, due_s, window_s)
    time.sleep(max(0.0, due_s - time.time()))
    before = site.cpu_ms()
    site.until_started(count)
    time.sleep(REPORTS_S)
    return _cpu_since(site, before, count)


def hop(site: Site, scale: float) -> Figures:
    return _one_after_another(site, "send_chain", math.ceil(CHAINS * scale))


def key(site: Site, scale: float) -> Figures:
    return _one_after_another(site, "send_in_order", math.ceil(CHAINS * scale))


# In the order in which they run.
PATHS: dict[str, Callable[[Site, float], Figures]] = {
    "import": importing,
    "idle": idle,
    "result": result,
    "sparse": sparse,
    "loop": loop,
    "threads": threads,
    "many": many,
    "waiters": waiters,
    "jitter": jitter,
    "hop": hop,
    "key": key,
}


def _produce(site: Site, *request: object) -> Figures:
    before = site.cpu_ms()
    times = site.produce(*request)
    count = times.pop("count")
    site.until_started(count)
    time.sleep(REPORTS_S)
    return times | _cpu_since(site, before, count)


def _one_after_another(site: Site, function: str, repeats: int) -> Figures:
    before = site.cpu_ms()
    gaps_s = []
    for _ in range(repeats):
        site.produce("call", function)
        times_s = site.until_started(CHAIN_LENGTH)
        gaps_s += [later - earlier for earlier, later in itertools.pairwise(times_s)]
        time.sleep(REPORTS_S)
    return {"gap_ms": 1_000 * median(gaps_s)} | _cpu_since(site, before, repeats * CHAIN_LENGTH)


def _cpu_since(site: Site, before: Figures, count: float) -> Figures:
    return {party: (used - before[party]) / count for party, used in site.cpu_ms().items()}


def _command_cpu_ms(site: Site, program: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    site.run("-c", program)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1_000 * (after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime)
