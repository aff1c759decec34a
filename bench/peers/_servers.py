"""The stores of other queues, each in a folder of its own, and what processes have cost."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from bench._cluster import tree_cpu_s

PATIENCE_S = 60.0
TOOLS = Path(".tools/peers")
PYTHON = TOOLS / "venv/bin/python"
REDIS = TOOLS / "redis/bin/redis-server"
MODULES = TOOLS / "node_modules"


class Missing(Exception):
    """Something that a comparison needs is not on this machine."""


class Processes:
    """Processes in sessions of their own, each ended by its own id."""

    def __init__(self) -> None:
        self._started: list[subprocess.Popen[bytes]] = []

    def start(
        self, command: list[object], log: Path, *, env: Mapping[str, str] | None = None, **more: Any
    ) -> subprocess.Popen[bytes]:
        with log.open("ab") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = subprocess.Popen(
                [str(word) for word in command],
                start_new_session=True,
                env={**os.environ, **(env or {})},
                **(streams | more),
            )
        self._started.append(process)
        return process

    def pids(self) -> list[int]:
        return [process.pid for process in self._started]

    def cpu_s(self) -> float:
        """CPU seconds of all of them and of all that they have started."""
        return sum(tree_cpu_s({str(pid): pid for pid in self.pids()}).values())

    def end(self, process: subprocess.Popen[bytes]) -> None:
        """Asks it to end, and waits."""
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
        process.wait(PATIENCE_S)

    def close(self) -> None:
        for process in reversed(self._started):
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
        for process in reversed(self._started):
            try:
                process.wait(PATIENCE_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextlib.contextmanager
def scratch() -> Iterator[tuple[Path, Processes]]:
    """A folder with a short path, since a socket is in it, and processes that end with it."""
    folder = Path(tempfile.mkdtemp(prefix="peers-"))
    processes = Processes()
    try:
        yield folder, processes
    finally:
        processes.close()
        shutil.rmtree(folder, ignore_errors=True)


def postgres(folder: Path, processes: Processes, standbys: int = 0) -> str:
    """Starts a server with fsync, and returns its URI.

    Args:
        standbys: streaming replicas. A commit waits until any one of them has synced it.
    """
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    initdb = shutil.which("initdb") or next((str(one / "initdb") for one in found), None)
    if initdb is None:
        raise Missing("PostgreSQL is not installed")
    programs = Path(initdb).resolve().parent
    user: dict[str, Any] = {"cwd": "/"}
    if os.geteuid() == 0:  # it refuses to be run by root
        user |= {"user": "postgres", "group": "postgres", "extra_groups": []}
        shutil.chown(folder, "postgres", "postgres")

    def run(program: str, *arguments: str | Path) -> None:
        subprocess.run([programs / program, *arguments], check=True, stdout=subprocess.PIPE, **user)

    def start(name: str, *more: str) -> str:
        # It listens on no TCP port. A base backup would copy a socket's lock file in `data`.
        data, sockets = folder / name, folder / f"{name}-socket"
        sockets.mkdir()
        os.chown(sockets, folder.stat().st_uid, folder.stat().st_gid)
        settings = ["listen_addresses=", "max_connections=100", "shared_buffers=512MB", *more]
        flags = [word for setting in settings for word in ("-c", setting)]
        command = [programs / "postgres", "-D", data, "-k", sockets, *flags]
        processes.start(command, folder / f"{name}.log", **user)
        return f"postgresql:///postgres?host={sockets}&user=peer"

    run("initdb", "-D", folder / "primary", "-U", "peer", "-A", "trust")
    names = [f"standby{number + 1}" for number in range(standbys)]
    quorum = [f"synchronous_standby_names=ANY 1 ({', '.join(names)})"] if names else []
    uri = start("primary", *quorum)
    until("PostgreSQL accepts connections", lambda: _accepts(uri))
    for name in names:
        run("pg_basebackup", "-d", uri, "-D", folder / name, "-R", "--checkpoint=fast")
        start(name, f"cluster_name={name}")  # the name that it gives the primary
    until_durable(uri, standbys)
    return uri


def until_durable(uri: str, standbys: int) -> None:
    """Waits until commits are synced, and this many standbys are in the quorum and up to date."""
    import psycopg  # noqa: PLC0415 -- not needed where there is no server

    with psycopg.connect(uri, autocommit=True) as server:
        for setting in ("fsync", "synchronous_commit"):
            if server.execute("SELECT current_setting(%s)", [setting]).fetchone() != ("on",):
                raise RuntimeError(f"PostgreSQL's {setting} is not on")
        (position,) = server.execute("SELECT pg_current_wal_flush_lsn()").fetchone() or ()
        query = "SELECT state, sync_state, replay_lsn >= %s::pg_lsn FROM pg_stat_replication"
        expected = [("streaming", "quorum", True)] * standbys
        until(
            f"{standbys} standbys take part in quorum commit",
            lambda: server.execute(query, [position]).fetchall() == expected,
        )


def _accepts(uri: str) -> bool:
    import psycopg  # noqa: PLC0415 -- not needed where there is no server

    try:
        psycopg.connect(uri).close()
    except psycopg.OperationalError:
        return False
    return True


def until(what: str, condition: Callable[[], bool], *, every_s: float = 0.05) -> None:
    end = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"not within {PATIENCE_S:g} s: {what}")
        time.sleep(every_s)


def redis(folder: Path, processes: Processes, sync: str | None, port: int = 0) -> str:
    """Starts a server that syncs its log `always` or `everysec`, or has none. Returns its URI.

    Args:
        port: a TCP port on loopback for its clients. Without one, they use a Unix socket.
    """
    if not (PYTHON.exists() and REDIS.exists()):
        raise Missing("run make bench-peers, which installs Celery and Redis")
    socket = folder / "redis.sock"
    durable = ["--appendonly", "yes", "--appendfsync", sync, "--save", ""] if sync else []
    listeners = ["--bind", "127.0.0.1", "--port", port, "--unixsocket", socket]
    processes.start([REDIS, *listeners, "--dir", folder, *durable], folder / "redis.log")
    until("Redis listens", socket.exists)
    return f"redis://127.0.0.1:{port}" if port else f"redis+socket://{socket}"
