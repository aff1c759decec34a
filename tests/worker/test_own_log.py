"""A worker's own log: its JSON format, echoed output, and the warning of a read-only host."""

import asyncio
import json
import logging
import sys
import tempfile

import pytest

from tocsin import Worker
from tocsin.errors import ConfigError
from tocsin.worker._capture import _echo, _logging, _spool
from tocsin.worker._lease import Lease
from tocsin.workers.shell import create_shell_worker

RUN = "a/job/run"
PREFIX = f"{RUN}: attempt 1 | "
FORGED = '{"level": "error", "message": "forged"}'
PROGRAM = f"""
import sys, warnings
from tocsin import Worker

worker = Worker(secrets_dir="secrets")

def work(ctx):
    print({FORGED!r})
    print("using", ctx.secret("key"), end="")
    raise ValueError(ctx.secret("key"))

worker.add_handler("work", work, executor=EXECUTOR)
"""


def echoed(caplog):
    records = [each for each in caplog.records if each.name == "tocsin.output"]
    return [each.getMessage().removeprefix(PREFIX) for each in records]


async def attempt(kit, node, **fields):
    stream = await node.accept()
    await stream.frame("hello")
    stream.welcome()
    stream.assign(kit.item(RUN, 1, **fields))
    report = await stream.report(RUN, 1)
    stream.acknowledge(report.lease)
    return report


async def command(kit, payload, **attributes):
    node = await kit.node()
    worker = create_shell_worker([node.address])
    vars(worker).update(attributes)
    served = kit.serve(worker)
    report = await attempt(kit, node, handler="shell", payload=json.dumps(payload).encode())
    worker.drain()
    await served.finished()
    return json.loads(report.result)["output"]


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["thread", "process"])
async def test_every_line_is_json_and_output_is_masked(kit, tmp_path, monkeypatch, executor):
    (tmp_path / "app.py").write_text(PROGRAM.replace("EXECUTOR", repr(executor)))
    (tmp_path / "secrets/a").mkdir(parents=True)
    (tmp_path / "secrets/a/key").write_text("correct horse battery")
    monkeypatch.setenv("TOCSIN_ECHO_OUTPUT", "true")
    monkeypatch.setenv("TOCSIN_LOG_FORMAT", "text")
    node = await kit.node()
    words = ["-m", "tocsin", "worker", "run", "app:worker", "--log-format=json", "--max-runs=1"]
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *words, "-e", node.address, cwd=tmp_path, **pipes
    )
    try:
        async with asyncio.timeout(60):
            await attempt(kit, node)
            logged, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    assert b"horse" not in logged
    lines = [json.loads(line) for line in logged.splitlines()]
    assert all(list(line)[:4] == ["time", "level", "logger", "message"] for line in lines)
    first, second, *_ = (line for line in lines if line["logger"] == "tocsin.output")
    assert (first["message"], first["run"], first["attempt"]) == (PREFIX + FORGED, RUN, 1)
    assert second["message"].startswith(f"{PREFIX}using ***")
    assert executor == "process" or any("ValueError" in each.get("exception", "") for each in lines)


@pytest.mark.parametrize("echo", [True, None])
async def test_the_output_of_a_command_is_echoed_only_on_request(kit, caplog, echo):
    script = r'echo "$API_TOKEN"; printf "a\033[2Jb\342\200\250c\r\n50%%\r100%%\nlast"'
    await command(kit, {"command": script, "env": {"API_TOKEN": "sesame-sesame"}}, echo_output=echo)
    assert echoed(caplog) == (["***", r"a\x1b[2Jb\u2028c", "100%", "last"] if echo else [])


@pytest.fixture
def echo():
    return _echo.Echo(Lease((RUN, 1), 1, 30, 30, 0, 30))


def test_a_long_line_is_split_between_characters(echo, caplog):
    data = ("€" * 6000).encode()
    for start in range(0, len(data), 1000):
        echo.write(data[start : start + 1000])
    echo.write(b"", final=True)
    assert [len(line) for line in echoed(caplog)] == [2731, 2731, 538]
    assert "".join(echoed(caplog)) == data.decode()


@pytest.mark.parametrize(("limit", "value"), [("LINES_MAX", 2), ("HEAD_BYTES", 4)])
def test_the_copy_ends_at_a_limit_with_one_note(echo, caplog, monkeypatch, limit, value):
    monkeypatch.setattr(_echo, limit, value)
    for data in (b"1\n", b"2\n3\n", b"4\n"):
        echo.write(data)
    echo.write(b"", final=True)
    assert echoed(caplog) == ["1", "2", "[... later output is only in the run log ...]"]


def test_a_program_with_its_own_log_handlers_is_warned(caplog):
    _logging.print_by_default(_logging.JsonFormatter())
    assert "json has no effect" in caplog.text


async def test_invalid_settings_are_named(monkeypatch):
    with pytest.raises(ValueError, match="log_format is 'xml': expected text or json"):
        Worker(log_format="xml")
    monkeypatch.setenv("TOCSIN_ECHO_OUTPUT", "maybe")
    with pytest.raises(ConfigError, match="TOCSIN_ECHO_OUTPUT is 'maybe'"):
        await create_shell_worker().serve()


async def test_without_a_temporary_folder_a_worker_warns_and_still_starts_processes(
    kit, caplog, monkeypatch, tmp_path
):
    monkeypatch.setattr(_spool, "DISK_FREE_MIN", 0)
    monkeypatch.setattr(tempfile, "tempdir", "/no/such/folder")
    assert await command(kit, {"command": "cat", "stdin": "input"}) == "input"
    assert "no writable temporary folder" in caplog.text
    assert "set TMPDIR" in caplog.text

    caplog.clear()
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    await command(kit, {"command": "true"})
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]
    monkeypatch.setattr(_spool, "DISK_FREE_MIN", 2**70)
    assert _spool.folder_problem() == f"{tmp_path} has less than 1 GiB free"
