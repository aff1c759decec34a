"""What the pages show to whom, with bad input and without a quorum."""

import asyncio
import html
import json
import re
from datetime import timedelta

import pytest

from tests.support.api import DEADLINE_S
from tests.support.dashboard import asking, button_of
from tests.support.web_cluster import web_cluster, working
from tocsin import Every, Job, Notify, Permanent, Worker
from tocsin_node.web.pages import frame

LISTS = (
    "/",
    "/jobs",
    "/jobs?q=report",
    "/runs",
    "/runs?q=Broken+REPORT",
    "/forecast",
    "/grid",
    "/queues",
    "/usage",
    "/cluster",
)
HOSTILE = "<i x='\">{{7*7}}"
FORM = {"job": "red/new", "queue": "red", "what": "handler", "handler": "h"}


@pytest.fixture
async def web(tmp_path):
    """Each team has a job whose run has failed."""
    async with web_cluster(tmp_path, secured=True) as web:
        worker = Worker(credentials=web.cluster.admin_file, queues=["red", "blue"], worker_id="w")

        @worker.handler
        def h(ctx, note):
            raise Permanent(f"{note} {HOSTILE}\x1b[2J", kind="Broken")

        async with working(worker):
            for team in ("red", "blue"):
                await web.teams.root.create(
                    f"{team}/report",
                    schedules=[{"every": {"seconds": 3600}}],
                    description=HOSTILE,
                    labels={"note": HOSTILE},
                    payload=b'{"note": "confidential"}',
                )
                run = await web.teams.root.trigger(f"{team}/report", request_id="1")
                async with asyncio.timeout(DEADLINE_S):
                    while not (await web.teams.root.run(run)).HasField("end_time"):
                        await asyncio.sleep(0.02)
        yield web


async def text_of(web, path, body=None, status=200, **options):
    response = await web.http(path, body, **options)
    assert response.status == status, (path, response.content[-1500:])
    return response.content.decode()


def pages_of(team):
    return f"/jobs/{team}/report", f"/runs/{team}/report/manual-1"


async def test_a_team_sees_nothing_of_another(web):
    token = (await web.teams.user("editor:red", name="ann")).secret
    for path in LISTS[:-1]:
        assert "blue" in await text_of(web, path)  # also fills the node's cache
        assert "blue" not in await text_of(web, path, token=token)
    job, run = pages_of("blue")
    log = "/v1/logs?run=blue/report/manual-1"
    for path in (job, run, log, f"{job}/edit", f"{job}/backfill", "/?namespace=blue", "/access"):
        await text_of(web, path, status=403, token=token)
    for path in ("/usage?namespace=blue", "/grid?namespace=blue", "/grid?job=blue/report"):
        await text_of(web, path, status=403, token=token)
    assert "manual-1" in await text_of(
        web, "/dialog", asking("JobService/RepairUndone", {"parent": "red"}), token=token
    )
    await text_of(
        web,
        "/dialog",
        asking("JobService/RepairUndone", {"parent": "blue"}),
        status=403,
        token=token,
    )
    review = await text_of(web, "/editor/review", FORM | {"job": "blue/report"}, token=token)
    assert "editor:blue" in review


@pytest.mark.slow
async def test_roles_decide_what_is_shown_and_offered(web):
    operator = {"confidential", "TriggerJob", "RetryRuns", "/backfill", "data-bulk", "/v1/logs"}
    operator |= {"PauseQueue", "RepairUndone", "DismissFailures"}
    editor = operator | {"/edit", "/jobs/new"}
    admin = editor | {'PauseQueue" data-body=\'{"name"', '"/access"'}
    roles = {"admin": admin, "editor:red": editor, "operator:red": operator, "viewer:red": set()}
    for role, expected in roles.items():
        token = (await web.teams.user(role)).secret
        text = "".join([await text_of(web, path, token=token) for path in LISTS + pages_of("red")])
        assert {word for word in admin if word in text} == expected, role
    monitor = (await web.teams.user("monitor")).secret
    await text_of(web, "/", status=303, token=monitor)
    assert "report" not in await text_of(web, "/queues", token=monitor)


async def test_each_side_is_offered_the_end_of_its_own_namespace_pause(web):
    red, path = await web.teams.user("operator:red"), "/usage?namespace=red"
    await web.client.pause_queue("red", "disks", "NAMESPACE")
    assert "ResumeQueue" not in await text_of(web, path, token=red.secret)
    await red.call("PauseQueue", name="red", kind="QUEUE_KIND_NAMESPACE", note=HOSTILE)
    own, admin = await text_of(web, path, token=red.secret), await text_of(web, path)
    assert (own.count("ResumeQueue"), admin.count("ResumeQueue")) == (1, 2)
    for words in ("Paused by an admin:</strong> disks", "Paused by its team:"):
        assert words in own
    resume = asking(*button_of(own, "Resume"))
    assert "It stays paused" in await text_of(web, "/dialog", resume, token=red.secret)
    assert "<i x" not in own
    assert path in await text_of(web, "/", token=red.secret)


async def test_the_tokens_page_shows_one_namespace_to_its_owners(web):
    owner, editor = [(await web.teams.user(role)).secret for role in ("owner:red", "editor:red")]
    for name in ("red:ci", "blue:ci"):
        await web.teams.user(name=name)
    for path, token in (("/tokens", owner), ("/tokens?namespace=red", None)):
        text = await text_of(web, path, token=token)
        assert ("red:ci" in text, "blue:ci" in text) == (True, False)
    assert "Choose a namespace" in await text_of(web, "/tokens")
    await text_of(web, "/tokens?namespace=blue", status=403, token=owner)
    await text_of(web, "/tokens", status=403, token=editor)
    assert "/tokens" not in await text_of(web, "/", token=editor)


async def test_calendars_and_subscriptions_follow_roles(web):
    hook = b'{"webhook": {"url": "https://hooks.example.com/secret"}}'
    for team in ("red", "blue"):
        await web.teams.root.call(
            "CreateCalendar", calendar={"name": f"{team}/noon", "crons": ["* 12 * * *"]}
        )
        await web.client.apply_job(
            Job(name=f"{team}/pager", handler="notify", queue=team, payload=hook, notify=Notify())
        )
    for role, shown in (("viewer:red", False), ("editor:red", True)):
        token = (await web.teams.user(role)).secret
        paths = "/calendars", "/calendars/red/noon", "/subscriptions", "/jobs/red/pager"
        text = "".join([await text_of(web, path, token=token) for path in paths])
        assert "blue" not in text
        for word in ("hooks.example.com", "DeleteCalendar", "Send a test"):
            assert (word in text) is shown, (role, word)
        await text_of(web, "/calendars/blue/noon", status=403, token=token)
        assert ("red/report" in await text_of(web, "/runs?q=confidential", token=token)) is shown


async def test_a_subscription_shows_its_options_and_why_it_is_blocked(web):
    for name, notify in {
        "red/chat": Notify(after_failures=3, summary=timedelta(minutes=5)),
        "blue/alarms": Notify(["ALARM_RAISED"]),
    }.items():
        await web.client.apply_job(
            Job(name=name, handler="chat", queue=name.partition("/")[0], notify=notify)
        )
    await web.client.trigger("red/chat")
    text = await text_of(web, "/subscriptions")
    assert ">Problems<" in text
    assert "Once per streak of 3, summary every 5m" in text
    assert "no worker offers handler" in text
    assert "The cluster" in text
    assert "All of blue" not in text


async def test_markup_and_escapes_stay_text(web):
    paths = "/", "/jobs", "/runs", *pages_of("red"), "/jobs/red/report/edit"
    texts = [await text_of(web, path) for path in paths]
    texts.append(await text_of(web, "/editor/review", FORM | {"description": HOSTILE}))
    for text in texts:
        assert HOSTILE in html.unescape(text)
        assert "<i x" not in text
        assert "\x1b" not in text


@pytest.mark.slow
async def test_bad_parameters_are_no_server_errors(web):
    keys = "q", "show", "page", "namespace", "job", "at", "before", "attempt", "from", "to"
    values = "%00%22=", "9" * 30, "0001-01-01T00:00", "9999-12-31T23:59:59Z"
    zone = {"Cookie": "tocsin_zone=Asia%2FTokyo"}
    for path in (
        "/jobs",
        "/runs",
        "/calendars",
        "/subscriptions",
        "/usage",
        "/access",
        "/tokens",
        *pages_of("red"),
        "/jobs/red/report/backfill",
    ):
        for query in (f"{key}={value}" for key in keys for value in values):
            assert (await web.http(f"{path}?{query}", headers=zone)).status < 500, (path, query)
    for key in ("job", "by", "page", "from", "to"):
        for query in (f"namespace=red&{key}={value}" for value in values):
            assert (await web.http(f"/grid?{query}", headers=zone)).status < 500, query
    for zone in ("..%2Fx", "Europe", "%00", "x" * 500):
        await text_of(web, "/", headers={"Cookie": f"tocsin_zone={zone}"})
    for more in ("[", "- a", "job: b", "priority: " + "9" * 30, "job: a\nhandler: h\n---"):
        assert "cannot be saved" in await text_of(web, "/editor/review", FORM | {"more": more})
    assert "<h1>Not found" in await text_of(web, "/x", status=404, headers={"Accept": "text/html"})


async def test_the_editor_reads_no_file_of_the_server(web, tmp_path):
    (tmp_path / "private").write_text('{"a": "contents"}')
    form = FORM | {"more": f'payload: "@{tmp_path}/private"'}
    assert "files cannot be used here" in await text_of(web, "/editor/review", form)


async def test_the_review_masks_a_password_and_saves_it(web):
    await web.client.apply_job("red/backup", command="psql postgres://u:hunter1@db", queue="red")
    etag = str((await web.client.get_job("red/backup")).etag)
    command = "psql postgres://u:hunter2@db"
    form = FORM | {"job": "red/backup", "etag": etag, "what": "command", "command": command}
    review = await text_of(web, "/editor/review", form)
    body = re.search("data-body='(.*?)'", review)[1]
    assert "u:***changed***@db" in review
    assert "hunter" not in review.replace(body, "")
    await text_of(web, "/v1/JobService/UpdateJob", json.loads(body) | {"requestId": "mine"})
    assert command.encode() in (await web.client.get_job("red/backup")).payload


async def test_a_change_after_the_review_is_a_conflict(web):
    form = FORM | {"job": "red/report"}
    assert "already exists" in await text_of(web, "/editor/review", form)
    form["etag"] = str((await web.client.get_job("red/report")).etag)
    review = await text_of(web, "/editor/review", form)
    assert "Somebody else" not in review
    await web.client.apply_job(Job(name="red/report", handler="theirs", queue="red"))
    body = json.loads(re.search("data-body='(.*?)'", review)[1]) | {"requestId": "mine"}
    assert "ETAG_MISMATCH" in await text_of(web, "/v1/JobService/UpdateJob", body, 409)
    assert "Somebody else changed" in await text_of(web, "/editor/review", form)


async def test_the_preview_uses_the_calendars_of_the_jobs_namespace(web):
    await web.teams.root.call(
        "CreateCalendar", calendar={"name": "red/noon", "crons": ["* 12 * * *"]}
    )
    form = FORM | {"when": "cron", "cron": "0 11,12 * * *", "exclude": "noon"}
    assert "excluded by red/noon" in await text_of(web, "/editor/preview", form)


async def test_without_a_quorum_data_is_marked_stale_and_then_withheld(tmp_path, monkeypatch):
    async with web_cluster(tmp_path, 3) as web, asyncio.timeout(60):
        await web.client.apply_job(Job(name="a/report", handler="h", schedules=[Every("1h")]))
        node = await web.cluster.leader()
        for follower in await web.cluster.followers():
            await web.cluster.stop_node(follower)
        while b"Stale data" not in (await web.http("/cluster", node=node)).content:
            await asyncio.sleep(0.1)
        for path in (*LISTS, "/jobs/a/report"):
            text = await text_of(web, path, node=node)
            assert "Stale data" in text
            assert "data-rpc" not in text
        monkeypatch.setattr(frame, "STALE_MAX_S", 0)
        text = await text_of(web, "/jobs", status=503, node=node)
        assert text.count("Unreachable") == 2
        assert "report" not in text


async def test_the_timeline_shows_the_result_of_an_evicted_run_without_a_link(web):
    worker = Worker(credentials=web.cluster.admin_file, queues=["red"], worker_id="w2")

    @worker.handler
    def broken(ctx):
        raise Permanent("no")

    admin = web.teams.admin
    job = Job(name="red/tick", handler="broken", queue="red", schedules=[Every("1s")], keep_runs=1)
    await admin.apply_job(job)
    async with working(worker), asyncio.timeout(DEADLINE_S):
        while True:
            failures = (await admin.audit_jobs("red/tick"))[0].unsuccessful
            if failures and (await admin.explain("red/tick", failures[0].time))[0].run_evicted:
                break
            await asyncio.sleep(0.05)
    at = f"{failures[0].time:%Y-%m-%dT%H:%M:%SZ}"
    text = await text_of(web, f"/jobs/red/tick?at={at}")
    assert re.search(r'<a class="cell (\w+)"', text)[1] == "failed"
    assert "The ledger keeps its result: FAILED" in text
    assert "Open run" not in text
