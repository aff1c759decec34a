"""Work that release 0.7.0 left waiting continues; see scripts/write_release_blocked.py."""

import json

import pytest

from tests.release.test_sharded_cluster import Unpacked, assert_whole, start, unpacked
from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_7
from tests.support.stored_logs import small_logs
from tests.support.upgrades import until_schema
from tocsin_node.core.command import SCHEMA

LOGS = {"short": "größer\n", "middle": "m" * 3_000 + "\n", "long": "l" * 4_000 + "\n"}
RECEIVER = """
import tocsin
async def receive(ctx):
    return [ctx.event.kind.name, ctx.event.incident.id, ctx.event.incident.subject]
worker = tocsin.Worker(queues=["admin"])
worker.add_handler("receive", receive)
worker.run()
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    yield from unpacked(Unpacked(tmp_path, V0_7.data / "blocked.tar.gz"), monkeypatch)


async def assert_logs(cluster, admin):
    async def chunks(name):
        return [each async for each in admin.read_log(f"talking/job/manual-{name}")]

    async def are_served():
        return not any(each.excerpt for each in await chunks("short"))

    await cluster.until("the web process serves logs", are_served)
    for name, text in LOGS.items():
        found = await chunks(name)
        assert not any(each.excerpt for each in found)
        assert b"".join(map(bytes, found)).decode() == text


async def delivered(cluster, admin, kind, count):
    """Waits until the receiver has this many events, and returns their subjects and incidents."""
    found = []

    async def have_arrived():
        names = [run.name async for run in admin.list_runs("admin/all") if run.end_time]
        events = [json.loads((await admin.get_run(name)).result) for name in names]
        found[:] = [(subject, id_) for each, id_, subject in events if each == kind]
        return len(found) >= count

    await cluster.until(f"{count} {kind} events have arrived", have_arrived)
    return sorted(found)


async def test_logs_pauses_incidents_and_released_runs_open_whole_and_continue(cluster):
    scratch, ran = cluster.scratch, []
    rows = small_logs(scratch.config.with_name("data") / "n1/logs")
    assert {row.data.decode() for row in rows.values()} == {LOGS["short"], LOGS["middle"]}
    start(cluster)
    async with scratch.client("fixture/admin.cred") as admin:

        async def assert_run_once(*names):
            for name in names:
                assert (await admin.wait_run(name, timeout=PATIENCE_S)).state == "SUCCEEDED"
            ran.extend(names)
            assert sorted(scratch.effects_file.read_text().split()) == sorted(ran)

        await until_schema(cluster, admin, SCHEMA, ["n1"])
        assert_whole(cluster)
        queues = [f"--queue={team}" for team in ("talking", "paused", "held", "busy", "returned")]
        scratch.start("worker", ["-m", "tocsin", "worker", "shell", "--pass-env=EFFECTS", *queues])
        scratch.start("receiver", ["-c", RECEIVER])
        await assert_logs(cluster, admin)
        released = [f"busy/job/manual-released-{count}" for count in (3, 4)]
        await assert_run_once(*released, "returned/job/manual-timer")

        opened = await delivered(cluster, admin, "BLOCKED", 3)
        assert [subject for subject, _ in opened] == ["busy", "held/job", "paused"]
        assert await delivered(cluster, admin, "UNBLOCKED", 1) == opened[:1]

        failed = await admin.get_run("busy/job/manual-released-6")
        assert (failed.state, failed.state_reason) == ("FAILED", "RELEASED: 3 of 3 attempts used")
        await admin.retry_runs([failed.name])
        await assert_run_once(failed.name)

        async with scratch.client("paused-editor.cred") as team:
            assert (await team.get_queue("paused", "NAMESPACE")).team_pause.note == "migration"
            await team.resume_queue("paused", "NAMESPACE")
        await admin.resume_job("held/job")
        await assert_run_once("paused/job/manual-in-pause", "held/job/manual-in-hold")
        assert await delivered(cluster, admin, "UNBLOCKED", 3) == opened
        assert await delivered(cluster, admin, "BLOCKED", 3) == opened
