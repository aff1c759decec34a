"""What handlers print reaches their own run logs and the worker's output, without secrets."""

import asyncio
import csv
import hashlib
import io
import logging
import sys
import threading
from collections import defaultdict
from contextlib import redirect_stdout

import pytest
import structlog

from tests.worker import guest_handlers as handlers
from tests.worker import printers
from tocsin import Worker
from tocsin.worker._attempts._attempt import Attempt
from tocsin.worker._capture._secrets import revealed

RUNS = [f"a/job/run-{number}" for number in range(3)]
HOW = ["thread", "async", pytest.param("process", marks=pytest.mark.slow)]


@pytest.fixture
def serve(kit, tmp_path, monkeypatch):
    """Runs the handler `work` once for each name, and returns the run logs."""
    logs = defaultdict(bytes)

    def log(attempt, data, **options):
        logs[attempt.name] += data

    async def serve(add, runs=RUNS[:1], **options):
        node = await kit.node()
        worker = Worker([node.address], secrets_dir=tmp_path, max_runs=len(runs), **options)
        add(worker)
        async with asyncio.timeout(90), asyncio.TaskGroup() as group:
            group.create_task(worker.serve())
            stream = await node.accept()
            await stream.frame("hello")
            stream.welcome()
            stream.assign(*(kit.item(run, 1) for run in runs))
            for run in runs:
                stream.acknowledge((await stream.report(run, 1)).lease)
        return {run: data.decode() for run, data in logs.items()}

    monkeypatch.setattr(Attempt, "log", log)
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "key").write_text("hunter2")
    yield serve
    revealed.__init__()


@pytest.mark.parametrize("how", HOW)
async def test_concurrent_attempts_keep_their_output_apart(
    serve, how, capfd, tmp_path, monkeypatch
):
    monkeypatch.setenv("MEETING", str(tmp_path))

    def add(worker):
        if how == "async":
            worker.add_handler("work", handlers.prints_async)
        else:
            worker.add_handler("work", handlers.prints, executor=how)

    logs = await serve(add, RUNS)
    out, err = capfd.readouterr()
    for run in RUNS:
        lines = [f"<{run} first>", f"<{run} error>", f"<{run} last>"]
        assert sorted(logs[run].replace("\n", "").replace(">", ">\n").splitlines()) == sorted(lines)
        assert [out.count(line) for line in lines] == [1, 0, 1]
        assert [err.count(line) for line in lines] == [0, 1, 0]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("how", ["thread", "async"])
async def test_a_secret_is_masked_however_it_is_split(serve, how, fails, capfd):
    def work(ctx):
        print("key", ctx.secret("key"), "é")
        sys.stdout.writelines(ctx.secret("key"))
        print(" ends like one: hunt", end="")
        if fails:
            raise KeyError

    logs = await serve(lambda worker: handlers.add(worker, how, work))
    assert logs[RUNS[0]] == capfd.readouterr().out == "key *** é\n*** ends like one: hunt"


async def test_only_the_attempts_own_output_is_captured_and_only_once(serve, capfd):
    streams, redirected = (sys.stdout, sys.stderr), io.StringIO()
    logger = logging.Logger("shop")
    logger.addHandler(logging.StreamHandler())

    def work(ctx):
        assert (sys.stdout, sys.stderr) == streams
        logger.warning("logged")
        with redirect_stdout(redirected):
            print("redirected")
        for name in ("helper", "tocsin-unrelated"):
            thread = threading.Thread(target=print, args=[name], name=name)
            thread.start()
            thread.join()

    logs = await serve(lambda worker: worker.add_handler("work", work))
    assert logs[RUNS[0]].partition(" WARNING ")[2] == "shop: logged\nhelper\n"
    assert capfd.readouterr() == ("helper\ntocsin-unrelated\n", "logged\n")
    assert redirected.getvalue() == "redirected\n"


async def test_without_capture_the_output_is_only_masked(serve, capfd):
    def add(worker):
        worker.add_handler("work", lambda ctx: print(ctx.secret("key")))

    assert await serve(add, capture_logging=False) == {}
    assert capfd.readouterr().out == "***\n"


async def test_masking_keeps_a_structlog_event_renderable(serve, capfd):
    formatter = structlog.stdlib.ProcessorFormatter
    output, logger = logging.StreamHandler(), logging.Logger("shop")
    output.setFormatter(formatter(structlog.processors.KeyValueRenderer(sort_keys=True)))
    logger.addHandler(output)

    def work(ctx):
        log = structlog.wrap_logger(logger, [formatter.wrap_for_formatter])
        log.warning("refused", error=OSError(ctx.secret("key")), order=7)

    await serve(lambda worker: worker.add_handler("work", work))
    assert capfd.readouterr().err == """error="OSError('***')" event='refused' order=7\n"""


def pieces(secret, text):
    return [secret[at : at + 5] for at in range(len(secret) - 4) if secret[at : at + 5] in text]


@pytest.mark.parametrize("how", [HOW[0], HOW[2]])
@pytest.mark.parametrize(
    "printer", ["traceback_with_variables", "wrapped", "shortened", "as_bytes", "logged"]
)
async def test_libraries_print_no_part_of_a_secret(
    serve, how, printer, *, capfd, tmp_path, monkeypatch
):
    key, password = hashlib.sha512(b"key").hexdigest(), "Zq8kT3vLp0Xw9RbN"
    (tmp_path / "a" / "key").write_text(key)
    monkeypatch.setenv("SHOP_DB_PASSWORD", password)
    logs = await serve(lambda worker: handlers.add(worker, how, getattr(printers, printer)))
    log = logs[RUNS[0]]
    assert pieces(key, log + "".join(capfd.readouterr())) == pieces(password, log) == []
    assert "visible" in log
    assert "***" in log


@pytest.mark.parametrize("how", HOW)
async def test_printing_has_its_own_switch(serve, how, capfd):
    logs = await serve(
        lambda worker: handlers.add(worker, how, printers.prints_and_logs), capture_printing=False
    )
    assert [line.split()[-1] for line in logs[RUNS[0]].splitlines()] == ["logged"]
    assert capfd.readouterr().out == "printed\nechoed\n"


async def test_a_buffered_stream_is_captured_once_and_keeps_its_bytes(serve, tmp_path, monkeypatch):
    def work(ctx):
        monkeypatch.setenv("LATE_TOKEN", "set-by-the-handler")
        print("text set-by-the-handler", flush=True)
        assert sys.stdout.buffer.write(memoryview(b"bytes\n")) == 6
        logging.getLogger("shop").warning("logged")

    with (tmp_path / "out").open("w") as stream, redirect_stdout(stream):
        print("earlier")
        options = {"capture_logging": False, "capture_printing": True}
        logs = await serve(lambda worker: worker.add_handler("work", work), **options)
    assert logs == {RUNS[0]: "text ***\nbytes\n"}
    assert (tmp_path / "out").read_text() == "earlier\ntext set-by-the-handler\nbytes\n"


async def test_the_streams_are_left_alone_without_capture_or_secrets(serve, tmp_path):
    def add(worker):
        worker.secrets_dir = None
        worker.add_handler("work", lambda ctx: print("plain"))

    with (tmp_path / "out").open("w") as stream, redirect_stdout(stream):
        before = stream.write, stream.buffer.write, stream.write_through
        assert await serve(add, capture_logging=False, echo_output=True) == {}
        assert (stream.write, stream.buffer.write, stream.write_through) == before
    assert (tmp_path / "out").read_text() == "plain\n"


async def test_without_capture_a_writer_that_predates_the_secret_masks_it(serve, tmp_path):
    def work(ctx):
        csv.writer(sys.stdout).writerow([ctx.secret("key")])

    with (tmp_path / "out").open("w") as stream, redirect_stdout(stream):
        await serve(lambda worker: worker.add_handler("work", work), capture_logging=False)
    assert (tmp_path / "out").read_text() == "***\n"


@pytest.mark.slow
async def test_a_process_starts_without_pythons_private_list_of_flags(serve, monkeypatch):
    monkeypatch.delattr("subprocess._args_from_interpreter_flags")
    logs = await serve(lambda worker: handlers.add(worker, "process", printers.prints_and_logs))
    assert "printed" in logs.get(RUNS[0], "")
