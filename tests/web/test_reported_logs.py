"""Small logs that travel with their reports."""

import asyncio
import json

import pytest

from tests.scheduler_sim.pacing import paced
from tests.support.access import end_of
from tests.support.api import DEADLINE_S, until
from tests.support.web_cluster import web_cluster, working
from tocsin import Job, Worker
from tocsin.v1.worker_pb2 import COMPLETION_OUTCOME_APPLIED
from tocsin.worker._capture import _logs
from tocsin.workers.shell import create_shell_worker
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.runlogs.membership import Membership
from tocsin_node.service import log_relay
from tocsin_node.service.workers import _logs as reported


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """A secured node. Its store hangs unless `is_open` is set. `uploads` has workers' own."""
    call, upload = log_relay.LogRelay._call, _logs.Uploader._upload_all

    async def call_when_open(relay, rows):
        await site.is_open.wait()
        return await call(relay, rows)

    async def note_upload(uploader, due):
        site.uploads += [entry.lease.run for entry in due]
        await upload(uploader, due)

    monkeypatch.setattr(log_relay.LogRelay, "_call", call_when_open)
    monkeypatch.setattr(_logs.Uploader, "_upload_all", note_upload)
    monkeypatch.setattr(log_relay, "TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr(_logs, "REPORTED_WITHIN_S", 600)
    async with web_cluster(tmp_path, secured=True) as site:
        site.apps["n1"].state.node_link.update(Membership(site.config.web_urls()))
        site.uploads, site.is_open = [], asyncio.Event()
        site.is_open.set()
        yield site


async def speaker(site, handler=lambda context: print("a line of output")):
    await site.teams.root.create("red/say", handler="say")
    user = await site.teams.user("worker:red")
    worker = Worker(credentials=site.credential_file(user), queues=["red"], slots=1)
    worker.add_handler("say", handler)
    return worker


async def attempt(site, team):
    await site.teams.root.create(f"{team}/job", lease_duration={"seconds": 300})
    await site.teams.root.trigger(f"{team}/job")
    session = await (await site.teams.user(f"worker:{team}")).work(team)
    lease = await session.lease()
    await session.send(heartbeat={"seq": 1, "items": [{"lease": lease}]})
    return session, lease


def logs(lease, data=b"x", count=1):
    chunk = {"run": lease.run, "fencing_token": lease.fencing_token, "data": data, "last": True}
    return {"chunks": [chunk] * count}


async def test_a_hung_store_holds_no_slot_and_the_worker_keeps_its_logs(site):
    site.is_open.clear()
    async with working(await speaker(site)) as worker:
        runs = [await (await site.client.trigger("red/say")).wait() for _ in range(3)]
        await until(lambda: not worker._session.pending())
        assert len(worker._services.logs._logs) == 3
        files = [path for path in site.config.node_data_dir("n1").rglob("*") if path.is_file()]
        on_disk = b"".join(path.read_bytes() for path in files)
        assert b"red/say" in on_disk
        assert b"a line of output" not in on_disk
        site.is_open.set()
        await until(lambda: not worker._services.logs._logs)
    assert [await site.read(run.name) for run in runs] == [b"a line of output\n"] * 3
    assert site.uploads == []


@pytest.mark.parametrize("cause", ["no room", "no answer", "exit"])
async def test_the_worker_uploads_a_log_that_is_not_confirmed(site, monkeypatch, cause):
    site.is_open.clear()
    monkeypatch.setattr("tocsin.worker._link._connection.APPEND_WITHIN", 0.05)
    if cause == "no room":
        monkeypatch.setattr(log_relay, "WAITING_BYTES_MAX", 0)
    if cause == "no answer":
        monkeypatch.setattr(_logs, "REPORTED_WITHIN_S", 0.2)
    async with working(await speaker(site)) as worker:
        run = await (await site.client.trigger("red/say")).wait()
        if cause != "exit":
            await until(lambda: not worker._services.logs._logs)
    assert (await site.read(run.name), site.uploads) == (b"a line of output\n", [run.name])


async def test_the_end_of_a_live_log_travels_with_the_report(site, monkeypatch):
    async def talk(context):
        print("first")
        await until(lambda: any(log.spool.sent for log in worker._services.logs._logs.values()))
        print("last")

    monkeypatch.setattr(_logs, "FIRST_UPLOAD_S", 0)
    monkeypatch.setattr(_logs, "UPLOAD_EVERY_S", 600)
    async with working(worker := await speaker(site, talk)):
        run = await (await site.client.trigger("red/say")).wait()
        assert await site.read(run.name) == b"first\nlast\n"
        assert site.uploads == [run.name]


async def test_a_team_writes_only_its_own_logs_and_leaves_room_for_others(site, monkeypatch):
    monkeypatch.setattr(log_relay, "WAITING_BYTES_MAX", 25_000)
    (red, own), (blue, theirs) = await attempt(site, "red"), await attempt(site, "blue")
    await red.send(completions={"seq": 1, "logs": logs(theirs)})
    assert (await red.next("log_acks")).failed_seqs == [1]
    site.is_open.clear()
    for seq in 2, 3, 4:
        await red.send(completions={"seq": seq, "logs": logs(own, bytes(10_000))})
    assert (await red.next("log_acks")).failed_seqs
    items = [{"lease": theirs, "result": b""}]
    outcome = await blue.report(seq=1, items=items, logs=logs(theirs, b"b" * 10_000))
    assert outcome == COMPLETION_OUTCOME_APPLIED
    site.is_open.set()
    assert (await blue.next("log_acks")).stored_seqs == [1]
    assert await site.read(theirs.run) == b"b" * 10_000

    for session, excess in (red, logs(own, count=201)), (blue, logs(theirs, bytes(256 * 1024))):
        await session.send(completions={"seq": 5, "logs": excess})
        assert await end_of(session.stream) == "FIELD_INVALID"


async def test_in_a_crowd_a_commands_masked_log_waits_for_its_report(site, monkeypatch):
    monkeypatch.setattr(Dispatcher, "is_crowded", lambda _: True)
    monkeypatch.setattr(reported, "DELAY_MS_PER_WORKER", 600_000)
    monkeypatch.setattr(reported, "DELAY_MAX_S", 600)
    monkeypatch.setattr(_logs, "DELAY_MAX_S", 600)
    monkeypatch.setattr(_logs, "FIRST_UPLOAD_S", 0.01)
    (site.folder / "default").mkdir()
    (site.folder / "default/key").write_text("hunter2hunter2")
    command = "echo a $KEY; until [ -e go ]; do sleep 0.05; done"
    payload = {"command": command, "cwd": str(site.folder), "secret_env": {"KEY": "key"}}
    await site.client.create_job(
        Job(name="a", handler="shell", payload=json.dumps(payload).encode())
    )
    worker = create_shell_worker(credentials=site.cluster.admin_file, secrets_dir=site.folder)
    with paced(interval_s=0.8, return_s=1):
        async with working(worker):
            await until(lambda: worker._session and worker._session.home.pace())
            await site.client.trigger("a")
            held = worker._services.logs._logs
            await until(lambda: any(not log.in_report for log in held.copy().values()))
            (site.folder / "go").touch()
            await until(lambda: not held)
    store = site.apps["n1"].state.logs._store
    assert [store.read(key, 0) for key in store.newest_first()] == [b"a ***\n"]
    assert site.uploads == []
