"""The leader carries out a confirmed repair or dismissal only while its plan is the same."""

import json
import re
from datetime import timedelta

import pytest

from tests.support.dashboard import asking, confirming
from tests.web.test_failures import ONCE, site  # noqa: F401
from tocsin import Cron
from tocsin_node.core.rules.policies.overlap import QUEUE_ALL_MAX
from tocsin_node.service.jobs import _dismissals, _repair_undone
from tocsin_node.web.pages import dialogs

# ruff: noqa: F811

REPAIR = "JobService/RepairUndone", {"parent": "default/ingest"}
DISMISS = "JobService/DismissFailures", {"name": "default/ingest"}
DELETE = "JobService/DeleteJob", {"name": "default/ingest"}


@pytest.fixture
async def failed(site):
    await site.create("ingest", overlap_policy="ALLOW", **ONCE)
    await site.run("ingest")
    return site


@pytest.mark.parametrize(("rpc", "body"), [REPAIR, DISMISS])
async def test_a_failure_beyond_the_listed_steps_changes_the_digest(failed, monkeypatch, rpc, body):
    monkeypatch.setattr(_repair_undone, "STEPS_MAX", 1)
    monkeypatch.setattr(_dismissals, "DISMISSALS_MAX", 1)

    async def confirmation():
        plan = await call(failed, rpc, body | {"validateOnly": True})
        return body | {"planDigest": plan.get("plan", plan)["planDigest"], "requestId": "mine"}

    outdated = await confirmation()
    await failed.run("ingest")
    failed.failing.clear()
    assert (await call(failed, rpc, outdated, 409))["error"]["reason"] == "PLAN_CHANGED"
    await failed.cluster.advance(5)
    assert (len(failed.started), len(await failed.client.list_undone())) == (2, 2)

    current = await confirmation()
    for is_repeat in False, True:
        answer = await call(failed, rpc, current)
        assert answer.get("plan", answer)["repeated"] is is_repeat
        await failed.cluster.advance(5)
    assert len(failed.started) == (4 if rpc == REPAIR[0] else 2)
    assert await failed.client.list_undone() == []


@pytest.mark.parametrize(("rpc", "body"), [REPAIR, DISMISS, DELETE])
async def test_the_leader_refuses_a_change_after_the_dialogs_own_check(
    failed, monkeypatch, rpc, body
):
    carry_out = dialogs._carry_out

    async def after_a_change(*args):
        if rpc == DELETE[0]:
            await failed.client.trigger("ingest", delay="1d")
        else:
            await failed.run("ingest")
        return await carry_out(*args)

    monkeypatch.setattr(dialogs, "_carry_out", after_a_change)
    answer = await failed.confirm(await failed.dialog(rpc, body), rpc, body)
    assert ("1 future timer" if rpc == DELETE[0] else "2 runs") in answer
    await failed.cluster.advance(5)
    assert len(await failed.client.list_undone()) == len(failed.started)


@pytest.mark.parametrize(("rpc", "body"), [REPAIR, DISMISS])
async def test_a_digest_of_another_length_is_refused(failed, rpc, body):
    answer = await call(failed, rpc, body | {"planDigest": "x" * 1_000}, 400)
    assert "plan_digest" in answer["error"]["message"]


@pytest.mark.parametrize(
    "change",
    [
        {"rpc": "JobService/CreateJob"},
        {"body": []},
        {"requestId": "a b"},
        {"selected": ["default/ingest"] * 101},
        {"selected": ["default/ingest"], "body": {"note": "x" * 2_000}},
        {"options": {"note": 1}},
        {"options": {"resumeIn": "1e99"}},
        {"unknown": True},
    ],
)
async def test_a_dialog_refuses_bad_input(failed, change):
    asked = asking("JobService/PauseJob", {"name": "default/ingest"})
    await failed.post("/dialog", asked | change, status=400)


async def test_a_deletion_names_the_first_time_of_a_backlog(site):
    schedules = [Cron("* * * * *")]
    await site.create("ingest", schedules=schedules, latest_only=False, queue="idle")
    await site.cluster.advance(f"{QUEUE_ALL_MAX + 10}m")
    runs = [run async for run in site.client.list_runs(parent="default/ingest")]
    first = max(run.nominal_time for run in runs) + timedelta(minutes=1)
    assert len(runs) < QUEUE_ALL_MAX + 10
    assert f"times from Mar 1 2025, {first:%H:%M:%S} on will not" in await site.dialog(*DELETE)


async def test_a_selection_leaves_out_and_names_a_run_that_it_cannot_change(failed):
    (ended,) = await failed.client.list_undone()
    timer = await failed.client.trigger("ingest", key="trial-9", delay="1m")
    asked = asking("RunService/CancelRuns", {}) | {"selected": [ended.run, timer.name]}
    shown = await failed.post("/dialog", asked)
    assert "Cancel 1 run, including 1 future timer?" in shown
    assert f"{ended.run} has already ended" in shown
    outcome = json.loads(await failed.post("/dialog", confirming(shown, asked)))
    assert outcome["message"] == "Cancelling 1 run"
    await failed.cluster.advance("2m")
    assert failed.started == ["ingest"]


@pytest.mark.parametrize("rpc", ["JobService/ResumeJob", "JobService/PauseJob"])
async def test_a_dialog_shows_the_note_of_the_pause_that_it_ends_or_replaces(failed, rpc):
    body = {"name": "default/ingest"}
    await failed.client.pause_job("ingest", note="mine")
    shown = await failed.dialog(rpc, body)
    await failed.client.pause_job("ingest", note="ann: migration")
    assert "ann: migration" in await failed.confirm(shown, rpc, body)


async def test_a_dialog_shows_the_note_of_a_queues_pause(failed):
    await failed.client.pause_queue("default", note="ann: migration")
    assert "ann: migration" in await failed.dialog("QueueService/ResumeQueue", {"name": "default"})


@pytest.mark.parametrize("is_selected", [False, True])
@pytest.mark.parametrize("rpc", ["RunService/CancelRuns", "RunService/RetryRuns"])
async def test_a_dialog_shows_the_arguments_of_its_runs(failed, rpc, is_selected):
    run = await failed.client.trigger("ingest", args={"order": "ord-1042"}, delay="1d")
    if rpc.endswith("RetryRuns"):
        await call(failed, "RunService/CancelRuns", {"names": [run.name]})
    asked = asking(rpc, {"names": [run.name]})
    if is_selected:
        asked = asking(rpc, {}) | {"selected": [run.name]}
    assert "ord-1042" in await failed.post("/dialog", asked)


async def test_the_late_tile_opens_no_timer_that_is_not_due(site):
    await site.create("ingest", queue="idle", overlap_policy="ALLOW")
    await site.client.trigger("ingest", key="is-late")
    await site.client.trigger("ingest", key="for-tomorrow", delay="1d")
    await site.cluster.advance("10m")
    link = re.search(r'href="([^"]*)">Late runs<b>1<', await site.page("/"))[1]
    listed = await site.page(link)
    assert "is-late" in listed
    assert "for-tomorrow" not in listed


async def call(site, rpc, body, status=200):
    return json.loads(await site.post(f"/v1/{rpc}", body, status))
