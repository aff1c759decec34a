"""Under a steady workload, the state stops growing once its bounds are reached."""

from collections import Counter, deque
from dataclasses import replace
from datetime import timedelta

import msgspec
import pytest

from tests.product_sim.long.schedules import DAY_MS, ZONE
from tests.product_sim.long.simulation import BOUNDS, Simulation
from tests.support.bounds import lowered
from tocsin import Cron, Job, Need, RetryPolicy
from tocsin_node.core import snapshot

WEEKS = 20  # in each of three periods; the first one fills the bounds
# Caches and spare room, which a few jobs would take years to fill.
SLACK = dict.fromkeys(
    (
        "rules.undone_work.folding.REPEATS_MAX",
        "rules.undone_work.undone.ENTRIES_MAX",
        "store.access_log.CHUNK_EVENTS",
        "store.due.STALE_MIN",
        "store.interning.SHARED_MAX",
        "store.ranking._STALE_SPARE",
        "store.removed.REMOVED_MAX",
        "store.pauses_and_deadlines.STALE_MIN",
    ),
    4,
)


def _job(name, cron="", **fields):
    schedules = [Cron(cron, ZONE)] if cron else []
    once = RetryPolicy(max_attempts=1)
    return Job(
        name=name, handler="one", queue="alpha", schedules=schedules, retry_policy=once, **fields
    )


JOBS = (
    _job("alpha/extract", "0 5 * * *", finish_within=timedelta(hours=1)),
    _job("alpha/load", after=["alpha/extract"]),
    _job("alpha/report", "0 6 * * *", needs=[Need("alpha/extract", if_skipped="ignore")]),
    _job("alpha/weekly", "0 7 * * 1", needs=[Need("alpha/report")], parts=2),
    _job("alpha/broken", "0 8 * * 2,5", must_succeed_within=timedelta(days=5)),
    _job("alpha/mail"),
)


def _week(sim, number):
    """Failures, a pause, deploys, repairs, a backfill, and a job with a new name."""
    began, temporary = sim.now(), f"alpha/temporary-{number:03}"
    sim.jobs[temporary] = replace(sim.jobs["alpha/report"], name=temporary)
    for name in temporary, "alpha/extract", "alpha/load":
        sim.call(None, "apply_job", replace(sim.jobs[name], description=f"{number:03}"))
    for failing in "alpha/extract", "alpha/load":
        sim.failure_rates = dict.fromkeys((failing, "alpha/broken", "alpha/mail"), 1)
        sim.call(None, "trigger", "alpha/mail")
        sim.pass_time(DAY_MS)
    sim.call(None, "repair_undone", "alpha/", from_time=began)
    sim.call(None, "pause_job", "alpha/extract", hold=False)
    sim.pass_time(DAY_MS)
    del sim.failure_rates["alpha/load"]
    sim.call(None, "resume_job", "alpha/extract", skip=True)
    sim.pass_time(DAY_MS)
    sim.call(None, "pause_job", "alpha/report", hold=True)
    sim.call(None, "repair_undone", "alpha/", from_time=began + timedelta(days=2))
    sim.pass_time(0)
    sim.call(None, "cancel_backfill", "alpha/extract")
    sim.call(None, "resume_job", "alpha/report")
    sim.call(None, "delete_job", temporary, cancel_active_runs=True, keep_archived_runs=False)
    sim.call(
        None, "backfill", "alpha/extract", began + timedelta(days=3), again=True, downstream=True
    )
    sim.pass_time(3 * DAY_MS)


def _parts(value):
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset | deque):
        return value
    return _attributes(value).values()


def _attributes(value):
    if not type(value).__module__.startswith("tocsin_node"):
        return {}
    slots = (name for kind in type(value).__mro__ for name in getattr(kind, "__slots__", ()))
    names = (*slots, *getattr(value, "__dict__", ()))
    return {name: getattr(value, name, None) for name in names if not name.startswith("__")}


def _size(value, seen):
    """Counts values instead of bytes, because log indexes get longer. Bytes hold packed times."""
    if isinstance(value, bytes | bytearray):
        return 1 + len(value) // 8
    if id(value) in seen:
        return 1
    seen.add(id(value))
    return 1 + sum(_size(part, seen) for part in _parts(value))


def _sizes(state):
    found = Counter(
        {f"state.{name}": _size(value, {id(state)}) for name, value in _attributes(state).items()}
    )
    _, *sections = map(msgspec.msgpack.decode, snapshot.loading._split(snapshot.snapshot(state)))
    for name, rows in sections:
        found[f"section {name}"] += _size(rows, set())
    return found


@pytest.mark.slow
def test_the_state_stops_growing():
    sizes = []

    def script(sim):
        for number in range(3 * WEEKS):
            _week(sim, number)
            sizes.append(_sizes(sim.cluster.leader.group.replica.state))

    with lowered(BOUNDS | SLACK):
        sim = Simulation(0, checks=(), verbose=False)
        sim.jobs = {job.name: job for job in JOBS}
        sim.recover = lambda: None
        sim.play(script)

    assert {"state.run_indexes", "section runs", "section reruns"} <= sizes[-1].keys()
    growing = {}
    for name in sizes[-1]:
        series = [each[name] for each in sizes[WEEKS:]]
        earlier, later = series[:WEEKS], series[WEEKS:]
        # One value that leaks each week raises both ends by `WEEKS`.
        if min(min(later) - min(earlier), max(later) - max(earlier)) > WEEKS // 2:
            growing[name] = series[::4]
    assert not growing, str(growing)
