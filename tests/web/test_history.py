"""The archive in commands, on pages and over HTTP, for teams on a real node."""

import html
import json
import logging
import re
import threading
from urllib.parse import urljoin

import pytest

from tests.support.api import DEADLINE_S, until
from tests.support.searches import allow_queries
from tests.support.spanning import names, pages
from tests.support.web_cluster import web_cluster, working
from tests.support.web_steps import ended, page, tocsin
from tocsin import Permanent, Worker
from tocsin_node.archive import processes
from tocsin_node.service._pages import decode_token
from tocsin_node.service.history import reading

OLD, NEW = "red/a/manual-old", "red/a/manual-new"


@pytest.fixture
async def web(tmp_path, monkeypatch):
    """`red/a` has failed twice, and only the archive has the first run."""
    for limit in "WITHIN_S", "REQUIRED_WITHIN_S":  # A busy machine starts processes slowly.
        monkeypatch.setattr(reading, limit, DEADLINE_S)
    async with web_cluster(tmp_path, secured=True, more="archive: {enabled: true}\n") as web:
        worker = Worker(credentials=web.cluster.admin_file, queues=["red"])

        @worker.handler
        def broken(ctx, text):
            logging.getLogger("job").warning("logged %s", text)
            raise Permanent(f"failed on {text}")

        editor = await web.teams.user("editor:red", name="first-owner")
        await editor.create("red/a", handler="broken", keep_runs=1, payload=b'{"text": "secret"}')
        async with working(worker):
            for each in "old", "new":
                run = await web.client.trigger("red/a", request_id=each, key=f"secret-{each}")
                await ended(web, run)
                assert b"logged" in await web.read(run.name)  # waits for its upload
                if run.name == OLD:
                    await web.client.dismiss("red/a", run=OLD)  # A listed run is not evicted.
            assert await web.teams.server.group.archive.flush(DEADLINE_S)
            yield web


async def everything(user, **scope):
    return await pages(user, "ListRuns", "runs", with_archived=True, **scope), (
        await user.call("ExportRuns", with_archived=True, **scope)
    ).runs


async def test_commands_and_pages_open_an_archived_run(web):
    assert "archived" in await tocsin(web, f"run get {OLD}")
    assert "failed on secret" in await tocsin(web, "run output red/a --key secret-old")
    assert "logged secret" in await tocsin(web, f"logs {OLD}")
    assert "is archived" in await tocsin(web, "run retry red/a --key secret-old", code=3)
    for command in "run list red/", "run export --archived":
        output = await tocsin(web, command)
        assert (OLD in output, NEW in output, "reaches back" in output) == (True, True, True)
    for command in "run list --no-archived", "run export":
        assert OLD not in await tocsin(web, command)
    assert "--archived" in await tocsin(web, "run export")
    unknown = await tocsin(web, "run get red/a --key never", code=3)
    assert "history reaches back to the cluster's start" in unknown
    assert "write '10m ago'" in await tocsin(web, "job export red/ --as-of 10m", code=2)
    answer = await page(web, "/v1/RunService/GetRun", {"name": OLD, "withArchived": True})
    assert json.loads(answer)["run"]["archived"]
    assert "2 finished runs" in await page(web, "/jobs/red/a")
    listing = await page(web, "/runs")
    for name in OLD, NEW:
        assert f"/runs/{name}" in listing
        assert (f'value="{name}"' in listing) is (name == NEW)
        text = await page(web, f"/runs/{name}")
        assert (">Repair</button>" in text, "RetryRuns" in text) == (name == NEW, False)


async def test_commands_and_pages_work_while_the_archive_is_frozen(web, monkeypatch):
    monkeypatch.setattr(reading, "WITHIN_S", 0.1)
    monkeypatch.setattr(reading, "REQUIRED_WITHIN_S", 0.1)
    thaw, call = threading.Event(), processes._Child.call
    monkeypatch.setattr(processes._Child, "call", lambda *each: thaw.wait() and call(*each))
    try:
        for output in await tocsin(web, "run list"), await page(web, "/jobs/red/a"):
            assert (NEW in output, "may be incomplete" in output) == (True, True)
        assert "logged secret" in await tocsin(web, "logs red/a")
        assert "may have existed" in await tocsin(web, f"run get {OLD}", code=3)
    finally:
        thaw.set()


async def test_a_log_is_stored_although_its_run_has_left_memory(web, monkeypatch):
    await web.teams.root.create("red/b", handler="say", keep_runs=1)
    user = await web.teams.user("worker:red")
    worker = Worker(credentials=web.credential_file(user), queues=["red"])
    worker.add_handler("say", lambda context: print(context.run))
    async with working(worker):
        with monkeypatch.context() as patch:
            patch.setattr("tocsin.worker._capture._logs.Uploader._is_due", lambda *_: False)
            runs = [await (await web.client.trigger("red/b")).wait() for _ in range(3)]
        await until(lambda: not worker._services.logs._logs)
    evicted = await web.teams.root.error("GetRun", name=runs[0].name, with_archived=False)
    assert evicted.reason == "RUN_NOT_FOUND"
    assert [await web.read(run.name) for run in runs] == [f"{r.name}\n".encode() for r in runs]

    first, second, _ = ({"run": r.name, "fencing_token": r.attempts[0].fencing_token} for r in runs)
    others = [second, second | {"fencing_token": 1}, second | {"run": "red/b/manual-none"}]
    found = await user.call("LocateLog", write=True, others=others, **first)
    assert list(map(bool, found.other_keys)) == [True, False, False]
    blue = await web.teams.user("worker:blue")
    assert (await blue.error("LocateLog", write=True, **first)).reason == "PERMISSION_DENIED"


async def test_roles_hide_what_they_hide_in_memory(web):
    viewer = await web.teams.user("viewer:red", "operator:blue")
    await tocsin(web, 'job update red/a --payload {"text":"secret2"}')
    (change, _) = (await viewer.call("ListJobChanges", name="red/a")).changes
    answers = [
        change,
        await everything(viewer),
        await viewer.call("GetRun", name=OLD, with_archived=True, with_payload=True),
        await viewer.call("ListJobsAsOf", parent="red", time=change.time),
    ]
    assert (OLD in str(answers), "secret" in str(answers)) == (True, False)
    for terms in "key=secret-old", "text=secret", "search=secret":
        assert await everything(viewer, filter=terms) == ([[]], [])
    assert (await viewer.error("LocateLog", run=OLD)).reason == "PERMISSION_DENIED"
    assert "needs the operator role" in await tocsin(web, "job history red/a", user=viewer)
    blue = await web.teams.user("owner:blue")
    for terms in "", "job=red/a", "namespace=red", f"parent={OLD}", "state=FAILED":
        assert await everything(blue, filter=terms) == ([[]], [])


async def test_a_new_owner_reads_nothing_of_the_earlier_one(web):
    root = web.teams.root
    await root.create("red/gone")
    await root.call("DeleteJob", name="red/gone")
    await tocsin(web, 'job update red/a --payload {"text":"public"}')
    before = (await root.call("ListJobChanges", name="red/gone")).changes[-1].time
    await tocsin(web, "access offboard red --keep-jobs --yes")
    await web.teams.policy("red", ["red"])
    owner = await web.teams.user("owner:red")
    assert OLD not in str(await everything(owner))
    assert OLD in await names(root, "ListRuns", "runs", with_archived=True)
    for method, fields, reason in (
        ("GetRun", {"name": OLD, "with_archived": True}, "RUN_NOT_FOUND"),
        (
            "GetByKey",
            {"name": "red/a", "key": "secret-old", "with_archived": True},
            "RUN_NOT_FOUND",
        ),
        ("LocateLog", {"run": OLD}, "RUN_NOT_FOUND"),
        ("ListJobChanges", {"name": "red/gone"}, "JOB_NOT_FOUND"),
        ("ListJobsAsOf", {"parent": "red", "time": before}, "ARCHIVE_INCOMPLETE"),
    ):
        assert (await owner.error(method, **fields)).reason == reason
    changes = str(await owner.call("ListJobChanges", name="red/a"))
    assert [word in changes for word in ("public", "secret", "first-owner")] == [True, False, False]


async def test_an_earlier_run_stays_hidden_in_the_archive_if_it_ends_later(web):
    root, worker = web.teams.root, Worker(credentials=web.cluster.admin_file, queues=["red"])
    worker.handler("h")(lambda ctx: None)
    await root.create("red/parts", parts={"count": 2}, keep_runs=1)
    earlier = await root.trigger("red/parts", request_id="secret")
    await web.teams.policy("red", [])
    await web.teams.policy("red", ["red"])
    await tocsin(web, "access grant red --release-runs")
    owner, state = await web.teams.user("owner:red"), web.teams.server.group.replica.state
    async with working(worker):
        await ended(web, await web.client.get_run(earlier))
        assert "secret" not in str(await owner.call("GetChildGrid", name="red/parts"))
        await ended(web, await web.client.trigger("red/parts", request_id="own"))
    await until(lambda: earlier not in state.runs)
    for name in earlier, f"{earlier}@0":
        assert (await root.call("GetRun", name=name, with_archived=True)).run.archived
        error = await owner.error("GetRun", name=name, with_archived=True)
        assert error.reason == "RUN_NOT_FOUND"
    found = str(await everything(owner))
    assert ("manual-own" in found, "secret" in found) == (True, False)


async def test_a_bad_deploy_is_found_and_undone(web, monkeypatch):
    monkeypatch.setattr("tocsin.cli._suggest.TIMEOUT_S", DEADLINE_S)

    def file(command, *jobs):
        keys = f"queue: blue\ncommand: {command}\ncron: '@yearly'\n"
        return "---\n".join(f"job: blue/{job}\n{keys}" for job in jobs)

    user = await web.teams.user("editor:blue", name="deploy")
    deploy = "job apply -f - --prune --namespace blue --yes"
    await tocsin(web, deploy, user=user, stdin=file("good", "edited", "pruned"))
    good = await tocsin(web, "job export blue/")
    time = (await user.call("ListJobChanges", name="blue/pruned")).changes[0].time.ToJsonString()
    await tocsin(web, deploy, user=user, stdin=file("bad <b>", "edited", "added"))
    waiting = await user.trigger("blue/edited")

    diff = "updated by deploy\n  - command: good\n  + command: bad <b>\n"
    assert diff in await tocsin(web, "job history blue/edited")
    assert "tocsin job history blue/pruned" in await tocsin(web, "job get blue/pruned", code=3)
    assert "job history" not in await tocsin(web, "job get blue/never", code=3)
    assert '"kind": "deleted"' in await tocsin(web, "job history blue/pruned -o json")
    for path in "/jobs/blue/edited", "/jobs/blue/edited/history":
        assert b"<ins>+ command: bad &lt;b&gt;</ins>" in (await web.http(path)).content
    assert b"by deploy" in (await web.http("/jobs/blue/pruned")).content
    await tocsin(web, f"job export blue/added --as-of {time}", code=3)
    assert "there was no job" in await tocsin(web, "job export blue/added --as-of -20m", code=3)

    warning, old = (await tocsin(web, f"job export blue/ --as-of {time}", user=user)).split("\n", 1)
    assert warning.endswith("blue/added")
    await tocsin(web, f"{deploy} --all-owners", user=user, stdin=old)
    assert await tocsin(web, "job export blue/") == good
    assert b"good" in (await web.client.get_run(waiting)).payload
    await user.call("PauseJob", name="blue/pruned")
    found = await pages(user, "ListJobChanges", "changes", name="blue/pruned", page_size=1)
    assert [change.kind for (change,) in found] == ["paused", "created", "deleted", "created"]


async def test_commands_and_pages_continue_a_search(web, monkeypatch):
    await web.teams.root.create("red/b", keep_runs=1)
    for _ in range(4):
        await web.client.cancel_runs([(await web.client.trigger("red/b")).name])
    allow_queries(monkeypatch, 3, window=1)
    output = await tocsin(web, "run list --filter text=manual-old")
    assert (output.count(OLD), "incomplete" in output) == (1, False)
    shown = [await page(web, "/runs?q=manual-old")]
    while link := re.search(r'rel="next" href="([^"]+)">Continue searching', shown[-1]):
        shown.append(await page(web, urljoin("/runs", html.unescape(link[1]))))
    assert "Nothing found yet" in shown[0]
    assert sum(f"/runs/{OLD}" in each for each in shown) == 1
    assert not any("Nothing matches" in each or "may be incomplete" in each for each in shown)


async def test_a_page_token_does_not_show_what_a_payload_contains(web, monkeypatch):
    viewer = await web.teams.user("viewer:red")
    await web.client.cancel_runs([(await web.client.trigger("red/a")).name])
    allow_queries(monkeypatch, 3, window=1)
    for terms in "text=secret", "search=secret", "text=absent":
        token, positions = "", []
        while token := (
            await viewer.call("ListRuns", filter=terms, with_archived=True, page_token=token)
        ).next_page_token:
            positions.append(decode_token(token, "ListRuns", "", terms))
        assert {name for _, name in positions} == {""}
