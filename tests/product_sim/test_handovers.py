"""Random histories in which a namespace passes to another team; see handover.py."""

from dataclasses import replace

import pytest

from tests.product_sim import definitions, handover
from tests.scheduler_sim import workers
from tocsin.types import OverlapPolicy, RetryPolicy

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(40))
def test_the_next_team_neither_sees_nor_gets_earlier_runs(seed):
    assert handover.play(seed).counts["reads"]


@pytest.mark.parametrize("history", [3, 5, 12])
def test_the_next_team_neither_sees_nor_gets_earlier_runs_while_shards_change(history):
    assert handover.play_sharded(history).counts["reads"]


def test_the_histories_reach_released_children_and_evicted_runs():
    unseen = {"withheld", "released", "children", "evicted"}
    for seed in range(1, 20):
        if unseen:
            unseen -= set(+handover.play(seed).counts)
    assert not unseen


@pytest.mark.parametrize("earlier", ["parent", "child"])
def test_a_withheld_parent_or_child_delays_no_run_of_the_next_team(earlier):
    def script(sim):
        name, made = sim.own_jobs[0], []
        retry = RetryPolicy(max_attempts=9, initial_backoff=definitions.seconds(2))
        job = replace(definitions.plain(sim, name), schedules=(), retry_policy=retry)
        job = definitions.written(sim, replace(job, each_host=True))

        async def trigger(delay=None):
            made.append((await sim.users[sim.team].trigger(name, delay=delay)).name)

        sim.do(lambda *_: sim.users["admin"].apply_job(job))
        sim.behaviours = [workers.fail]
        sim.do(lambda *_: trigger(2 if earlier == "parent" else None))
        sim.run_for(0.5)
        sim.hand_over("--keep-jobs")
        sim.behaviours = [workers.succeed]
        sim.do(lambda *_: sim.users["admin"].resume_job(name))
        if earlier == "parent":  # It then has the same version as the next run.
            sim.do(lambda *_: sim.users["admin"].cancel_runs(made))
            sim.do(lambda *_: sim.users["admin"].retry_runs(made, current_definition=True))
        sim.run_for(3)
        sim.do(lambda *_: trigger())
        sim.run_for(3)
        old, new = (sim.history.runs[each] for each in made)
        assert (bool(old.shown.end_index), new.state) == (False, "SUCCEEDED")
        sim.release()
        assert sim.run_until(lambda: old.shown.end_index)

    assert handover.play(1, script=script).counts["released"]


@pytest.mark.parametrize("earlier_parts", [("a", "b"), 0], ids=["parent", "retry"])
def test_a_withheld_run_delays_no_parent_that_an_edit_forbids_to_overlap(earlier_parts):
    def script(sim):
        name, made = sim.own_jobs[0], []
        retry = RetryPolicy(max_attempts=9, initial_backoff=definitions.seconds(2))
        job = replace(definitions.plain(sim, name), schedules=(), retry_policy=retry)

        def apply(overlap, parts):
            edited = definitions.written(sim, replace(job, overlap_policy=overlap, parts=parts))
            sim.do(lambda *_: sim.users["admin"].apply_job(edited))

        async def trigger(*_):
            made.append((await sim.users[sim.team].trigger(name)).name)

        sim.behaviours = [workers.fail]
        apply(OverlapPolicy.ALLOW, earlier_parts)
        sim.do(trigger)
        sim.run_for(0.5)
        sim.hand_over("--keep-jobs")
        sim.do(lambda *_: sim.users["admin"].resume_job(name))
        apply(OverlapPolicy.ALLOW, ("a", "b"))
        sim.do(trigger)
        sim.run_for(0.5)
        apply(OverlapPolicy.QUEUE_ALL, ("a", "b"))
        sim.behaviours = [workers.succeed]
        sim.run_for(10)
        old, new = (sim.history.runs[each] for each in made)
        assert (bool(old.shown.end_index), new.state) == (False, "SUCCEEDED")
        sim.release()
        assert sim.run_until(lambda: old.shown.end_index)

    assert handover.play(1, script=script).counts["released"]
