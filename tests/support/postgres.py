"""A PostgreSQL server for one test run, which listens only on a socket in its own folder."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.sql_guards import WITHIN


def postgres_program(name):
    """Programs of the server are often not on PATH."""
    folders = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return shutil.which(name, path=os.pathsep.join([os.environ["PATH"], *map(str, folders)]))


class Postgres:
    """The user is `tocsin`, and the database is `postgres`. Root runs it as another user."""

    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="tocsin-pg-"))  # a socket's path must be short
        self._user = {}
        if os.geteuid() == 0:
            self._user = {"user": "postgres", "group": "postgres", "extra_groups": []}
            shutil.chown(self.folder, "postgres", "postgres")

    def run(self, program, *arguments):
        words = [postgres_program(program), "-D", str(self.folder / "data"), *arguments]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run(words, check=True, timeout=WITHIN, cwd="/", **quiet, **self._user)

    def start(self):
        self.run(
            "pg_ctl", "-w", "-o", f"-k {self.folder} -c listen_addresses= -c fsync=off", "start"
        )

    def stop(self, mode="fast"):
        self.run("pg_ctl", "-w", "-m", mode, "stop")


@contextlib.contextmanager
def running_postgres():
    if not (postgres_program("initdb") and postgres_program("pg_ctl")):
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop("PostgreSQL is not installed")
    server = Postgres()
    try:
        server.run("initdb", "-U", "tocsin", "-A", "trust", "--no-sync")
        server.start()
        yield server
    finally:
        with contextlib.suppress(subprocess.CalledProcessError):
            server.stop("immediate")
        shutil.rmtree(server.folder, ignore_errors=True)
