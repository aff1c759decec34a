"""The repository's cluster.yaml on free ports, and calls by a user who did not start it."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import PATIENCE_S, until
from tocsin_node.runtime.ports import free_ports

ROOT = Path(__file__).resolve().parents[2]
TOCSIN = [sys.executable, "-m", "tocsin"]
# The environment's own link can lead through a private folder, such as a version manager's.
INTERPRETER = Path(sys.executable).resolve()


def copy_with_free_ports(folder):
    """Writes the file, and returns each new address by the one that it replaces."""
    text = (ROOT / "cluster.yaml").read_text()
    shown = re.findall(r"127\.0\.0\.1:\d+", text)
    ports = free_ports(len(shown))
    moved = {address: f"127.0.0.1:{port}" for address, port in zip(shown, ports, strict=True)}
    (folder / "cluster.yaml").write_text(re.sub(r"127\.0\.0\.1:\d+", lambda m: moved[m[0]], text))
    return moved


def environment():
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TOCSIN_")}
    return kept | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{kept['PATH']}"}


@contextlib.contextmanager
def running_up(folder):
    """Runs `tocsin up` in a folder, and yields its output once it names the dashboard."""
    log = folder / "up.log"
    with log.open("w") as output:
        streams = {"stdout": output, "stderr": output}
        process = subprocess.Popen([*TOCSIN, "up"], cwd=folder, env=environment(), **streams)
    try:
        until(lambda: "dashboard: " in log.read_text(), "a node leads", logs=log.read_text)
        yield log.read_text()
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(PATIENCE_S)


def can_change_user():
    """Only root can, and the other user must be able to read this installation."""
    folders = [*INTERPRETER.parents, ROOT, *ROOT.parents]
    return os.geteuid() == 0 and all(each.stat().st_mode & 0o001 for each in folders)


def as_stranger(*words, cwd="/"):
    """Runs `tocsin` without this user's settings, and as `nobody` where that is possible."""
    user = {"user": 65534, "group": 65534, "extra_groups": []} if can_change_user() else {}
    return subprocess.run(
        [INTERPRETER, "-m", "tocsin", *words],
        cwd=cwd,
        env={"HOME": "/nonexistent", "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
        **user,
    )
