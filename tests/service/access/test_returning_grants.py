"""A team that loses its grant and gets it back keeps its waiting runs, and gets no other team's."""

import asyncio
from functools import partial

import pytest

from tests.service.access.test_earlier_runs import JOB, command, fail, hand_over, state_of
from tests.support.access import teams  # noqa: F401
from tests.support.api import until
from tests.support.old_schemas import leading_at
from tocsin import Client
from tocsin_node.cli._returning import Returning
from tocsin_node.core import schemas
from tocsin_node.core.command import UseSchema
from tocsin_node.shards.backup import namespace


@pytest.fixture
def site(teams):  # noqa: F811
    return teams


@pytest.fixture
async def user(site):
    user = await site.user("editor:red")
    await user.create(JOB)
    return user


async def timer(user, key="ann", **fields):
    later = {"name": JOB, "key": key, "delay": {"seconds": 3600}}
    return (await user.call("TriggerJobLater", **later, **fields)).run


async def cancel(user, key="ann"):
    return (await user.call("CancelByKey", name=JOB, keys=[key])).cancelled_count


async def slip(site, *, adds_token=False):
    await site.policy("red", [])
    if adds_token:
        await site.user("viewer:red")
    return (await command(site, "access grant red --queue red")).output


async def is_withheld(site, name):
    return "withheld" in (await site.root.run(name)).state_reason


@pytest.mark.parametrize("gaps", ["one", "two", "open"])
async def test_the_same_team_cancels_moves_and_keeps_its_timers(site, user, gaps):
    *_, old = [await timer(user, key) for key in ("ann", "moved", "kept")]
    assert "--reinstate" in await slip(site)
    if gaps != "one":
        await (slip(site) if gaps == "two" else site.policy("red", []))
    assert await cancel(user) == 1
    moved = await timer(user, "moved")
    for _ in range(2):
        kept = await timer(user, "kept", keep_existing=True, request_id="again")
        assert (kept.name, kept.kept, kept.HasField("create_time")) == (old.name, True, False)
    assert set(state_of(site).waiting) == {moved.name, old.name}
    assert (await user.run(moved.name)).key == "moved"
    assert (await user.error("GetRun", name=old.name)).reason == "RUN_NOT_FOUND"


async def test_a_trigger_supersedes_a_retry_from_before_the_gap(site):
    user, retry = await site.user("editor:red"), {"initial_backoff": {"seconds": 60}}
    await user.create(JOB, overlap_policy="OVERLAP_POLICY_PER_KEY", retry_policy=retry)
    old = await user.trigger(JOB, key="ann")
    await fail(await (await site.user("worker:red")).work("red"))
    await slip(site)
    assert set(state_of(site).waiting) == {old}
    new = await timer(user)
    assert set(state_of(site).waiting) == {new.name}


@pytest.mark.parametrize("then", ["slip", "reinstate", "release"])
async def test_a_returning_team_does_not_get_the_runs_of_the_team_before_it(site, user, then):
    earlier = await user.trigger(JOB, key="ann")
    new = await hand_over(site)
    own = await new.trigger(JOB, key="bob")
    await slip(site)
    await slip(site)
    if then == "reinstate":
        policy = [{"name": "red", "queues": ["red"]}]
        await site.root.call("ApplyAccess", namespaces=policy, reinstate=True)
    elif then == "release":
        await command(site, "access grant red --release-runs")
    assert await is_withheld(site, earlier) is (then != "release")
    assert not await is_withheld(site, own)
    assert (await cancel(new), await cancel(new, "bob")) == (0, 1)


async def test_the_next_team_does_not_get_a_run_that_was_triggered_without_a_grant(site, user):
    await site.policy("red", [])
    name = await user.trigger(JOB, key="ann")
    await command(site, "access offboard red --yes --keep-jobs")
    new = await site.user("editor:red")
    await site.policy("red", ["red"])
    assert await is_withheld(site, name)
    assert (await new.error("GetRun", name=name)).reason == "RUN_NOT_FOUND"


async def test_a_changed_teams_timers_are_reported_before_they_are_due(site, user):
    run = await timer(user)
    assert "tocsin access grant red --release-runs" in await slip(site, adds_token=True)
    groups = (await site.root.call("ListProblems")).groups
    problems = (each.problem for each in groups)
    assert [list(each.runs) for each in problems if each.cause == "withheld"] == [[run.name]]
    assert await cancel(user) == 0


@pytest.mark.parametrize("adds_token", [False, True])
@pytest.mark.parametrize("schema", [8, 9])
async def test_an_upgrade_recognizes_an_unchanged_team(site, user, schema, adds_token, monkeypatch):
    name = await user.trigger(JOB, key="ann")
    monkeypatch.setattr("tocsin_node.replica.Replica.schema_holds", lambda _: {"n1": schema})
    with leading_at(schema):
        state_of(site).schema = schema
        await site.policy("red", [])
        if adds_token:
            await site.user("viewer:red")
        await site.policy("red", ["red"])
        assert state_of(site).schema == schema
    await site.server.group.replica.execute(UseSchema(schemas.FLOOR), reserved=True)
    assert await is_withheld(site, name) is adds_token
    assert await cancel(user) == (not adds_token)


@pytest.mark.parametrize("stage", ["pending", "running", "retrying"])
async def test_a_fixed_delay_continues_past_its_withheld_run(site, stage):
    user, retry = await site.user("editor:red"), {"initial_backoff": {"seconds": 60}}
    await user.create(JOB, fixed_delay={"seconds": 1}, retry_policy=retry)
    state, worker = state_of(site), await site.user("worker:red")
    old = state.chains[JOB].run
    if stage != "pending":
        session = await worker.work("red")
        await (fail(session) if stage == "retrying" else until(lambda: state.leases))
    await slip(site, adds_token=True)
    if stage == "pending":
        session = await worker.work("red")
    elif stage == "running":
        assert state.chains[JOB].run == old
        await fail(session)
    assert (await user.run((await session.lease()).run)).name != old


@pytest.mark.parametrize("backup", ["before", "after", "released"])
async def test_restoring_jobs_leaves_out_an_earlier_teams_timers_or_warns(site, user, backup):
    def save():
        return namespace.of_state(state_of(site), "red", "")

    def restore():
        with Client(credentials=site.cluster.admin_file) as client:
            client.delete_job(JOB, cancel_active_runs=True)
            for step in Returning.jobs, partial(Returning.timers, include_unknown=False):
                for change in (plan := step(Returning(client, saved))).changes:
                    change.apply()
            return [run.key for run in client.list_runs(JOB)], plan

    await timer(user, "earlier")
    saved = save()
    await timer(await hand_over(site), "own")
    if backup == "released":
        await command(site, "access grant red --release-runs")
    saved = saved if backup == "before" else save()
    keys, plan = await asyncio.to_thread(restore)
    assert keys == (["earlier"] if backup == "before" else ["own"])
    assert "offboard" in str(plan.warnings)
    assert not plan.refused


async def test_the_same_team_repeats_its_requests_without_effect(site, user):
    first = await timer(user, request_id="first")
    cancellation = {"name": JOB, "keys": ["bob"], "request_id": "cancel"}
    await user.call("CancelByKey", **cancellation)
    second = await timer(user, "bob")
    await slip(site)
    await user.call("CancelByKey", **cancellation)
    assert set(state_of(site).waiting) == {first.name, second.name}
    again = await timer(user, request_id="first")
    assert (again.name, again.repeated, again.HasField("create_time")) == (first.name, True, False)
    other = await user.error("TriggerJob", name=JOB, request_id="first")
    assert other.reason == "REQUEST_ID_REUSED"


async def test_a_backfill_still_ignores_the_earlier_teams_runs_after_a_slip(site):
    state = state_of(site)
    job = await site.root.create(JOB, schedules=[{"cron": "@daily"}])
    days = {"from_time": {"seconds": job.create_time.seconds - 2 * 86_400}, "again": True}
    await site.root.call("BackfillJob", name=JOB, max_concurrent_runs=2, **days)
    await until(lambda: len(state.waiting) == 2)
    new = await hand_over(site)
    await new.call("CancelBackfill", name=JOB)
    await new.call("BackfillJob", name=JOB, max_concurrent_runs=1, **days)
    await until(lambda: len(state.waiting) == 3)
    await slip(site)
    session = await (await site.user("worker:red")).work("red")
    first = await session.lease()
    await session.report(items=[{"lease": first, "result": b""}])
    assert (await session.lease()).run != first.run


async def test_a_returning_team_counts_lists_repairs_and_dismisses_the_same_rows(site, user):
    async def failed_run():
        run = await user.trigger(JOB)
        lease = await session.lease()
        await session.report(items=[{"lease": lease, "error": {"kind": "declined"}}])
        return run

    async def seen_by(caller):
        job = (await caller.call("GetJob", name=JOB)).job
        rows = (await caller.call("ListUndone", parent=JOB)).work
        plan = (await caller.call("RepairUndone", parent=JOB, validate_only=True)).plan
        assert job.undone_count == len(rows) == plan.step_count
        return [row.run for row in rows], job.hidden_undone_count

    session = await site.root.work("red")
    earlier = await failed_run()
    await slip(site)
    later = await failed_run()
    assert await seen_by(user) == ([later], 1)
    assert await seen_by(site.root) == ([earlier, later], 0)
    await user.call("DismissFailures", name=JOB)
    assert await seen_by(user) == ([], 1)
    assert await seen_by(site.root) == ([earlier], 0)
