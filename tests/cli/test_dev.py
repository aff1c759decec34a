"""`tocsin dev` as a real process."""

import asyncio
import contextlib
import functools
import gc
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.support import waiting
from tests.support.api import free_address
from tocsin import Client
from tocsin._transport import credentials, dev_folder
from tocsin._transport.addresses import split_address
from tocsin.cli import cli
from tocsin.cli._reload import Watch
from tocsin.errors import NotAllowed
from tocsin_node.cli import dev as dev_command
from tocsin_node.security import provision

TOCSIN = [sys.executable, "-m", "tocsin"]


until = functools.partial(waiting.until, within_s=90, logs=Path("log").read_text)


@contextlib.contextmanager
def dev(*arguments, prints, program=TOCSIN):
    log = Path("log")
    with (
        log.open("w") as out,
        subprocess.Popen([*program, "dev", *arguments], stdout=out, stderr=out) as process,
    ):
        try:
            until(lambda: prints in log.read_text() or process.poll() is not None)
            assert process.poll() is None, log.read_text()
            yield process
        finally:
            process.terminate()
            try:
                until(lambda: process.poll() is not None)
            finally:
                process.kill()


def test_dev_runs_files_keeps_its_data_and_needs_its_credential(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mycrontab").write_text("0 0 1 1 * echo yearly\n")
    with dev("mycrontab", "--tz=UTC", prints="ready:") as process, Client() as client:
        (job,) = client.list_jobs()
        client.trigger(job.name)
        until(lambda: "    yearly\n" in Path("log").read_text())
        assert "dashboard: http://127.0.0.1:" in Path("log").read_text()
        until(lambda: len(client.list_workers()) == 3)
        assert "notifications" in client.get_access().namespaces[0].queues

        assert dev_folder.FOLDER.stat().st_mode & 0o077 == 0
        guess = json.loads(dev_folder.CREDENTIALS.read_text()) | {"token": credentials.new_token()}
        Path("guess.cred").write_text(json.dumps(guess))
        with Client(credentials="guess.cred") as other, pytest.raises(NotAllowed):
            other.trigger(job.name)
        viewer = guess | {"token": client.create_token("ann", ["viewer:default"]).secret}
        Path("viewer.cred").write_text(json.dumps(viewer))
        export = CliRunner().invoke(cli, ["job", "export", "--full", "--credentials=viewer.cred"])
        assert (export.exit_code, export.stdout) == (6, "")
        second = subprocess.run([*TOCSIN, "dev"], capture_output=True, text=True, check=False)
        assert "already running" in second.stderr
    assert process.returncode == 0
    assert "Traceback" not in Path("log").read_text()

    with socket.create_server(split_address(guess["endpoints"]["n1"])):
        taken = subprocess.run([*TOCSIN, "dev"], capture_output=True, text=True, check=False)
    assert "delete .tocsin/cluster.yaml" in taken.stderr
    Path(".tocsin/cluster.yaml").unlink()

    Path("jobs.yaml").write_text(
        "{job: pay/a, queue: slow, at: 2020-01-01T00:00:00Z, command: echo paid}"
    )
    with dev("jobs.yaml", prints="    paid\n") as process, Client() as client:
        assert client.get_job(job.name).last_run_state == "SUCCEEDED"
        process.kill()
        until(lambda: dev_folder.find(only_if_running=True) is None)

    assert dev_folder.find(only_if_running=False)
    monkeypatch.setattr(os, "geteuid", lambda: -1)
    assert dev_folder.find(only_if_running=False) is None


# Python drops an exception that is raised in a finalizer, and so does gRPC in its callbacks.
SIGNAL_IN_A_FINALIZER = """
import asyncio, signal
from tocsin.cli import main
from tocsin_node.cli import dev

class Garbage:
    def __del__(self):
        signal.raise_signal({number})

async def print_runs(*_):
    Garbage()
    await asyncio.Event().wait()

dev._print_runs = print_runs
signal.signal(signal.SIGHUP, signal.SIG_DFL)
main()
"""


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP", "SIGINT"])
def test_a_signal_stops_dev_wherever_it_arrives(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    program = [sys.executable, "-c", SIGNAL_IN_A_FINALIZER.format(number=getattr(signal, name))]
    with dev(prints="dashboard:", program=program) as process:
        until(lambda: process.poll() is not None or "Traceback" in Path("log").read_text())
    assert "Traceback" not in Path("log").read_text()
    assert process.returncode == 0


def save(name, text):
    """Replaces a file in one step."""
    Path("saved").write_text(text)
    Path("saved").replace(name)


def test_dev_is_an_edit_and_see_loop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {
        "jobs/script.sh": "#!/bin/sh\necho ${#KEY}\n",
        "secrets/default/key": "12345678",
        "destinations/.keep": "",
    }.items():
        Path(name).parent.mkdir(parents=True)
        Path(name).write_text(text)
        Path(name).chmod(0o700)
    script = "- {job: script, command: ./script.sh, secret_env: {KEY: key}}\n"

    def saving(text, *, prints):
        before = Path("log").read_text().count(prints)
        save("jobs/all.yaml", text)
        until(lambda: Path("log").read_text().count(prints) > before)
        return [job.name for job in client.list_jobs()]

    def output(name):
        return client.trigger(name).wait(timeout=90, check=True).result_json["output"]

    def shell_workers():
        return {each.worker_id for each in client.list_workers() if "shell" in each.handlers}

    save("jobs/all.yaml", "job: [")
    options = ["--reload", "--secrets-dir=secrets", "--destinations-dir=destinations"]
    options.append("--label=role=web")
    with dev("jobs/all.yaml", *options, prints="ready:") as process, Client() as client:
        assert "invalid YAML" in Path("log").read_text()
        old = "- {job: old, command: date}\n"
        assert saving(script + old, prints="loaded") == ["default/old", "default/script"]
        assert output("script") == "8\n"
        fleet = "- {job: fleet, each_host: {role: web}, command: echo on $TOCSIN_HOST}\n"
        saving(script + old + fleet, prints="loaded")
        until(lambda: any(host.queue == "default" for host in client.list_hosts()))
        client.trigger("fleet").wait(timeout=90, check=True)
        until(lambda: "    on localhost\n" in Path("log").read_text())
        saving(script + old, prints="loaded")
        for broken in ("", "- {job: script, command: date, cron: '99 * * * *'}"):
            assert saving(broken, prints="keep running") == ["default/old", "default/script"]

        # A job from elsewhere needs no grant, and is not deleted with those of the file.
        job = ["job", "create", "pay/own", "--queue=slow", "--command=echo paid"]
        assert CliRunner().invoke(cli, job).exit_code == 0
        assert output("pay/own") == "paid\n"
        assert saving(script, prints="loaded") == ["default/script", "pay/own"]

        saving(script + "- {job: mail, handler: old}", prints="loaded")
        client.trigger("mail", request_id="first")
        saving(script + "- {job: mail, handler: new}", prints="updated default/mail")
        follower = "- {job: next, after: mail, command: date}\n"
        saving(script + follower + "- {job: mail, command: date}", prints="created default/next")
        renamed = script + follower + "- {job: post, command: date}"
        assert "default/post" not in saving(renamed, prints="keep running")
        assert "default/mail is no longer defined, but default/next" in Path("log").read_text()
        assert saving(script, prints="deleted default/mail") == ["default/script", "pay/own"]

        editor = json.loads(dev_folder.CREDENTIALS.read_text())
        editor["token"] = client.create_token("ann", ["editor:new"]).secret
        Path("editor.cred").write_text(json.dumps(editor))
        with Client(credentials="editor.cred") as other, pytest.raises(NotAllowed):
            other.apply_job("new/job", handler="any")

        until(
            lambda: any("slow" in w.queues and "shell" in w.handlers for w in client.list_workers())
        )
        (drained,) = (
            each.worker_id
            for each in client.list_workers()
            if "slow" in each.queues and "shell" in each.handlers
        )
        before = shell_workers()
        client.drain_worker(drained)
        until(lambda: shell_workers() - before)
        assert output("script") == "8\n"
    assert process.returncode == 0
    assert "Traceback" not in Path("log").read_text()


def test_a_change_is_reported_once_the_files_are_stable(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    watch = Watch(lambda: os.listdir("."))
    Path("a").write_text("half")
    assert not watch.changed()
    Path("a").write_text("half and half")
    assert [watch.changed() for _ in range(3)] == ["", "a", ""]
    Path("a").unlink()
    assert [watch.changed() for _ in range(3)] == ["", "a", ""]


def test_a_file_that_is_rewritten_with_the_same_content_has_not_changed(tmp_path):
    path = tmp_path / "version.py"
    path.write_text("VERSION = 1\n")
    watch = Watch(lambda: [str(path)])
    path.write_text("VERSION = 1\n")
    os.utime(path, ns=(1, 1))
    assert (watch.changed(), watch.changed()) == ("", "")
    path.write_text("VERSION = 2\n")
    assert (watch.changed(), watch.changed()) == ("", os.path.relpath(path))


def test_an_interrupt_while_a_run_is_printed_logs_nothing(monkeypatch, caplog):
    async def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(dev_command, "_print_runs", interrupted)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(dev_command._supervise(None, lambda uses: None, 0))
    gc.collect()
    assert not caplog.records


def test_dev_keeps_a_chosen_port_and_serves_a_new_queue_unasked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    provision.local_node(make_dev_folder(), "n1")  # as an earlier start without a port left it
    address = free_address()
    port = f"--port={split_address(address)[1]}"
    with dev(port, prints="ready:"), Client() as client:
        assert f"dashboard: http://{address}/" in Path("log").read_text()
        create = "job create pay/a --queue=slow --at=+30d --command=date"
        assert "worker" not in CliRunner().invoke(cli, create).output
        until(lambda: client.get_job("pay/a").problems == () and client.list_workers(queue="slow"))
        assert "start" not in CliRunner().invoke(cli, "doctor --team").output

        own = CliRunner().invoke(cli, "job create pay/b --queue=slow --handler=own")
        assert "no worker offers handler own" in own.stderr
    assert provision.local_node(dev_command.CLUSTER_FILE, "n1").node("n1").web_address == address
    assert credentials.read(dev_folder.CREDENTIALS).web == (f"http://{address}",)


def make_dev_folder():
    dev_folder.FOLDER.mkdir(mode=0o700)
    return dev_command.CLUSTER_FILE


def test_a_port_that_cannot_be_used_is_refused_and_not_kept(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = make_dev_folder()
    before = provision.local_node(path, "n1").node("n1")
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(provision.ProvisionError, match="another --port"),
    ):
        provision.local_node(path, "n1", web_port=taken.getsockname()[1])
    with pytest.raises(provision.ERRORS, match=before.api_address):
        provision.local_node(path, "n1", web_port=split_address(before.api_address)[1])
    assert provision.local_node(path, "n1").node("n1") == before
    for port in "0", "65536", "web":
        result = CliRunner().invoke(cli, ["dev", "--port", port])
        assert (result.exit_code, "--port" in result.stderr) == (2, True)
