"""A PostgreSQL server for one test run, which listens only on a socket in its own folder."""

import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.sql_guards import WITHIN
from tests.support.waiting import until

# One server connection serves every client, one transaction at a time.
PGBOUNCER_SETTINGS = """
[databases]
postgres = host={folder} user=tocsin
[pgbouncer]
unix_socket_dir = {folder}
listen_port = 6432
auth_type = any
pool_mode = transaction
default_pool_size = 1
"""


def postgres_program(name):
    """Programs of the server are often not on PATH."""
    folders = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return shutil.which(name, path=os.pathsep.join([os.environ["PATH"], *map(str, folders)]))


class Postgres:
    """The user is `tocsin`, and the database is `postgres`. Root runs it as another user."""

    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="tocsin-pg-"))  # a socket's path must be short
        self.user = {}
        if os.geteuid() == 0:
            self.user = {"user": "postgres", "group": "postgres", "extra_groups": []}
            shutil.chown(self.folder, "postgres", "postgres")

    def run(self, program, *arguments):
        words = [postgres_program(program), "-D", str(self.folder / "data"), *arguments]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run(words, check=True, timeout=WITHIN, cwd="/", **quiet, **self.user)

    def start(self):
        self.run(
            "pg_ctl", "-w", "-o", f"-k {self.folder} -c listen_addresses= -c fsync=off", "start"
        )

    def stop(self, mode="fast"):
        self.run("pg_ctl", "-w", "-m", mode, "stop")


@contextlib.contextmanager
def running_postgres():
    if not (postgres_program("initdb") and postgres_program("pg_ctl")):
        _stop_without("PostgreSQL")
    server = Postgres()
    try:
        server.run("initdb", "-U", "tocsin", "-A", "trust", "--no-sync")
        server.start()
        yield server
    finally:
        with contextlib.suppress(subprocess.CalledProcessError):
            server.stop("immediate")
        shutil.rmtree(server.folder, ignore_errors=True)


@contextlib.contextmanager
def running_pgbouncer(server):
    """Yields the connection string of a PgBouncer in transaction mode, in the server's folder."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if not program:
        _stop_without("PgBouncer")
    settings = server.folder / "pgbouncer.ini"
    settings.write_text(PGBOUNCER_SETTINGS.format(folder=server.folder))
    with subprocess.Popen([program, "-q", settings], cwd="/", **server.user) as process:
        try:
            until(lambda: _listens(server.folder / ".s.PGSQL.6432"), "PgBouncer listens")
            yield f"host={server.folder} port=6432 user=tocsin dbname=postgres"
        finally:
            process.kill()


def _listens(path):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def _stop_without(program):
    stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
    stop(f"{program} is not installed")
