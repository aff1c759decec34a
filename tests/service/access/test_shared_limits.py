"""One team's ordinary heavy use, seen by another team and by the operator."""

import asyncio

import pytest

from tests.support.access import secured
from tests.support.api import config, until
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli.doctor import _checks
from tocsin.v1 import job_pb2, run_pb2

EVERY_SECOND = [{"every": {"seconds": 1}}]


def cluster(tmp_path, limits="{}"):
    return secured(config(tmp_path, secured=True, more=f"limits: {limits}"))


async def alarms(teams):
    return (await teams.admin.cluster_status()).alarms


@pytest.mark.parametrize("latest_only", [False, True])
async def test_a_worker_outage_does_not_stop_other_teams_or_their_alerts(tmp_path, latest_only):
    async with cluster(tmp_path, "{pending_runs: 60}") as teams:
        state = teams.server.group.replica.state
        await teams.policy("red", ["red"], max_pending_runs=10)
        red, blue = await teams.user("editor:red"), await teams.user("editor:blue")
        fields = {"overlap_policy": job_pb2.OVERLAP_POLICY_QUEUE_ALL, "latest_only": latest_only}
        names = [f"red/j{n}" for n in range(30)]
        await asyncio.gather(
            *(red.create(name, schedules=EVERY_SECOND, **fields) for name in names)
        )
        await until(lambda: len(state.waiting) >= 60)
        waiting_count = 60
        if not latest_only:
            # No times are merged, so the runs that were planned below the limit may exceed it.
            await until(lambda: all(state.jobs[name].has_backlog for name in names))
            waiting_count = len(state.waiting)
            assert waiting_count < 60 + len(names)

        await blue.create("blue/pager", notify={"events": [run_pb2.EVENT_KIND_ALERT_RAISED]})
        await blue.create("blue/tick", schedules=EVERY_SECOND, must_succeed_within={"seconds": 1})
        await until(lambda: state.jobs["blue/tick"].run_count >= 2)
        await until(lambda: state.pending.get("blue/pager", ()))
        await blue.trigger("blue/tick")
        assert state.namespace_leases["red"].waiting == waiting_count
        if latest_only:
            assert state.jobs["red/j0"].run_count > 2, "the large team fires too"

        assert (await red.error("TriggerJob", name="red/j0")).reason == "QUOTA_EXCEEDED"
        assert "limits.pending_runs" in (await teams.admin.get_job("red/j0")).waits_for
        assert "limits.pending_runs" not in (await teams.admin.get_job("blue/tick")).waits_for
        (alarm,) = await alarms(teams)
        assert "limits.pending_runs" in alarm
        assert "namespace red" in alarm
        assert not (await blue.call("GetStatus")).alarms, "it names another team"
        findings = _checks.node(await teams.admin.node_diagnostics(teams.leader))
        (finding,) = [each for each in findings if each.check == "alarms"]
        assert (finding.message, finding.level, "quota" in finding.fix) == (alarm, "failed", True)


async def test_an_upstream_job_waits_near_the_ceiling_and_then_catches_up(tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin_node.leader.ticker.REPLAN_MS", 3_600_000)  # room alone is enough
    async with cluster(tmp_path, "{pending_runs: 16}") as teams:
        root, state = teams.root, teams.server.group.replica.state
        for name in ("red/flood", "blue/flood"):
            await root.create(name)
        names = [await root.trigger(job) for job in ["red/flood"] * 16 + ["blue/flood"] * 2]
        await root.create("red/extract", schedules=EVERY_SECOND)
        await root.create("red/after", after=[{"job": "red/extract"}])
        await until(lambda: "red/extract" in state.alerts.unplannable)
        assert "too many pending runs" in (await teams.admin.get_job("red/extract")).alert.message
        fired = state.jobs["red/extract"].run_count
        await teams.admin.cancel_runs(names)
        await until(lambda: state.jobs["red/extract"].run_count > fired)
        assert await alarms(teams) == ()


async def test_heavy_output_does_not_erase_the_error_of_another_team(tmp_path):
    async with cluster(tmp_path, "{total_outputs: 1MiB}") as teams:
        root = teams.root
        await root.create("blue/pay")
        failed, worker = await root.trigger("blue/pay"), await root.work("blue")
        error = {"message": "bank refused the file"}
        await worker.report(items=[{"lease": await worker.lease(), "error": error}])
        assert (await root.run(failed)).state == run_pb2.RUN_STATE_FAILED

        jobs = [f"red/j{number}" for number in range(70)]
        await asyncio.gather(*map(root.create, jobs))
        runs = await asyncio.gather(*map(root.trigger, jobs))
        worker, leases = await root.work("red", instance_id="other", slots=100), []
        await worker.send(credit={"slots": 90})
        while len(leases) < len(runs):
            leases += [each.lease for each in (await worker.next("assignments")).items]
        items = [{"lease": lease, "result": bytes(16_000)} for lease in leases]
        for start in range(0, len(items), 35):
            await worker.report(items=items[start : start + 35])
        state = teams.server.group.replica.state
        await until(lambda: not state.leases)
        assert sum([(await root.run(name)).output_dropped for name in runs]) == 5
        assert (await teams.admin.get_run(failed)).attempts[0].error.message == error["message"]


async def test_waiting_payloads_do_not_lock_another_team_out(tmp_path):
    async with cluster(tmp_path, "{total_payloads: 1MiB}") as teams:
        await until(lambda: teams.server.group.replica.state.byte_limits.payloads)
        red, blue = await teams.user("editor:red"), await teams.user("editor:blue")
        await red.create("red/job", content_type="application/x-raw")
        for _ in range(4):
            await red.trigger("red/job", payload_override=bytes(260_000))
        refused = await red.error("TriggerJob", name="red/job", payload_override=bytes(20_000))
        assert refused.reason == "QUOTA_EXCEEDED"
        await blue.create("blue/job", payload=bytes(20_000), content_type="application/x-raw")
        (alarm,) = await alarms(teams)
        assert "limits.total_payloads" in alarm
        assert "namespace red" in alarm


async def test_triggers_keep_other_changes_in_the_access_log_and_gaps_are_reported(
    teams, monkeypatch
):
    monkeypatch.setattr("tocsin_node.core.store.access.EVENTS_MAX", 5)

    async def read(**options):
        return [(e.target, e.follows_gap) async for e in teams.admin.access_log(**options)]

    start = teams.server.group.replica.state.access.last_sequence
    for name in ("blue/job", "red/job"):
        await teams.root.create(name)
    own = await teams.root.trigger("blue/job")
    flood = [await teams.root.trigger("red/job") for _ in range(12)][-4:]
    targets = ["blue/job", "red/job", own, *flood]
    assert await read(after=start) == [(each, each == flood[0]) for each in targets]
    assert await read(after=start + 5) == [(each, each == flood[0]) for each in flood]
    assert await read(after=start + 11) == [(each, False) for each in flood]
    assert (await read(newest_first=True))[:7] == [(each, each == own) for each in targets[::-1]]

    for number in range(1, 7):
        if number == 6:
            assert not any(gap for _, gap in await read(after=start, administrative_only=True))
        await teams.policy("red", max_jobs=number)
    gaps = [gap for _, gap in await read(after=start, administrative_only=True)]
    assert gaps == [True, False, False, False, False]


async def test_every_namespace_setting_is_stored_and_returned(teams):
    numbers = [name for name in NamespacePolicy.__dataclass_fields__ if name.startswith("max_")]
    policy = NamespacePolicy("red", (), (), **{name: at + 1 for at, name in enumerate(numbers)})
    for each in policy, NamespacePolicy("red", (), (), max_priority=0):
        await teams.admin.apply_access(AccessPolicy(namespaces=[each]))
        assert each in (await teams.admin.get_access()).namespaces


@pytest.mark.parametrize(
    "bad", [{"max_priority": 10}, {"max_priority": -1}, {"max_payload_bytes": -1}]
)
async def test_bad_namespace_settings_are_rejected(teams, bad):
    refused = await teams.root.error("ApplyAccess", namespaces=[{"name": "red", **bad}])
    assert refused.reason == "FIELD_INVALID"
