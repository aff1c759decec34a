"""Pages and commands behave the same when the cluster's messages are reworded."""

import json
import re
from dataclasses import replace
from datetime import datetime

import httpcore
import pytest

from tests.support.dashboard import asking, button_of, confirming
from tests.web.test_failures import ONE, REPAIR, TWO, main_button, pipeline, site
from tests.web.test_forms import Fields
from tocsin import Cron
from tocsin.diagnostics import Advice
from tocsin_node.admission import RequestError
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.planning.causes import Causes
from tocsin_node.planning.needs import Judge

__all__ = ["site"]


@pytest.fixture
def reworded(monkeypatch):
    init = RequestError.__init__

    def reword(self, reason, message, violations=(), detail=None):
        violations = tuple(replace(each, message="no; job.queue: no") for each in violations)
        init(self, reason, "refused", violations, detail)

    monkeypatch.setattr(RequestError, "__init__", reword)
    monkeypatch.setattr(Causes, "fix", lambda *_: Advice(command="repair it"))
    monkeypatch.setattr(Judge, "describe", lambda *_: "its input is missing")
    monkeypatch.setattr(Dispatcher, "explain", lambda *_: "not yet")


async def post(site, path, body):
    headers = {"Content-Type": "application/json", "X-Tocsin-Request": "1"}
    async with httpcore.AsyncConnectionPool() as pool:
        content = json.dumps(body).encode()
        response = await pool.request("POST", site.url + path, headers=headers, content=content)
    return response.content.decode()


async def press(site, markup, label):
    rpc, body = button_of(markup, label)
    if label == "Save":
        answer = await post(site, f"/v1/{rpc}", body)
    else:
        asked = asking(rpc, body)
        answer = await post(site, "/dialog", confirming(await post(site, "/dialog", asked), asked))
    assert "error" not in json.loads(answer)


async def test_a_blocking_job_offers_the_widest_repair(site, reworded):
    for name in ("ingest", "a", "z"):
        needs = [] if name == "ingest" else ["ingest"]
        await site.create(name, schedules=[Cron("0 1 * * *")], needs=needs)
    await pipeline(site)
    await site.cluster.advance("61m")
    (failure,) = await site.client.list_problems()
    (group,) = failure.effects
    assert (group.job_count, group.problem.repair_to_time) == (3, datetime.fromisoformat(TWO))
    assert await main_button(site, "ingest") == REPAIR
    await site.client.dismiss_failures("ingest")
    assert (await main_button(site, "ingest"))[0] == "Trigger"


async def test_only_a_run_for_later_can_be_started_now(site, reworded):
    await site.create("a", queue="unserved")
    later = await site.client.trigger("a", delay="1h")
    assert "Start now" in await site.page(f"/runs/{later.name}")
    assert "Start now" not in await site.page(f"/runs/{(await site.client.trigger('a')).name}")
    await site.cluster.advance("2h")
    assert "Start now" not in await site.page(f"/runs/{later.name}")


async def test_the_editor_places_each_problem(site, reworded):
    await site.create("up")
    await site.create("a", schedules=[Cron("0 1 * * *")], after=["up"])
    form = Fields(await site.page("/jobs/default/a/edit")).values
    (cell,) = (name for name in form if re.fullmatch(r"after\.\d+\.job", name))
    changes = {"cron": "99 * * * *", "description": "x" * 2_000, cell: "absent"}
    problems = json.loads(await post(site, "/editor/review", form | changes))["problems"]
    assert {each["field"] for each in problems} == set(changes)


async def test_an_error_lists_every_invalid_field(site, reworded):
    answer = await post(site, "/v1/JobService/PauseJob", {"name": "A B", "note": "x" * 300})
    assert [each["field"] for each in json.loads(answer)["error"]["violations"]] == ["name", "note"]


async def test_a_misspelt_name_gets_a_suggestion(site, reworded):
    await site.create("report")
    assert "did you mean default/report?" in site.tocsin("job get reprot", exit_code=3).stderr


@pytest.mark.parametrize("keep", [False, True])
async def test_the_editor_keeps_a_paused_jobs_times_or_its_page_repairs_them(site, keep):
    await site.create("a", schedules=[Cron("0 1 * * *")])
    await site.client.pause_job("a", hold=False)
    await site.cluster.advance("1h")
    form = Fields(await site.page("/jobs/default/a/edit")).values
    edit = {"description": "fixed"} if keep else {"cron": "0 1,13 * * *"}
    review = await post(site, "/editor/review", form | edit)
    assert (f"skips its times since {ONE}" in review) == (not keep)
    await press(site, review, "Save")
    if not keep:
        await press(site, await site.page("/jobs/default/a"), "Run the skipped times")
    await site.client.resume_job("a")
    await site.cluster.advance(30)
    assert site.started == ["a"]
