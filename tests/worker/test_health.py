"""The health port of a worker: what each probe depends on, and what clients cannot do to it."""

import asyncio
import contextlib
import http.client
import socket
import sys
import threading

import pytest
from click.testing import CliRunner

from tests.support.waiting import until
from tocsin import Worker
from tocsin.cli import cli
from tocsin.errors import ConfigError
from tocsin.v1 import worker_pb2
from tocsin.worker import _health
from tocsin.worker._attempts import _stuck
from tocsin_node.runtime.ports import free_ports

OK = 200, "ok\n"


@pytest.fixture
def port():
    return free_ports(1)[0]


def get(port, path, method="GET", host="127.0.0.1"):
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=30)) as connection:
        try:
            connection.request(method, path)
        except ConnectionRefusedError:
            return None
        response = connection.getresponse()
        return response.status, response.read().decode()


async def becomes(port, path, expected):
    await asyncio.to_thread(until, lambda: get(port, path) == expected, f"{path} is {expected}")


def idle(*arguments, **options):
    worker = Worker(*arguments, **options)
    worker.add_handler("work", lambda ctx: None)
    return worker


async def connected(kit, port, handler=lambda ctx: None):
    node = await kit.node()
    worker = Worker([node.address], slots=1, health_port=port)
    worker.add_handler("work", handler)
    served = kit.serve(worker)
    stream = await node.accept()
    await stream.frame("hello")
    assert get(port, "/readyz") == (503, "not connected\n")
    stream.welcome()
    await becomes(port, "/readyz", OK)
    return node, stream, served


async def test_a_worker_without_its_cluster_is_alive_but_not_ready(kit, port):
    node, _, _ = await connected(kit, port)
    await node.stop()
    await becomes(port, "/readyz", (503, "not connected\n"))
    assert get(port, "/livez") == OK


async def test_a_draining_worker_is_alive_but_not_ready_and_then_frees_the_port(kit, port):
    started, release = asyncio.Event(), asyncio.Event()

    async def work(ctx):
        started.set()
        await release.wait()

    _, stream, served = await connected(kit, port, work)
    stream.assign(kit.item("a/job/run", 1))
    await started.wait()
    assert get(port, "/livez") == get(port, "/readyz") == OK  # every slot is busy
    stream.send(drain=worker_pb2.Drain(reason="a private reason"))
    await becomes(port, "/readyz", (503, "draining\n"))
    assert get(port, "/livez") == OK
    release.set()
    stream.acknowledge((await stream.report("a/job/run", 1)).lease)
    await served.finished()
    assert get(port, "/livez") is None


async def test_a_blocked_loop_fails_both_probes_until_it_runs_again(kit, port, monkeypatch):
    monkeypatch.setattr(_health, "TICK_S", 0.005)
    await connected(kit, port)
    blocked = 503, "the event loop is blocked\n"
    until(lambda: get(port, "/livez") == blocked)  # waits on the worker's loop, and so blocks it
    assert get(port, "/readyz") == blocked
    await becomes(port, "/livez", OK)


async def test_a_blocked_session_fails_both_probes_until_it_runs_again(kit, port, monkeypatch):
    monkeypatch.setattr(_health, "TICK_S", 0.005)
    _, _, served = await connected(kit, port)
    release = threading.Event()
    served.worker._session.soon(release.wait)
    try:
        for path in "/livez", "/readyz":
            await becomes(port, path, (503, "the session is blocked\n"))
    finally:
        release.set()
    await becomes(port, "/livez", OK)


async def test_workers_in_a_server_take_turns_at_the_port(kit, port, monkeypatch, caplog):
    monkeypatch.setattr(_health, "TICK_S", 0.05)
    node, _, first = await connected(kit, port)
    kit.serve(idle([node.address], health_port=port))
    (await node.accept()).welcome()
    assert "is in use" in caplog.text
    first.worker.drain()
    await first.finished()
    await becomes(port, "/readyz", OK)


SERVER = """
import asyncio, contextlib, os
from fastapi import FastAPI
from tocsin import Worker

worker = Worker(os.environ["NODE"].split())
worker.add_handler("work", lambda ctx: None)

@contextlib.asynccontextmanager
async def lifespan(app):
    working = asyncio.create_task(worker.serve(stop := asyncio.Event()))
    yield
    stop.set()
    await working

app = FastAPI(lifespan=lifespan)
"""


@pytest.mark.slow
async def test_each_process_of_a_preloaded_server_works_under_its_own_id(kit, port, tmp_path):
    (tmp_path / "server.py").write_text(SERVER)
    node = await kit.node()
    words = "-m gunicorn --preload -w2 -k uvicorn.workers.UvicornWorker -b 127.0.0.1:0 server:app"
    env = {"NODE": node.address, "TOCSIN_HEALTH_PORT": str(port), "HOME": str(tmp_path)}
    server = await asyncio.create_subprocess_exec(
        sys.executable, *words.split(), cwd=tmp_path, env=env
    )
    try:
        ids = set()
        for _ in range(2):
            (stream := await node.accept()).welcome()
            ids.add((await stream.frame("hello")).worker_id)
        assert len(ids) == 2
        await becomes(port, "/readyz", OK)
    finally:
        server.terminate()
        await server.wait()


def test_the_default_id_names_the_process_that_serves(monkeypatch):
    unnamed, named = idle(), idle(worker_id="w")
    monkeypatch.setattr("os.getpid", lambda: 4711)
    assert unnamed._identity().worker_id == f"{socket.gethostname()}-4711"
    assert named._identity().worker_id == "w"


async def test_liveness_fails_while_all_slots_are_stuck(kit, port, monkeypatch):
    monkeypatch.setattr(_stuck, "STUCK_AFTER", 0.0)
    started, release = threading.Event(), threading.Event()
    _, stream, _ = await connected(kit, port, lambda ctx: started.set() or release.wait(60))
    item = kit.item("a/job/run", 1)
    stream.assign(item)
    await kit.until(started.is_set)
    stream.send(heartbeat_ack=worker_pb2.HeartbeatAck(lost=[item.lease]))
    await becomes(port, "/livez", (503, "all slots are stuck\n"))
    release.set()
    await becomes(port, "/livez", OK)


async def test_idle_slow_and_malformed_clients_do_not_delay_a_probe(kit, port, caplog, monkeypatch):
    monkeypatch.setattr(_health, "REQUEST_S", 600)
    await connected(kit, port)
    with contextlib.ExitStack() as stack:

        def send(data):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), 30))
            client.sendall(data)
            return client

        waiting = [send(b"GET /li" * (n % 2)) for n in range(_health.CONNECTIONS_MAX + 5)]
        assert get(port, "/livez") == OK
        with contextlib.suppress(ConnectionResetError):
            assert waiting[0].recv(1) == b""
        with contextlib.suppress(ConnectionResetError):
            assert send(b"x" * 2 * _health.REQUEST_BYTES_MAX).recv(1) == b""
        assert send(b"\xff\x00\r\n\r\n").recv(12) == b"HTTP/1.1 404"
    assert get(port, "/readyz?verbose") == OK
    assert get(port, "/livez", "HEAD") == (200, "")
    assert get(port, "/metrics")[0] == get(port, "/livez", "POST")[0] == 404
    assert not [record for record in caplog.records if record.name == "asyncio"]


async def test_the_variable_opens_a_port_on_loopback_only(kit, port, monkeypatch):
    monkeypatch.setenv("TOCSIN_HEALTH_PORT", str(port))
    kit.serve(idle([(await kit.node()).address]))
    await becomes(port, "/livez", OK)
    socket.create_server(("127.0.0.2", port)).close()  # fails if the worker has every address


@pytest.mark.parametrize(
    ("value", "expected"),
    [("10.0.0.1:80", ("10.0.0.1", 80)), ("[::]:80", ("::", 80)), ("localhost:1", ("localhost", 1))],
)
def test_an_address_can_be_given(value, expected):
    assert _health.address(value) == expected


@pytest.mark.parametrize("value", ["0", "65536", ":80", "::80", "http", "tcp://a:80", "80\n"])
async def test_an_invalid_port_is_named(value, monkeypatch):
    with pytest.raises(ValueError, match=r"health_port is .*\[ADDRESS:\]PORT"):
        Worker(health_port=value)
    result = CliRunner().invoke(cli, ["worker", "shell", "--health-port", value])
    assert (result.exit_code, "--health-port" in result.stderr) == (2, True)
    monkeypatch.setenv("TOCSIN_HEALTH_PORT", value)
    with pytest.raises(ConfigError, match="TOCSIN_HEALTH_PORT is"):
        await idle().serve()


def test_a_port_in_use_ends_the_worker_with_an_error(capsys, monkeypatch):
    monkeypatch.setattr("tocsin.worker._capture._logging.print_by_default", lambda *_: None)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(SystemExit, match="2"):
            idle([f"127.0.0.1:{port}"], health_port=port).run()
    assert "error: cannot listen on the health port" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["run", "shell", "http", "notify", "celery", "kubernetes"])
def test_every_worker_command_has_the_option(kind):
    assert "--health-port" in CliRunner().invoke(cli, ["worker", kind, "--help"]).stdout
