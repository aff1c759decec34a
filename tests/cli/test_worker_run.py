"""`tocsin worker run` and `tocsin dev MODULE:WORKER` as real processes."""

import contextlib
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from tests.cli.test_dev import TOCSIN, dev, until
from tocsin import Client, RunState
from tocsin.cli import _reload, cli
from tocsin_node.cli._dev_source import Source

FIRST_PROGRAM = """\
from tocsin import Worker

worker = Worker(app="demo")


@worker.job(every="1s")
def hello():
    print("hello from Python")
"""

ELSEWHERE = """\
from tocsin import Worker

worker = Worker("missing.yaml", app="demo", queues=["slow"], slots=7)


@worker.job(name="pay/{name}")
def answer():
    return {value}
"""

WITH_SECRET = """\
from tocsin import Worker

worker = Worker("missing.yaml", queues=["unused"], slots=7)
worker.add_handler("length", lambda ctx: len(ctx.secret("key")))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))


def log():
    return Path("log").read_text()


def save(text):
    """Replaces the file in one step, so that a reload never sees half of it."""
    Path("jobs.new").write_text(text)
    Path("jobs.new").replace("jobs.py")


def workers(client):
    return {each.worker_id: each for each in client.list_workers()}


@contextlib.contextmanager
def worker_run(*arguments):
    with subprocess.Popen([*TOCSIN, "worker", "run", *arguments]) as process:
        try:
            yield process
        finally:
            process.kill()


def test_ten_lines_and_one_command_run_a_scheduled_function():
    assert len(FIRST_PROGRAM.splitlines()) <= 10
    save(FIRST_PROGRAM)
    with (
        dev("jobs:worker", "--no-reload", prints="hello from Python") as process,
        Client() as client,
    ):
        until(lambda: client.get_job("hello").last_run_state == RunState.SUCCEEDED)

        # A second worker on the same node: its options replace the values in its code.
        Path("other.py").write_text(WITH_SECRET)
        Path("secrets/default").mkdir(parents=True)
        Path("secrets/default/key").write_text("12345678")
        Path("secrets/default/key").chmod(0o600)
        client.apply_job("length", handler="length")
        options = ["-c", ".tocsin/cluster.yaml", "--credentials=.tocsin/admin.cred"]
        options += ["--queue=default", "--slots=2", "--secrets-dir=secrets"]
        with worker_run("other:worker", *options, "--id=once", "--max-runs=1") as once:
            until(lambda: "once" in workers(client))
            assert workers(client)["once"].slots == 2
            assert client.trigger("length").wait(timeout=90).result_json == 8
            assert once.wait(90) == 0

        with worker_run("other:worker", *options, "--id=orphan", "--reload") as parent:
            until(lambda: "orphan" in workers(client))
            parent.kill()
            until(lambda: "orphan" not in workers(client))
    assert process.returncode == 0
    assert "Traceback" not in log()


def test_reload_survives_a_broken_file_and_syncs_each_version():
    save("def (")
    with dev("jobs:worker", prints="waiting for a file") as process, Client() as client:
        assert "SyntaxError" in log()
        for value, name in enumerate(["one", "two"], start=1):
            save(ELSEWHERE.format(name=name, value=value))
            until(lambda starts=value: log().count("jobs:worker ready:") == starts)
            assert [job.name for job in client.list_jobs()] == [f"pay/{name}"]
            assert client.trigger(f"pay/{name}").wait(timeout=90).result_json == value
    assert process.returncode == 0


def test_reload_watches_only_the_projects_python_files():
    for name in ("a/b.py", "a/notes.txt", ".git/c.py", "env/d.py", "env/pyvenv.cfg", ".#e.py"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
    assert list(_reload.sources(Path("."))) == ["./a/b.py"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["worker", "run", "jobs", "--reload"], "must have the form module:attribute"),
        (["worker", "run", "no_such_jobs:worker"], "no module named no_such_jobs"),
        (["worker", "run", "empty_app:worker"], "has no handlers"),
        (["worker", "run", "empty_app:worker", "--max-memory=512"], "at least 1MiB"),
        (["worker", "run", "empty_app:worker", "--max-runs=0"], "--max-runs"),
        (["dev", "--reload"], "--reload needs a file"),
        (["dev", "jobs:worker", "--tz=UTC"], "applies only to a crontab"),
        (["dev", "jobs.yaml"], "does not exist"),
    ],
)
def test_bad_input_is_a_usage_error(arguments, message):
    Path("empty_app.py").write_text("from tocsin import Worker\nworker = Worker()")
    result = CliRunner().invoke(cli, arguments)
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize(("name", "is_warned"), [("shop.py", True), ("shop.cron", False)])
def test_dev_says_how_to_run_a_python_file(name, is_warned, capsys):
    with click.Context(cli):
        Source(Path(name), None)
    assert ("tocsin dev shop:worker" in capsys.readouterr().err) == is_warned
