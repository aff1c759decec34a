"""Timers through deploys and failures: updating them, ending a backoff, and counting them."""

from datetime import timedelta

import pytest

from tests.apps.test_deploys import declaring
from tests.apps.test_job_sync import client, cluster, tocsin  # noqa: F401
from tocsin import FailedPrecondition, InvalidArgument, RunState
from tocsin.errors import SyncError

# ruff: noqa: F811


def remind(customer: str, booking: int):
    if customer == "bad":
        raise OSError("the mail server is down")
    return [customer, booking]


def deploy(client, **options):
    worker, job = declaring(remind, **options)
    return worker, job.using(client), worker.sync(client)


async def test_a_sync_turns_the_arguments_of_timers_into_parameters(cluster, client):
    _, old, _ = deploy(client)
    client.trigger_many(old.using(delay="1h", key=f"b{n}").prepare(f"c{n}", n) for n in range(60))
    before = old.get("b7")
    worker, new, report = deploy(
        client, params=["customer", "booking"], max_attempts=9, keep_runs=60
    )
    assert report.warnings == ()
    await cluster.advance(1)
    (found,) = client.list_runs(new.name, "param.customer=c7")
    assert (found.name, found.due_time, found.key) == (before.name, before.due_time, "b7")
    assert (found.max_attempts, found.outdated) == (9, False)
    moved = old.get("b8").name
    assert new.using(delay="2h", key="b8").trigger("c8", 8).name == moved
    await cluster.serve(worker)
    await cluster.advance("59m")
    assert new.get("b7").state is RunState.PENDING
    await cluster.advance("5m")
    assert new.get("b7").result_json == ["c7", 7]


async def test_old_code_can_trigger_a_job_whose_arguments_became_parameters(cluster, client):
    _, old, _ = deploy(client)
    worker, _, _ = deploy(client, params=["customer", "booking"])
    runs = old.trigger("c7", 1), client.trigger("remind", args={"customer": "c7", "booking": 1})
    await cluster.serve(worker)
    await cluster.advance("1m")
    for run in (client.get_run(each.name) for each in runs):
        assert (run.params, run.result_json) == ({"customer": "c7", "booking": "1"}, ["c7", 1])


@pytest.mark.parametrize(
    ("args", "params"),
    [({"booking": "x"}, {}), ({"booking": [1]}, {}), ({"booking": 1}, {"booking": 2})],
)
def test_an_argument_must_be_a_valid_value_of_its_parameter(client, args, params):
    deploy(client, params=["booking"])
    with pytest.raises(InvalidArgument, match="booking"):
        client.trigger("remind", args=args, params=params)


async def test_runs_that_the_definition_cannot_take_are_held_and_listed(cluster, client):
    worker, old, _ = deploy(client)
    good, bad = (old.using(delay="1h").trigger("c", number).name for number in (1, 99))
    before = client.get_run(bad)
    narrow = {"booking": {"type": "integer", "choices": [1, 2]}}
    (warning,) = deploy(client, params=narrow)[2].warnings
    assert "cannot take 1 waiting run" in warning
    assert bad in warning
    await cluster.serve(worker)
    await cluster.advance(1)
    assert client.get_run(good).params == {"booking": "1"}
    assert [(row.run, row.kind, row.quiet) for row in client.list_undone()] == [(bad, "held", True)]
    await cluster.advance("2h")
    assert [(row.run, row.quiet) for row in client.list_undone()] == [(bad, False)]
    (problem,) = client.get_job("remind").problems
    assert (problem.runs, "deploy a definition" in str(problem.advice)) == ((bad,), True)
    assert (client.get_run(bad).payload, client.get_run(bad).attempts) == (before.payload, ())
    assert tocsin(client, "job repair remind --yes --no-wait").exit_code == 10
    assert tocsin(client, f"job dismiss remind --run {bad}").exit_code == 0
    assert (list(client.list_undone()), client.get_run(bad).state) == ([], "CANCELLED")


async def test_a_sync_drops_no_value_of_a_trigger(cluster, client):
    def without_booking(customer: str): ...

    _, old, _ = deploy(client, params=["booking"])
    run = old.using(delay="1h").trigger("c", 1)
    with pytest.raises(SyncError, match="unexpected keyword argument 'booking'"):
        declaring(without_booking, name="remind", handler="shop.remind")[0].sync(client)
    worker, _, _ = deploy(client)
    await cluster.serve(worker)
    await cluster.advance("1h")
    assert client.get_run(run.name).result_json == ["c", 1]


async def test_a_new_command_reaches_timers_unless_their_trigger_gave_its_own(cluster, client):
    tocsin(client, "job create a --command old")
    plain, varied = (client.trigger("a", delay="1h", env=env).name for env in ({}, {"A": "b"}))
    own = client.trigger("a", payload=client.get_job("a").payload, delay="1h").name
    tocsin(client, "job update a --command new")
    await cluster.advance(1)
    assert all(b"new" in client.get_run(name).payload for name in (plain, varied))
    assert b"old" in client.get_run(own).payload


async def test_an_updated_run_never_lapses_at_once(cluster, client):
    _, job, _ = deploy(client, start_deadline="1h")
    due, later = job.trigger("c", 1).name, job.using(delay="20m").trigger("c", 2).name
    await cluster.advance("10m")
    deploy(client, start_deadline="5m")
    for wait, states in ("4m", ["PENDING"] * 2), ("2m", ["CANCELLED", "PENDING"]):
        await cluster.advance(wait)
        assert [client.get_run(name).state for name in (due, later)] == states


async def held_up(cluster, client):
    worker, job, _ = deploy(client, overlap="queue_one", retry_initial="1h", max_attempts=2)
    await cluster.serve(worker)
    bad, other = job.trigger("bad", 1), job.using(delay="5s").trigger("c", 2)
    await cluster.advance("10s")
    return bad.name, other.name


async def test_now_ends_a_backoff_without_adding_attempts(cluster, client):
    bad, other = await held_up(cluster, client)
    with pytest.raises(FailedPrecondition, match="--now"):
        client.reschedule_run(bad, delay="1m")
    assert tocsin(client, f"run reschedule {bad} --now").exit_code == 0
    await cluster.advance("5s")
    assert (client.get_run(bad).state, len(client.get_run(bad).attempts)) == ("FAILED", 2)
    assert client.get_run(other).state is RunState.SUCCEEDED


async def test_a_trigger_that_holds_up_others_is_explained(cluster, client):
    bad, other = await held_up(cluster, client)
    for reason in client.get_run(other).state_reason, client.get_job("remind").waits_for:
        assert "overlap: allow" in reason
        assert f"tocsin run reschedule {bad} --now" in reason
    deploy(client, overlap="allow")
    await cluster.advance(1)
    assert client.get_run(other).state is RunState.SUCCEEDED


async def test_a_held_up_run_is_explained_behind_many_timers(cluster, client, monkeypatch):
    monkeypatch.setattr("tocsin_node.service.jobs.reads.SCAN_NAMES", 1)
    _, job, _ = deploy(client)
    job.using(delay="1d").trigger("c", 1)
    await held_up(cluster, client)
    job.using(delay="1d").trigger("c", 1)
    assert "overlap: allow" in client.get_job("remind").waits_for


async def test_timers_are_counted_apart_until_they_are_due(cluster, client):
    _, job, _ = deploy(client)
    first, second = (job.using(delay=timedelta(hours=n)).trigger("c", n) for n in (1, 2))
    assert client.get_job("remind").only_deferred
    for count, run in (2, first), (1, second):
        (found,), queue = client.list_jobs(), client.get_queue("default")
        assert (found.active_run_count, found.deferred_run_count) == (2, count)
        assert (queue.waiting_run_count, queue.deferred_run_count) == (2, count)
        assert found.next_deferred_time == run.due_time
        for command in "job list", "queue list":
            assert "LATER" in tocsin(client, command).stdout
        for command in "job get remind", "queue get default":
            assert f"2 ({count} for later" in tocsin(client, command).stdout
        await cluster.advance("61m")
    assert "LATER" not in tocsin(client, "job list").stdout
