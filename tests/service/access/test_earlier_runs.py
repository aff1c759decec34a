"""A namespace's next team neither sees nor gets the runs from before its offboarding."""

import asyncio
import shlex
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from google.protobuf import json_format
from grpc import StatusCode

from tests.support.access import RPCS, teams  # noqa: F401
from tests.support.api import until
from tests.support.problems import blocking
from tocsin.cli import cli
from tocsin.v1 import run_pb2
from tocsin_node.core.model import RunState
from tocsin_node.service.methods import METHODS, Effect

JOB = "red/bill"
FAILED, TIMER, WAITING = (f"{JOB}/manual-secret-{each}" for each in ("failed", "timer", "waiting"))


async def command(teams, line):  # noqa: F811
    arguments = [*shlex.split(line), "--credentials", str(teams.cluster.admin_file)]
    result = await asyncio.to_thread(CliRunner().invoke, cli, arguments)
    assert result.exit_code == 0, result.output
    return result


def state_of(teams):  # noqa: F811
    return teams.server.group.replica.state


async def fail(session):
    lease = await session.lease()
    error = {"kind": "secret-kind", "message": "secret-error"}
    await session.report(items=[{"lease": lease, "error": error, "retryable": True}])
    return lease.run


async def hand_over(teams, options="--keep-jobs"):  # noqa: F811
    await command(teams, f"access offboard red --yes {options}")
    await teams.policy("red", ["red"])
    return await teams.user("editor:red")


@pytest.fixture
async def kept(teams):  # noqa: F811
    """A kept job with a failed run, a timer and a due run, and the next team's editor."""
    old = await teams.user("editor:red")
    await old.create(JOB, retry_policy={"max_attempts": 1})
    session = await (await teams.user("worker:red")).work("red")
    await old.trigger(JOB, request_id="secret-failed", key="ann")
    await fail(session)
    session.stream.cancel()
    await until(lambda: state_of(teams).runs[FAILED].state is RunState.FAILED)
    await teams.admin.pause_queue("red")
    later = {"key": "bob", "delay": {"seconds": 3600}}
    await old.call("TriggerJobLater", name=JOB, request_id="secret-timer", **later)
    await old.trigger(JOB, request_id="secret-waiting")
    new = await hand_over(teams)
    await teams.admin.resume_queue("red")
    await new.call("ResumeJob", name=JOB)
    return SimpleNamespace(teams=teams, new=new, root=teams.root, state=state_of(teams))


def reads():
    """Each read that can name a job or namespace, with its arguments."""
    for method in METHODS.values():
        rpc = RPCS[method.name.partition("/")[2]]
        fields = rpc.input_type.fields_by_name
        archived = {"with_archived": True} if "with_archived" in fields else {}
        if method.effect is Effect.READ and rpc.containing_service.name != "AccessService":
            for field, value in ("name", JOB), ("parent", JOB), ("parent", "red"):
                if field in fields:
                    yield rpc.name, {field: value}
                    yield rpc.name, {field: value, **archived}


async def mentions(user):
    found = set()
    for method, fields in reads():
        (answer,) = await asyncio.gather(user.call(method, **fields), return_exceptions=True)
        if isinstance(answer, Exception):
            assert answer.code() is not StatusCode.INTERNAL, method
        elif "secret" in json_format.MessageToJson(answer):
            found.add(method)
    return found


async def test_no_read_mentions_an_earlier_run_except_to_an_admin(kept):
    assert await mentions(kept.root) >= {
        *("GetJob", "ListJobs", "ListRuns", "ExportRuns", "WatchRuns", "ListProblems"),
        *("SearchJobs", "GetDurations", "GetJobGraph"),
    }
    problems = [group.problem for group in (await kept.root.call("ListProblems")).groups]
    (earlier,) = (each for each in problems if each.cause == "earlier_team")
    assert (FAILED in earlier.message, earlier.urgent) == (True, False)
    assert await mentions(kept.new) == set()
    assert await mentions(await kept.teams.user("viewer:*")) == set()
    job = (await kept.new.call("GetJob", name=JOB)).job
    assert (job.last_run_state, job.dead_letter_count) == (0, 0)
    overview = await kept.new.call("GetOverview", parent="red")
    assert (overview.job_count, overview.waiting_count) == (1, 0)
    assert "undone" not in (await kept.new.call("ListProblems", parent="red")).job_counts


async def test_an_earlier_run_is_not_found_by_name_or_key(kept):
    for method, fields in (
        ("GetRun", {"name": FAILED}),
        ("GetRun", {"name": FAILED, "with_archived": True}),
        ("GetByKey", {"name": JOB, "key": "ann"}),
        ("GetByKey", {"name": JOB, "key": "bob", "with_archived": True}),
        ("LocateLog", {"run": FAILED}),
        ("RescheduleRun", {"name": TIMER, "delay": {"seconds": 60}}),
    ):
        assert (await kept.new.error(method, **fields)).reason == "RUN_NOT_FOUND", method
        await kept.root.call(method, **fields)


@pytest.mark.parametrize(("method", "name"), [("RetryRuns", FAILED), ("CancelRuns", TIMER)])
async def test_only_an_admin_retries_or_cancels_an_earlier_run(kept, method, name):
    before = kept.state.runs[name]
    for dry in True, False:
        (item,) = (await kept.new.call(method, names=[name], validate_only=dry)).results
        assert (item.name, item.status.code) == (name, StatusCode.NOT_FOUND.value[0])
        swept = await kept.new.call(method, parent="red", filter="*", validate_only=dry)
        assert swept.matched_count == 0
    assert kept.state.runs[name] == before
    assert (await kept.root.call(method, names=[name])).changed_count == 1


@pytest.mark.parametrize("keep", [False, True])
async def test_a_key_of_the_earlier_team_is_free(kept, keep):
    fields = {"name": JOB, "key": "bob", "delay": {"seconds": 60}, "keep_existing": keep}
    due_ms = kept.state.runs[TIMER].due_time_ms
    run = (await kept.new.call("TriggerJobLater", request_id="own", **fields)).run
    assert (run.name, run.replaced, run.kept) == (f"{JOB}/manual-own", False, False)
    assert (await kept.new.call("GetByKey", name=JOB, key="bob")).run.name == run.name
    assert (await kept.new.call("CancelByKey", name=JOB, keys=["bob"])).cancelled_count == 1
    earlier = kept.state.runs[TIMER]
    assert (earlier.state, earlier.due_time_ms) == (RunState.PENDING, due_ms)


async def test_an_earlier_run_starts_only_after_the_advised_release(kept):
    session = await (await kept.teams.user("worker:red")).work("red")
    own = await kept.new.trigger(JOB)
    assert await fail(session) == own
    assert "offboarded" in (await kept.root.run(WAITING)).state_reason
    (problem,) = blocking((await kept.root.call("GetJob", name=JOB)).job)
    assert (problem.cause, list(problem.runs)) == ("withheld", [WAITING])
    release = {"namespaces": [{"name": "red"}], "merge": True, "release_runs": True}
    owner = await kept.teams.user("owner:red")
    assert (await owner.error("ApplyAccess", **release)).reason == "PERMISSION_DENIED"
    await command(kept.teams, problem.advice.check.partition("run: tocsin ")[2])
    assert (await session.lease()).run == WAITING
    assert not blocking((await kept.root.call("GetJob", name=JOB)).job)
    assert (await kept.new.error("GetRun", name=WAITING)).reason == "RUN_NOT_FOUND"


async def test_a_watch_does_not_name_the_earlier_run_that_a_run_waits_for(kept):
    await command(kept.teams, "access grant red --release-runs")
    session = await (await kept.teams.user("worker:red")).work("red")
    assert (await session.lease()).run == WAITING
    await kept.new.trigger(JOB)
    (run,) = (await kept.new.call("WatchRuns", parent=JOB)).runs
    assert run.state_reason.startswith("waits for run (an earlier team's run)")
    problems = [group.problem for group in (await kept.root.call("ListProblems")).groups]
    (earlier,) = (each for each in problems if each.cause == "earlier_team")
    assert (FAILED in earlier.message, earlier.urgent) == (True, False)
    assert await mentions(kept.new) == set()


@pytest.mark.parametrize("at_once", [1, 2])
async def test_the_next_teams_backfills_ignore_the_earlier_teams_runs(teams, at_once):  # noqa: F811
    """With 1, the earlier backfill has not ended."""
    state = state_of(teams)
    job = await teams.root.create(JOB, schedules=[{"cron": "@daily"}])
    days = {"from_time": {"seconds": job.create_time.seconds - 2 * 86_400}, "again": True}
    order = {"name": JOB, "max_concurrent_runs": at_once, **days}
    await teams.root.call("BackfillJob", request_id="secret", **order)
    await until(lambda: len(state.waiting) == at_once)
    earlier, new = set(state.waiting), await hand_over(teams)
    await new.call("CancelBackfill", name=JOB)
    assert set(state.waiting) == earlier
    await new.call("BackfillJob", **order)
    await until(lambda: len(state.waiting) == 2 * at_once)
    assert (await new.call("GetBackfill", name=JOB)).backfill.unfinished_count == at_once
    await new.call("CancelBackfill", name=JOB)
    assert set(state.waiting) == earlier
    await teams.root.call("CancelBackfill", name=JOB)
    assert not state.waiting


async def test_skipping_a_hold_cancels_no_earlier_run(kept):
    await kept.new.call("PauseJob", name=JOB, hold=True)
    await kept.new.call("ResumeJob", name=JOB, skip=True)
    assert kept.state.runs[WAITING].state is RunState.PENDING


async def test_only_an_admin_moves_earlier_runs(kept):
    job = {"name": JOB, "handler": "other", "queue": "red"}
    await kept.new.call("UpdateJob", job=job)
    await until(lambda: JOB not in kept.state.updates)
    for user, count in (kept.new, 0), (kept.root, 2):
        found = await user.call("ReconcileRuns", parent=JOB)
        assert sum(job.changed_count for job in found.jobs) == count


async def test_a_repair_of_a_period_leaves_a_failed_time_of_the_earlier_team(teams):  # noqa: F811
    once = {"schedules": [{"every": {"seconds": 1}}], "max_runs": 1}
    job = await teams.root.create(JOB, retry_policy={"max_attempts": 1}, **once)
    earlier = await fail(await (await teams.user("worker:red")).work("red"))
    new = await hand_over(teams)
    await new.call("ResumeJob", name=JOB)
    plan = (await new.call("RepairUndone", parent=JOB, from_time=job.create_time)).plan
    assert (plan.run_count, earlier in str(plan)) == (0, False)
    await new.call("BackfillJob", name=JOB, from_time=job.create_time, again=True)
    lease = await (await (await teams.user("worker:red")).work("red")).lease()
    assert (await new.run(lease.run)).name.startswith(f"{earlier}~")


async def test_an_earlier_runs_failure_reaches_the_next_team_without_its_details(kept):
    await kept.new.create("red/alerts", handler="other", notify={"jobs": []})
    await command(kept.teams, "access grant red --release-runs")
    session = await (await kept.teams.user("worker:red")).work("red")
    assert await fail(session) == WAITING
    own = await kept.new.trigger(JOB)
    await fail(session)
    runs = (await kept.root.call("ListRuns", parent="red/alerts")).runs
    assert sorted(run.event.run for run in runs) == ["", own]
    assert "secret" not in str([run for run in runs if run.event.run != own])


@pytest.mark.parametrize("overlap", ["SKIP", "QUEUE_ONE"])
@pytest.mark.parametrize("has_failed", [False, True])
async def test_the_schedule_continues_past_a_withheld_run(teams, overlap, has_failed):  # noqa: F811
    state, retry = state_of(teams), {"max_attempts": 2, "initial_backoff": {"seconds": 60}}
    every = {"schedules": [{"every": {"seconds": 1}}], "retry_policy": retry}
    await teams.root.create(JOB, overlap_policy=f"OVERLAP_POLICY_{overlap}", **every)
    if has_failed:
        await fail(await (await teams.user("worker:red")).work("red"))
    await until(lambda: state.runs_by_job.get(JOB, ()))
    new = await hand_over(teams)
    earlier = {name: state.runs[name].covers_count for name in state.runs_by_job.get(JOB, ())}
    await new.call("ResumeJob", name=JOB)
    lease = await (await (await teams.user("worker:red")).work("red")).lease()
    assert (await new.run(lease.run)).state == run_pb2.RUN_STATE_LEASED
    assert {name: state.runs[name].covers_count for name in earlier} == earlier


async def test_a_deleted_jobs_runs_are_hidden_while_its_last_lease_lasts(teams):  # noqa: F811
    await teams.root.create(JOB, lease_duration={"seconds": 600})
    session = await (await teams.user("worker:red")).work("red")
    name = await teams.root.trigger(JOB, request_id="secret")
    await session.lease()
    new = await hand_over(teams, "")
    assert (await teams.root.run(name)).state == run_pb2.RUN_STATE_LEASED
    assert await mentions(new) == set()
    assert (await new.error("LocateLog", run=name)).reason == "RUN_NOT_FOUND"


async def test_the_next_team_can_use_the_same_request_ids(teams):  # noqa: F811
    old, job = await teams.user("editor:red"), {"name": JOB, "handler": "h", "queue": "red"}
    await old.call("CreateJob", job=job, request_id="create")
    await old.trigger(JOB, request_id="first", key="ann")
    batch = {"jobs": [job | {"name": "red/other"}], "request_id": "apply"}
    await old.call("ApplyJobs", **batch)
    new = await hand_over(teams, "")
    await until(lambda: not state_of(teams).jobs)
    await new.call("ApplyJobs", **batch)
    await new.call("GetJob", name="red/other")
    await new.call("CreateJob", job=job, request_id="create")
    for is_repeat in False, True:
        run = (await new.call("TriggerJob", name=JOB, request_id="first")).run
        assert (run.name, run.repeated) == (f"{JOB}/manual-first", is_repeat)
    reused = await new.error("TriggerJob", name=JOB, request_id="first", key="bob")
    assert reused.reason == "REQUEST_ID_REUSED"


async def test_a_request_id_does_not_return_a_kept_jobs_earlier_run(kept):
    error = await kept.new.error("TriggerJob", name=JOB, request_id="secret-waiting")
    assert (error.reason, "manual-" in repr(error)) == ("REQUEST_ID_REUSED", False)


@pytest.mark.parametrize("is_same_team", [False, True])
async def test_a_new_grant_releases_the_runs_only_to_the_same_team(teams, is_same_team):  # noqa: F811
    user = await teams.user("editor:red")
    await user.create(JOB)
    name = await user.trigger(JOB)
    await teams.policy("red", [])
    if not is_same_team:
        await teams.user("editor:red")
    await teams.policy("red", ["red"])
    assert ("withheld" in (await teams.root.run(name)).state_reason) is not is_same_team
    assert (await user.error("GetRun", name=name)).reason == "RUN_NOT_FOUND"


async def test_reinstating_shows_and_starts_the_runs_again(teams):  # noqa: F811
    user = await teams.user("editor:red")
    await user.create(JOB)
    name = await user.trigger(JOB)
    await teams.policy("red", [])
    assert (await user.error("GetRun", name=name)).reason == "RUN_NOT_FOUND"
    policy = {"namespaces": [{"name": "red", "queues": ["red"]}], "reinstate": True}
    await teams.root.call("ApplyAccess", **policy)
    assert (await user.run(name)).name == name
    assert (await (await (await teams.user("worker:red")).work("red")).lease()).run == name
