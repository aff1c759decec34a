"""Workers' uploads while the archive is late or the web ports are closed."""

import pytest

from tests.support.api import DEADLINE_S, free_address, until
from tests.support.web_cluster import web_cluster, working
from tocsin import Job, Worker
from tocsin.worker._capture import _logs
from tocsin.worker._link import _connection
from tocsin_node.runlogs.membership import Membership
from tocsin_node.service import log_relay
from tocsin_node.service.history import reading


async def test_logs_wait_for_a_late_archive_and_hold_up_no_others(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "WITHIN_S", 0.2)
    async with web_cluster(tmp_path, secured=True, more="archive: {enabled: true}\n") as web:
        archive = web.teams.server.group.archive
        await web.teams.root.create("red/busy", handler="say", keep_runs=1)
        await web.teams.root.create("red/other", handler="say")
        user = await web.teams.user("worker:red")
        stranger = await web.teams.user("worker:blue")
        worker = Worker(credentials=web.credential_file(user), queues=["red"])
        worker.add_handler("say", lambda context: print(context.run))
        assert await archive.flush(DEADLINE_S)
        async with working(worker):
            async with archive._changing:
                with monkeypatch.context() as patch:
                    patch.setattr(_logs.Uploader, "_is_due", lambda *_: False)
                    jobs = ["red/busy"] * (_logs.UPLOADS_MAX + 2) + ["red/other"]
                    runs = [await (await web.client.trigger(job)).wait() for job in jobs]
                await until(lambda: len(web.logs_on("n1")) == 2)
                attempt = {"run": runs[0].name, "fencing_token": runs[0].attempts[0].fencing_token}
                for caller, reason in (
                    (user, "ARCHIVE_UNAVAILABLE"),
                    (stranger, "PERMISSION_DENIED"),
                ):
                    assert (await caller.error("LocateLog", write=True, **attempt)).reason == reason
            monkeypatch.setattr(reading, "WITHIN_S", DEADLINE_S)
            await until(lambda: not worker._services.logs._logs)
        assert [await web.read(run.name) for run in runs] == [f"{r.name}\n".encode() for r in runs]
        unknown = await user.error("LocateLog", write=True, **attempt | {"run": f"{runs[0].name}0"})
        assert unknown.reason == "PERMISSION_DENIED"


@pytest.mark.parametrize("secured", [False, True])
async def test_what_is_kept_without_the_web_port(tmp_path, monkeypatch, caplog, secured):
    monkeypatch.setenv("TOCSIN_WEB_URLS", f"http://{free_address()}")
    monkeypatch.setattr(log_relay, "TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr(_connection, "APPEND_WITHIN", DEADLINE_S)
    async with web_cluster(tmp_path, secured=secured) as web:
        web.apps["n1"].state.node_link.update(Membership(web.config.web_urls()))
        worker = Worker(credentials=web.cluster.admin_file) if secured else Worker(web.config.path)
        worker.add_handler("short", lambda context: print("hello"))
        worker.add_handler("long", lambda context: print("x" * 20_000))
        for name in "short", "long":
            await web.client.create_job(Job(name=name, handler=name))
        async with working(worker):
            short = await web.client.trigger("short")
            await until(lambda: web.logs_on("n1") or "upload failed" in caplog.text)
            assert (await web.http(f"/v1/logs?run={short.name}")).content == b"hello\n"
            assert b"hello" not in await web.read(short.name)  # A reader needs the port.

            await web.client.trigger("long")
            await until(lambda: "upload failed" in caplog.text)
            assert len(web.logs_on("n1")) == 1

            await web.stop_web("n1")
            await web.client.trigger("short")
            await until(lambda: "the web process did not take run logs" in caplog.text)
