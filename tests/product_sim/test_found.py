"""Faults that random seeds have found, as fixed steps under the same checks."""

from dataclasses import replace

from tests.product_sim import definitions
from tests.product_sim.definitions import seconds
from tests.product_sim.simulation import play
from tests.scheduler_sim import workers
from tocsin.schedule import Cron
from tocsin.types import Need

EVERY_2_S = (Cron("*/2 * * * * *"),)


def scripted(script):
    """Plays a script as a test, without tight limits and with only the jobs that it defines."""

    def test():
        play(0, script=script, limits={"pending_runs": 1_000})

    return test


def call(sim, method, *args, **kwargs):
    """Makes one request as the admin, and returns its reply."""
    task = sim.endpoint.loop.spawn(getattr(sim.users["admin"], method)(*args, **kwargs))
    sim.run_until(task.done)
    return task.result()


def define(sim, name, **fields):
    job = replace(definitions.plain(sim, name), **{"schedules": EVERY_2_S, **fields})
    call(sim, "apply_job", definitions.written(sim, job))


@scripted
def test_a_time_is_failed_when_its_rerun_fails_for_its_needs(sim):
    define(sim, "alpha/a")
    wait = {"needs": [Need("alpha/a", on_failure="fail")], "needs_timeout": seconds(3)}
    define(sim, "alpha/b", overlap_policy="QUEUE_ALL", **wait)
    sim.run_until(lambda: sim.history.jobs["alpha/b"].results)
    time = sim.now().replace(microsecond=0)
    call(sim, "pause_job", "alpha/a")
    call(sim, "pause_job", "alpha/b")
    assert call(sim, "audit_jobs", "alpha/b")[0].succeeded_count == 1
    sim.behaviours = [workers.fail]
    call(sim, "backfill", "alpha/a", time, time, again=True, downstream=True)
    sim.run_for(5)
    (audit,) = call(sim, "audit_jobs", "alpha/b")
    assert (audit.succeeded_count, audit.failed_count) == (0, 1)
