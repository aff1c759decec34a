"""`tocsin worker all`: several built-in workers with one health port and one drain."""

import asyncio
import json
import re
import sys

import pytest
from click.testing import CliRunner

from tests.support.client import kit
from tests.worker.test_health import OK, becomes, get, idle, port
from tocsin.cli import cli
from tocsin.errors import ConfigError
from tocsin.v1 import worker_pb2
from tocsin.worker import _group
from tocsin.worker._group import WorkerGroup
from tocsin_node.verify.scratch import Scratch

__all__ = ["kit", "port"]


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Runs a command up to the point where it would serve. Returns its result and its workers."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "key").write_text("sixteen bytes or more")
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    monkeypatch.setattr("tocsin._supervisor.pool.reap_orphans", lambda: None)

    def start(line):
        started = []
        monkeypatch.setattr(
            "tocsin.Worker.run", lambda self: started.extend(getattr(self, "_members", [self]))
        )
        return CliRunner().invoke(cli, ["worker", *line.split(), "-e", "127.0.0.1:1"]), started

    return start


def test_each_kind_keeps_its_own_queues_and_slots(start):
    _, workers = start("all --id w --queue a --queue b --slots 3 --host h")
    assert [(w.worker_id, list(w._handlers), w.queues, w.slots, w.host) for w in workers] == [
        ("w-shell", ["shell"], ("a", "b"), 3, "h"),
        ("w-http", ["http"], ("a", "b"), 3, "h"),
        ("w-notify", ["notify"], ("notifications",), 3, None),
    ]


@pytest.mark.parametrize(
    ("kinds", "option"),
    [
        ("", "--secrets-dir ."),
        ("", "--destinations-dir ."),
        ("shell notify", "--secret a/b=key"),
        ("shell http", "--proxy http://ann:sesame@127.0.0.1:1"),
        ("http notify --allow-commands", "--secrets-dir ."),
    ],
)
def test_commands_are_refused_beside_secrets_and_the_advice_works(start, kinds, option):
    result, workers = start(f"all {kinds} {option}")
    assert (result.exit_code, workers) == (2, [])
    assert f"could read the secrets of {option.split()[0]}" in result.stderr
    assert "sesame" not in result.stderr
    senders, commands = re.findall(r"`tocsin worker (.*?)`", " ".join(result.stderr.split()))
    for line in (f"{senders} {option}", commands):
        result, workers = start(line)
        assert (result.exit_code, bool(workers)) == (0, True), result.stderr


def test_a_client_key_and_the_password_in_a_variable_are_secrets_too(start, monkeypatch):
    assert "secrets of --client-cert" in start("all --client-cert key")[0].stderr
    monkeypatch.setenv("TOCSIN_PROXY", "http://ann:sesame@127.0.0.1:1")
    assert "secrets of --proxy" in start("all")[0].stderr
    assert start("all shell --secrets-dir .")[0].exit_code == 0


def test_a_credential_that_commands_can_read_takes_no_further_queue(start, tmp_path):
    """Subscriptions hold webhook URLs, and other teams' pass through `notifications`."""
    given = f"--credentials {Scratch(tmp_path / 'c', ['n1'], '', secured=True).credentials}"
    _, workers = start(f"all notify shell --queue a {given}")
    assert [worker.queues for worker in workers] == [("a",), ("a",)]
    result, workers = start(f"all --queue a --notify-queue notifications {given}")
    assert (result.exit_code, workers) == (2, [])
    (advice,) = re.findall(r"`tocsin worker (.*?)`", " ".join(result.stderr.split()))
    assert [each.queues for each in start(f"{advice} {given}")[1]] == [("notifications",)]
    assert start(f"all http notify --queue a {given}")[1][1].queues == ("notifications",)


@pytest.mark.parametrize("line", ["http --pass-env TZ", "shell --notify-queue a", "jobs:worker"])
def test_what_no_chosen_kind_can_use_is_refused(start, line):
    result, workers = start(f"all {line}")
    assert (result.exit_code, workers) == (2, [])


async def test_a_drain_of_one_member_drains_the_others_at_once(kit, port, monkeypatch):
    monkeypatch.setattr(_group, "LOOK_EVERY_S", 0.01)
    nodes, release = [await kit.node(), await kit.node()], asyncio.Event()
    members = [idle([node.address]) for node in nodes]

    @members[0].handler
    async def slow(ctx):
        started.set()
        await release.wait()

    started, group = asyncio.Event(), WorkerGroup(members)
    group.health_port, group.drain_timeout = port, "0s"  # which a drain request does not use
    served = kit.serve(group)
    first, second = [await node.accept() for node in nodes]
    first.welcome()
    first.assign(kit.item("a/job/run", 1, "slow"))
    await started.wait()
    assert get(port, "/readyz") == (503, "not connected\n")
    second.welcome()
    await becomes(port, "/readyz", OK)
    first.send(drain=worker_pb2.Drain())
    await kit.until(lambda: members[1]._session is None)
    assert (get(port, "/livez"), get(port, "/readyz")) == (OK, (503, "draining\n"))
    release.set()
    report = await first.report("a/job/run", 1)
    assert not report.HasField("error")
    first.acknowledge(report.lease)
    await served.finished()


async def test_a_failed_member_ends_the_group_with_its_error(kit):
    nodes = [(await kit.node()).address]
    served = kit.serve(WorkerGroup([idle(nodes), idle(nodes, secrets_dir="/no/such/folder")]))
    with pytest.raises(ConfigError, match="is not a folder"):
        await served.finished()


@pytest.mark.slow
async def test_one_process_serves_all_kinds_and_finishes_its_command_after_sigterm(
    kit, port, tmp_path
):
    node = await kit.node()
    words = ["worker", "all", f"--health-port={port}", "--echo-output", "--log-format=json"]
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tocsin", *words, "-e", node.address, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(60):
            streams = {}
            for stream in [await node.accept() for _ in range(3)]:
                streams[(await stream.frame("hello")).handlers[0]] = stream
                stream.welcome()
            await becomes(port, "/readyz", OK)
            script = f"cd {tmp_path}; touch began; until [ -e go ]; do sleep 0.02; done; echo done"
            payload = json.dumps({"command": script}).encode()
            streams["shell"].assign(kit.item("a/job/run", 1, "shell", payload=payload))
            await kit.until((tmp_path / "began").exists)
            process.terminate()
            await becomes(port, "/readyz", (503, "draining\n"))
            (tmp_path / "go").touch()
            streams["shell"].acknowledge((await streams["shell"].report("a/job/run", 1)).lease)
            _, logged = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    assert (process.returncode, sorted(streams)) == (0, ["http", "notify", "shell"])
    messages = [json.loads(line)["message"] for line in logged.splitlines()]
    assert "a/job/run: attempt 1 | done" in messages


@pytest.mark.parametrize("command", ["all", "shell", "http", "notify"])
def test_a_bad_log_format_is_not_blamed_on_the_cluster(start, monkeypatch, command):
    monkeypatch.setenv("TOCSIN_LOG_FORMAT", "JSON")
    result, workers = start(command)
    assert (result.exit_code, workers) == (2, [])
    assert "TOCSIN_LOG_FORMAT is 'JSON': expected text or json" in result.stderr
    assert "cluster.yaml" not in result.stderr
