"""Runs a secured cluster with a release's own processes, and archives what they leave on disk.

An archive keeps what git would lose: file modes and empty folders. Nothing in it expires.
"""

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

from tests.support.cluster import PATIENCE_S
from tests.support.waiting import until
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

# The released command line, except that certificates are valid from 2000 to 2300.
TOCSIN = """
import datetime
from tocsin.cli import main
try:
    from tocsin_node.security import certs
except ImportError:  # before 0.3.0
    from tocsin_node import certs
validity = tuple(datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2000, 2300))
certs._validity = lambda days, now=None: validity
main()
"""
RAFT = "raft:\n  segment: 4MiB\n  snapshot_every: 1MiB\n  disk_reserve: 1MiB\n"
ARCHIVED = ("fixture", "billing-editor.cred", "billing-worker.cred", "revoked.cred")
ARCHIVED += ("access.yaml", "backup.tocsin", "expected.json")


class Writer:
    def __init__(self, folder: Path, released: dict[str, str]) -> None:
        self.folder = folder
        self.scratch = Scratch(folder, [], None)
        self.variables = released | {"TOCSIN_CREDENTIALS": str(folder / "fixture/admin.cred")}

    def tocsin(self, *arguments: str) -> str:
        return self.python(TOCSIN, *arguments)

    def python(self, program: str, *arguments: str) -> str:
        done = subprocess.run(
            [sys.executable, "-c", program, *arguments],
            cwd=self.folder,
            env=os.environ | self.variables,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, (arguments, done.stdout, done.stderr)
        return done.stdout

    def start(self, name: str, *arguments: str) -> None:
        self.scratch.environment[name] = self.variables
        self.scratch.start(name, ["-m", "tocsin", *arguments])

    def start_node(self, node: str, *flags: str) -> None:
        file = self.folder / "fixture" / node / "cluster.yaml"
        self.start(node, "node", "-c", str(file), "--node", node, *flags)

    def found_cluster(self) -> None:
        founders = ("n1", "n2", "n3")
        self.tocsin("cluster", "init", "fixture", *(f"{node}={address()}" for node in founders))
        for node in founders:
            file = self.folder / "fixture" / node / "cluster.yaml"
            file.write_text(file.read_text().replace("\nraft:\n", f"\n{RAFT}"))
            self.start_node(node)
        until(lambda: all("ready" in self.scratch.tail(node, 100) for node in founders))

    def set_up_team(self) -> None:
        self.tocsin("--timeout", "30s", "access", "onboard", "billing")
        self.tocsin(
            *("access", "grant", "billing", "--fence-prefix", "s3/"),
            *("--max-jobs", "100", "--max-pending-runs", "50"),
        )
        self.tocsin("token", "create", "revoked", "--role", "viewer:billing")
        token = self.tocsin("token", "list", "revoked", "-o", "name").strip()
        self.tocsin("token", "revoke", token)

    def change_members(self) -> None:
        """Leaves one change in the snapshots, and one in the journals after them."""
        where = address()
        self.tocsin("certs", "issue", "n4", where, "--folder", "fixture")
        self.start_node("n4", "--join")
        self.tocsin("cluster", "member", "add", "n4", where, "--wait")
        for number in range(12):
            job = {
                "job": "large",
                "handler": "h",
                "payload": json.dumps({"a": f"{number:x}" * 100_000}),
            }
            (self.folder / "large.yaml").write_text(json.dumps(job))
            self.tocsin("job", "apply", "-f", "large.yaml")
        until(lambda: len(list(self.folder.glob("fixture/*/data/*/snapshots/*.snap"))) >= 4)
        self.tocsin("cluster", "member", "remove", "n1")
        assert self.scratch.processes["n1"].wait(PATIENCE_S) == 0

    def write_log(self) -> str:
        """Returns a run that waits for its retry, so that retention never takes it."""
        editor = ("--credentials", "billing-editor.cred")
        self.tocsin(
            *("job", "create", "billing/report", "--queue", "billing", *editor),
            *("--command", "seq 20000; exit 1", "--retry-initial", "31d", "--retry-max", "31d"),
        )
        run = self.tocsin("job", "trigger", "billing/report", "-o", "name", *editor).strip()
        worker = str(self.folder / "billing-worker.cred")
        self.start("worker", "worker", "shell", "--queue", "billing", "--credentials", worker)
        until(lambda: len(list(self.folder.glob("fixture/*/data/*/logs/*/end-*"))) == 2)
        until(lambda: "FAILED" in self.tocsin("run", "get", run, "-o", "json"))
        return run

    def write(self) -> None:
        self.found_cluster()
        self.set_up_team()
        self.change_members()
        run = self.write_log()
        (self.folder / "access.yaml").write_text(self.tocsin("access", "export"))
        expected = {
            "run": run,
            "jobs": self.tocsin("job", "export", "billing/report"),
            "access_log": self.tocsin("access", "log", "--after", "0", "-o", "json"),
        }
        (self.folder / "expected.json").write_text(json.dumps(expected))
        self.tocsin("cluster", "backup", "backup.tocsin")


def address() -> str:
    """A loopback host of its own, so that the three ports after the reserved one are free too."""
    (port,) = free_ports(1)
    return f"127.1.{port // 256}.{port % 256}:{port}"


def write_cluster(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = Writer(folder, released)
    try:
        writer.write()
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
