"""Faults that random seeds have found, as fixed steps under the same checks."""

from dataclasses import replace

import pytest

from tests.product_sim import definitions
from tests.product_sim.checks import CHECKS
from tests.product_sim.checks.updates import Updates
from tests.product_sim.definitions import seconds
from tests.product_sim.simulation import play
from tests.product_sim.swarm.handlers import never_end
from tests.scheduler_sim import workers
from tocsin.errors import FailedPrecondition
from tocsin.schedule import Cron
from tocsin.types import Need, Param, RetryPolicy

EVERY_2_S = (Cron("*/2 * * * * *"),)


def scripted(script):
    """Plays a script as a test, without tight limits and with only the jobs that it defines."""

    def test():
        play(0, script=script, limits={"pending_runs": 1_000})

    return test


def call(sim, method, *args, **kwargs):
    """Makes one request as the admin, and returns its reply."""
    task = sim.endpoint.loop.create_task(getattr(sim.users["admin"], method)(*args, **kwargs))
    sim.run_until(task.done)
    return task.result()


def counts(sim, name):
    """How many times of a job have succeeded, and how many have failed."""
    (audit,) = call(sim, "audit_jobs", name)
    return audit.succeeded_count, audit.failed_count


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
    call(sim, "pause_job", "alpha/a", hold=False)
    call(sim, "pause_job", "alpha/b", hold=False)
    assert counts(sim, "alpha/b") == (1, 0)
    sim.behaviours = [workers.fail]
    call(sim, "backfill", "alpha/a", time, time, again=True, downstream=True)
    sim.run_for(5)
    assert counts(sim, "alpha/b") == (0, 1)


@pytest.mark.parametrize("covers", [1, 3])
@pytest.mark.parametrize("succeeds", [True, False])
@pytest.mark.usefixtures("runs_keep_definitions")
def test_a_scheduled_run_that_ends_after_a_rerun_decides_its_times(succeeds, covers):
    def script(sim):
        once = RetryPolicy(max_attempts=1)
        define(sim, "alpha/a", queue="alpha-big", retry_policy=once)
        call(sim, "pause_queue", "alpha-big")
        sim.run_until(lambda: len(sim.history.jobs["alpha/a"].times) == covers)
        time = sim.now().replace(microsecond=0)
        call(sim, "pause_job", "alpha/a", hold=False)
        define(sim, "alpha/a", retry_policy=once, overlap_policy="ALLOW")
        sim.behaviours = [workers.fail if succeeds else workers.succeed]
        call(sim, "backfill", "alpha/a", time, time, again=True)
        sim.run_for(1)
        assert [call.ended for call in sim.history.starts] == [True]
        sim.behaviours = [workers.succeed if succeeds else workers.fail]
        call(sim, "resume_queue", "alpha-big")
        sim.run_for(1)
        assert counts(sim, "alpha/a") == ((covers, 0) if succeeds else (0, covers))

    checks = [check for check in CHECKS if check is not Updates]
    play(0, script=script, checks=checks, limits={"pending_runs": 1_000})


@scripted
def test_a_backfill_does_not_run_without_a_required_parameter(sim):
    since = sim.now()
    define(sim, "alpha/a", start_paused=True)
    sim.run_for(7)
    call(sim, "resume_job", "alpha/a", skip=True)
    call(sim, "pause_job", "alpha/a", hold=True)
    total = call(sim, "backfill", "alpha/a", since, max_concurrent_runs=1).total_count
    sim.run_for(0.5)
    define(sim, "alpha/a", schedules=(), params=[Param("day")])
    call(sim, "resume_job", "alpha/a")
    sim.run_for(1)
    assert call(sim, "get_backfill", "alpha/a").done_count == 1 < total
    assert "parameter day" in call(sim, "get_job", "alpha/a").waits_for
    call(sim, "cancel_backfill", "alpha/a")
    with pytest.raises(FailedPrecondition, match="parameter day"):
        call(sim, "backfill", "alpha/a", since)
    define(sim, "alpha/a", schedules=(), params=[Param("day", default="mon")])
    call(sim, "backfill", "alpha/a", since)
    sim.run_for(1)
    # The first time's run could not take the parameter either, and was cancelled with its backfill.
    assert counts(sim, "alpha/a") == (total - 1, 0)


@pytest.mark.parametrize("key", ["order-7", None])
def test_a_parent_that_waits_for_its_turn_holds_up_no_other_key(key):
    def script(sim):
        sim.behaviours = [never_end]
        define(sim, "alpha/a", schedules=(), overlap_policy="PER_KEY")
        call(sim, "trigger", "alpha/a", key=key)
        sim.run_until(lambda: sim.history.starts)
        define(sim, "alpha/a", schedules=(), overlap_policy="ALLOW", parts=2)
        names = [call(sim, "trigger", "alpha/a", key=each).name for each in (key, "other")]
        sim.run_for(3)
        assert [sim.history.runs[name].state for name in names] == ["PENDING", "LEASED"]

    scripted(script)()


@pytest.mark.parametrize("how", ["edited", "deleted"])
def test_runs_start_when_the_job_with_the_lowest_limit_leaves_their_concurrency_key(how):
    def script(sim):
        sim.behaviours = [never_end]
        shared = {"schedules": (), "overlap_policy": "ALLOW", "concurrency_key": "db"}
        define(sim, "alpha/a", max_concurrent_per_key=1, **shared)
        define(sim, "alpha/b", max_concurrent_per_key=2, **shared)
        call(sim, "trigger_many", ["alpha/b"] * 2)
        sim.run_for(1)
        assert len(sim.history.starts) == 1
        if how == "edited":
            define(sim, "alpha/a", schedules=())
        else:
            call(sim, "delete_job", "alpha/a")
        assert sim.run_until(lambda: len(sim.history.starts) == 2, 3)

    scripted(script)()


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.usefixtures("runs_keep_definitions")
def test_a_run_that_keeps_a_lower_limit_of_a_key_holds_up_no_other_job(order):
    def script(sim):
        sim.behaviours = [never_end]
        plain = {"schedules": (), "overlap_policy": "ALLOW"}
        for name in "ab":
            define(sim, f"alpha/{name}", concurrency_key="db", max_concurrent_per_key=1, **plain)
        for name in "bab":
            last = call(sim, "trigger", f"alpha/{name}")
            sim.run_for(1)
        edits = {"a": {}, "b": {"concurrency_key": "db", "max_concurrent_per_key": 2}}
        for name in order:
            define(sim, f"alpha/{name}", **plain, **edits[name])
        sim.run_for(3)
        assert (sim.history.runs[last.name].state, len(sim.history.starts)) == ("LEASED", 2)

    play(0, script=script, checks=[], limits={"pending_runs": 1_000})
