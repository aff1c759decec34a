"""Logs from real workers to the client and the command line."""

import asyncio
import json
import logging
import os
import socket
import threading

import pytest

from tests.docs.pages import block
from tests.support.api import DEADLINE_S, until
from tests.support.web_cluster import web_cluster, working
from tocsin import Job, NotFound, RetryPolicy, RunState, Worker
from tocsin._transport.web import WebClient
from tocsin.worker._capture._logs import Uploader
from tocsin.workers.shell import create_shell_worker
from tocsin_node.runlogs.store import Store


@pytest.fixture
async def site(tmp_path):
    async with (
        web_cluster(tmp_path) as site,
        working(create_shell_worker(site.config.path, secrets_dir=tmp_path)),
    ):
        yield site


async def start(site, command, name="job", **fields):
    payload = json.dumps({"command": command, "cwd": str(site.folder), **fields}).encode()
    job = Job(name=name, handler="shell", payload=payload, retry_policy=RetryPolicy(max_attempts=1))
    await site.client.create_job(job)
    return (await site.client.trigger(name)).name


def numbers(count):
    return "".join(f"{number + 1}\n" for number in range(count)).encode()


async def test_output_is_live_and_masked(site):
    (site.folder / "default").mkdir()
    (site.folder / "default/key").write_text("hunter2hunter2")
    command = "echo a $KEY; until [ -e go ]; do sleep 0.05; done; seq 9000 >&2"
    run = await start(site, command, secret_env={"KEY": "key"})
    chunks = site.client.read_log(run, follow=True)
    assert (await anext(chunks)).data == await site.read(run) == b"a ***\n"
    (site.folder / "go").touch()
    assert b"".join([bytes(chunk) async for chunk in chunks]) == numbers(9000)
    with pytest.raises(NotFound, match="no attempt 2"):
        await site.read(run, attempt=2, follow=True)


async def test_silent_and_short_commands_upload_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin.worker._capture._logs.FIRST_UPLOAD_S", 60)
    async with web_cluster(tmp_path) as site:
        async with working(create_shell_worker(site.config.path)):
            assert await site.read(await start(site, "true"), follow=True) == b""
            assert "tocsin-logs" not in [thread.name for thread in threading.enumerate()]
            for name, command in {"good": "echo hi", "bad": "echo hi; exit 1"}.items():
                assert await site.read(await start(site, command, name), follow=True) == b"hi\n"
        assert site.logs_on("n1") == []


async def test_a_hung_web_process_delays_no_job_and_the_log_arrives_later(site):
    await site.stop_web("n1")
    host, port = site.config.node("n1").web_address.split(":")
    with socket.create_server((host, int(port))):
        run = await site.client.wait_run(await start(site, "seq 300000"), 9)
    assert run.state is RunState.SUCCEEDED
    assert [chunk.excerpt async for chunk in site.client.read_log(run.name)] == [True]
    await site.start_web("n1")
    await until(lambda: site.logs_on("n1"))
    assert await site.read(run.name) == numbers(300000)


async def test_without_web_addresses_the_log_is_the_excerpt(tmp_path):
    async with (
        web_cluster(tmp_path, web=False) as site,
        working(create_shell_worker(site.config.path)),
    ):
        await start(site, "seq 90000")
        code, output, notes = await site.shell("tocsin logs job -f")
    assert (code, output[:4], output[-6:]) == (0, b"1\n2\n", b"90000\n")
    assert b"bytes left out" in output
    assert b"showing the excerpt" in notes
    assert b"no node has a `web` address" in notes


async def notes_on_missing_log(site, text):
    """Runs a handler that prints `text`, and returns the standard error of `tocsin logs`."""
    worker = Worker(site.config.path)

    @worker.handler
    def say(context):
        print(text, end="")

    await site.client.create_job(Job(name="job", handler="say"))
    async with working(worker):
        run = await site.client.trigger("job")
        await run.wait(timeout=DEADLINE_S, check=True)
    code, output, notes = await site.shell("tocsin logs job")
    assert (code, output) == (0, b"")
    return notes.decode()


async def test_a_missing_log_names_the_missing_web_address(tmp_path):
    async with web_cluster(tmp_path, web=False) as site:
        notes = await notes_on_missing_log(site, "hello")
    assert "no node has a `web` address" in notes
    assert "printed nothing" not in notes


async def test_a_missing_log_is_blamed_on_the_attempt_only_if_a_node_was_asked(tmp_path):
    async with web_cluster(tmp_path) as site:
        assert "printed nothing" in await notes_on_missing_log(site, "")
        await site.stop_web("n1")
        code, output, notes = await site.shell("tocsin logs job")
    assert (code, output) == (0, b"")
    assert b"the log may exist" in notes
    assert b"printed nothing" not in notes


def chatty(context):
    logging.getLogger("app").info("from %s", context.job)
    if context.job.endswith("fails"):
        raise KeyError("lost")


async def test_each_handler_gets_its_own_records_and_traceback(site, caplog):
    async def waits(context):
        await asyncio.sleep(0.01)
        chatty(context)

    caplog.set_level(logging.INFO, "app")
    worker, private = Worker(site.config.path), Worker(site.config.path, capture_logging=False)
    worker.add_handler("waits", waits)
    worker.add_handler("fails", chatty)
    worker.add_handler("process", chatty, executor="process")
    private.add_handler("private", chatty)
    runs = {}
    async with working(worker), working(private):
        for name in ("waits", "fails", "process", "private"):
            await site.client.create_job(
                Job(name=name, handler=name, retry_policy=RetryPolicy(max_attempts=1))
            )
            runs[name] = (await site.client.trigger(name)).name
        for run in runs.values():
            await site.client.wait_run(run, 30)
    assert len(site.logs_on("n1")) == 3
    code, output, notes = await site.shell(f"tocsin logs {runs['private']}")
    assert (code, output) == (0, b"")
    assert "capture_logging=False" in str(notes)
    for name in ("waits", "fails", "process"):
        first, *rest = (await site.read(runs[name])).decode().splitlines()
        assert first.endswith(f" INFO app: from default/{name}")
        assert rest[-1:] == (["KeyError: 'lost'"] if name == "fails" else [])


async def test_escapes_are_text_on_a_terminal_and_exact_in_a_pipe(site):
    raw = b"50%\r\x1b[K\x1b[31m\x1b]0;title\x07\x1b[2J\xc2\x9b\xff\xe2\x80\xae\t\xc3\xa9\n"
    (site.folder / "raw").write_bytes(raw)
    run = await start(site, "cat raw", "team/job")
    assert (await site.shell("tocsin logs -f team/job"))[:2] == (0, raw)
    screen, terminal = os.openpty()
    try:
        assert (await site.shell(f"tocsin logs {run}", stdout=terminal))[0] == 0
        shown = os.read(screen, 1000).decode()
    finally:
        os.close(screen)
        os.close(terminal)
    assert shown == r"\x1b]0;title\x07\x1b[2J\x9b\xff\u202e" + "\té\r\n"


async def test_the_logs_page(site):
    code, output, notes = await site.shell(block("guide/logs.md", "tocsin logs"))
    assert (code, output[-21:]) == (0, b"step 1\nstep 2\nstep 3\n"), notes
    assert (site.folder / "steps.log").read_bytes() == output[-21:]
    (site.folder / "read.py").write_text(block("guide/logs.md", "read_log"))
    assert (await site.shell("python read.py"))[:2] == (0, output[-21:])


@pytest.mark.parametrize("code", [0, 1])
async def test_a_stored_log_records_its_namespace_and_whether_it_failed(site, code):
    await start(site, f"seq 9000; exit {code}", name="team/job")
    await until(lambda: any(list(log.glob("end-*")) for log in site.logs_on("n1")))
    (log,) = site.logs_on("n1")
    held = Store(log.parent, 0).holding(log.name)
    assert (held.namespace, held.failed) == ("team", bool(code))


@pytest.mark.parametrize("takes_batches", [True, False])
async def test_short_logs_share_requests_unless_the_batch_is_rejected(
    tmp_path, monkeypatch, takes_batches
):
    paths, post = [], WebClient.post_any

    def note(self, urls, path, *arguments, **options):
        paths.append(path)
        return post(self, urls, path, *arguments, **options)

    monkeypatch.setattr(WebClient, "post_any", note)
    monkeypatch.setattr("tocsin.worker._capture._logs.FIRST_UPLOAD_S", 600)
    monkeypatch.setattr("tocsin.worker._capture._logs.TICK_S", 0.01)
    monkeypatch.setattr("tocsin_node.runlogs.cluster.PUT_PATIENCE_S", 60)
    monkeypatch.setattr("tocsin.worker._capture._logs.TIMEOUT_S", 60)
    monkeypatch.setattr("tocsin.worker._worker.FLUSH_S", 60)
    if not takes_batches:
        monkeypatch.setattr("tocsin.worker._capture._logs.APPEND_MANY_PATH", "/v1/logs/unknown")
    is_due = Uploader._is_due  # Nothing is uploaded until the worker stops.
    monkeypatch.setattr(Uploader, "_is_due", lambda self, log: self._closing and is_due(self, log))
    async with web_cluster(tmp_path, 3) as site:
        worker = Worker(site.config.path)
        worker.add_handler("say", lambda context: print(context.run))
        await site.client.create_job(Job(name="say", handler="say"))
        async with working(worker):
            runs = [run.name for run in await site.client.trigger_many(["say"] * 10)]
            for run in runs:
                await site.client.wait_run(run, DEADLINE_S)
        singles = [] if takes_batches else ["/v1/logs/append"] * 10
        assert paths[1:] == singles
        assert sum(len(site.logs_on(node)) for node in site.servers) == 20
        for run in runs:
            assert await site.read(run) == f"{run}\n".encode()
