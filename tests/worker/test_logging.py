"""The worker beside an application's logging configuration. Each case needs a fresh process."""

import asyncio
import json
import sys

import pytest

PROGRAM = """
import asyncio, json, logging, logging.config, sys, threading
from concurrent.futures import ThreadPoolExecutor
from tocsin import Worker
from tocsin.worker._attempts._attempt import Attempt

address, config, when, how = sys.argv[1:]
worker = Worker([address], secrets_dir=".")
pool = ThreadPoolExecutor(1)


def configure():
    handlers = {"out": {"class": "logging.StreamHandler", "formatter": "app"}}
    formatters = {"app": {"format": "app: %(message)s"}}
    common = {"version": 1, "handlers": handlers, "formatters": formatters}
    out = {"handlers": ["out"], "level": "INFO"}
    if config == "file":
        handlers["out"].update({"class": "logging.FileHandler", "filename": "app.log"})
    if config in ("root", "file"):
        logging.config.dictConfig({**common, "root": out})
    elif config in ("shop", "private"):
        out["propagate"] = config == "shop"
        logging.config.dictConfig({**common, "loggers": {"shop": out}})
    elif config == "basic":
        logging.basicConfig(format="app: %(message)s", level="INFO")
    elif config == "silenced":
        logging.getLogger("tocsin.worker").disabled = True


@worker.handler(executor="process" if how == "process" else "thread")
def work(ctx):
    if when == "during":
        configure()
    log, secret = logging.getLogger("shop"), ctx.secret("key")
    log.info("<direct %s>", secret)
    pool.submit(log.info, "<pool>").result()
    thread = threading.Thread(target=log.info, args=["<thread>"])
    thread.start()
    thread.join()
    if config == "implicit":
        logging.info("<root>")
    try:
        raise OSError(secret)
    except OSError:
        log.exception("<caught>")
    raise KeyError(secret)


if when == "before":
    configure()
if __name__ == "__main__":
    run_log = []
    Attempt.log = lambda self, data, **options: run_log.append(data.decode())
    worker.max_runs = 1
    asyncio.run(worker.serve()) if how == "serve" else worker.run()
    print(json.dumps(["".join(run_log), logging.getLogger().level]))
"""
LINES = ["<direct ***>", "<pool>", "<thread>", "<caught>", "OSError: ***"]
FAILURE = "attempt 1 failed: '***'"


@pytest.fixture
def attempt(kit, tmp_path):
    """Runs one attempt. Returns the worker's stderr, the run log and the root logger's level."""
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "key").write_text("hunter2")

    async def run(*arguments):
        node, pipe = await kit.node(), asyncio.subprocess.PIPE
        command = sys.executable, "program.py", node.address, *arguments
        child = await asyncio.create_subprocess_exec(
            *command, cwd=tmp_path, stdout=pipe, stderr=pipe
        )
        try:
            async with asyncio.timeout(90):
                stream = await node.accept()
                await stream.frame("hello")
                stream.welcome()
                stream.assign(kit.item("a/job/run", 1))
                report = await stream.report("a/job/run", 1)
                stream.acknowledge(report.lease)
                out, err = await child.communicate()
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()
        assert child.returncode == 0, err
        assert b"hunter2" not in out + err
        return err.decode(), *json.loads(out)

    return run


@pytest.mark.parametrize(
    "case",
    [
        "root before run",
        "root during run",
        "shop before run",
        "private during serve",
        "basic during run",
        "shop before process",
    ],
)
async def test_each_line_is_printed_once_and_is_in_the_run_log(attempt, case):
    printed, run_log, _ = await attempt(*case.split())
    assert "app: <pool>" in printed
    assert [printed.count(line) for line in [*LINES, FAILURE]] == [1] * 6, printed
    assert [run_log.count(line) for line in LINES] == [1] * 5, run_log


async def test_serve_fills_the_run_log_without_changing_what_the_application_prints(attempt):
    printed, run_log, level = await attempt("none", "before", "serve")
    assert [run_log.count(line) for line in LINES] == [1] * 5, run_log
    assert [printed.count(line) for line in [*LINES, FAILURE]] == [0, 0, 0, 1, 1, 1], printed
    assert level == 30


async def test_a_process_that_logs_to_a_file_still_has_a_run_log(attempt, tmp_path):
    printed, run_log, _ = await attempt("file", "before", "process")
    assert [run_log.count(line) for line in LINES] == [1] * 5, run_log
    assert "app: <direct ***>" in (tmp_path / "app.log").read_text()
    assert not any(line in printed for line in LINES)


async def test_run_keeps_its_format_when_a_handler_calls_logging_info(attempt):
    printed, _, _ = await attempt("implicit", "before", "run")
    for line in ("INFO <pool>", "INFO <root>", "ERROR <caught>"):
        assert printed.count(f" {line}\n") == 1, printed


async def test_the_workers_logger_can_be_disabled_on_purpose(attempt):
    printed, _, _ = await attempt("silenced", "before", "run")
    assert "<pool>" in printed
    assert FAILURE not in printed
