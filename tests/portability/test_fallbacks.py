"""Runs Tocsin on Linux with the calls that macOS or Windows lacks removed."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release.single_node import USER_PROGRAM, single_node
from tocsin._platform import files

WITHOUT_LINUX = {"PYTHONPATH": str(Path(__file__).with_name("without_linux"))}

WITHOUT_POSIX = """
# These choose their implementation by platform name, so load them first.
import asyncio, click, concurrent.futures.thread, getpass, grpc, multiprocessing.connection
import importlib, os, pkgutil, select, signal, socket, sys, time

for name in ("fcntl", "grp", "pty", "pwd", "resource", "termios"):
    sys.modules[name] = None
for module, names in {
    os: "fork register_at_fork getuid geteuid killpg setsid wait4 fchown fchmod pread pwrite "
    "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK WNOHANG",
    select: "poll POLLIN",
    signal: "SIGKILL SIGHUP SIGCHLD SIGPIPE SIGQUIT SIGSTOP SIGCONT SIGUSR1 pthread_sigmask",
    socket: "MSG_DONTWAIT send_fds recv_fds",
    time: "CLOCK_MONOTONIC clock_gettime clock_gettime_ns tzset",
}.items():
    for name in names.split():
        delattr(module, name)

import django, django.conf, tocsin
django.conf.settings.configure(INSTALLED_APPS=["tocsin.django"])  # for its models
django.setup()
programs = ("tocsin.__main__", "tocsin._supervisor.monitor", "tocsin.django.project")
for module in pkgutil.walk_packages(tocsin.__path__, "tocsin."):
    if module.name not in programs:
        importlib.import_module(module.name)
tocsin.cli.main()
"""

TEST_KIT = """
import asyncio, sys, tocsin
from tocsin.fencing import write_file
from tocsin.testing import Cluster

async def main():
    worker = tocsin.Worker()
    worker.add_handler("write", lambda ctx: write_file(sys.argv[1], b"ok", token=ctx.fencing_token))
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job(tocsin.Job(name="write", handler="write"))
        await cluster.client.trigger("write")
        await cluster.advance("1m")

asyncio.run(main())
"""


def python(*arguments):
    done = subprocess.run(
        [sys.executable, *arguments],
        env=os.environ | WITHOUT_LINUX,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "sitecustomize" not in done.stderr
    return done.stdout


def test_the_calls_are_removed_in_helper_processes_too():
    child = "import os; print(hasattr(os, 'fdatasync'))"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-I', '-c', {child!r}])"
    assert python("-c", parent) == "False\n"


def test_a_node_workers_and_the_cli_without_linux_calls(tmp_path):
    with single_node(tmp_path) as cluster:
        cluster.scratch.environment["n1"] = WITHOUT_LINUX
        cluster.start()
        python(USER_PROGRAM, cluster.scratch.config)
        assert "hello" in python("-c", WITHOUT_POSIX, "-c", cluster.scratch.config, "job", "list")


def test_the_test_kit_and_file_fences_without_linux_calls(tmp_path):
    python("-c", TEST_KIT, tmp_path / "out")
    assert (tmp_path / "out").read_text() == "ok"


def test_a_full_sync_falls_back_only_if_it_is_unsupported(monkeypatch):
    errors, synced = [0, errno.ENOTSUP, errno.EIO], []

    def full_sync(fd, command):
        if errors[fd]:
            raise OSError(errors[fd], "failed")

    monkeypatch.setattr(files, "_FULL_SYNC", 51)
    monkeypatch.setattr("fcntl.fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", synced.append)
    files.datasync(0)
    files.datasync(1)
    with pytest.raises(OSError, match="failed"):
        files.datasync(2)
    assert synced == [1]
