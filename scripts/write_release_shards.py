"""Runs a sharded cluster with a release's own processes, and archives it in the middle of a move.

The cluster is one secured node with two shards. Each team has the same unfinished work. `stays` is
at home and `away` on shard 1. Home has released `moving`, whose copy shard 1 has not installed.
"""

import json
import tarfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from scripts.write_release_cluster import RAFT, Writer, address, until

from tests.support.issuer import Issuer, running_issuer

TEAMS = ("stays", "away", "moving")
# The released node, except that it never asks a target to install the namespace `moving`.
STALLED_MOVE = """
import asyncio, pathlib, sys
if "--shard" in sys.orig_argv:
    from tocsin_node.shards.moving.driver import Driver
    activate = Driver._activate
    async def stall(self, departure):
        if departure.namespaces == ("moving",):
            pathlib.Path(__file__).with_name("stalled").touch()
            await asyncio.Event().wait()
        await activate(self, departure)
    Driver._activate = stall
"""
NOTE = 'echo "$TOCSIN_JOB $TOCSIN_PART$TOCSIN_PARAM_WHEN" >> "$EFFECTS"'
ACCESS = (
    'bindings: {teams: {issuer: corp, group: "team-{namespace}", roles: ["editor:{namespace}"]}}'
)
ARCHIVED = ("fixture", "session.cred", "runs.cursor", "backup.tocsin", "expected.json")


class ShardWriter(Writer):
    def found_node(self, issuer: Issuer) -> None:
        self.tocsin("cluster", "init", "fixture", f"n1={address()}")
        file = self.folder / "fixture/n1/cluster.yaml"
        settings = file.read_text().replace("\nraft:\n", f"\n{RAFT}")
        file.write_text(f"{settings}\n{issuer.settings()}")
        patch = self.folder / "patch"
        patch.mkdir()
        (patch / "sitecustomize.py").write_text(STALLED_MOVE)
        self.variables["PYTHONPATH"] += f":{patch}"
        self.start_node("n1", "--new-cluster")
        until(lambda: "ready" in self.scratch.tail("n1", 100))

    def set_up(self, team: str) -> None:
        """Only the queue named after the team has a worker. Runs in the other one wait."""
        self.tocsin("--timeout", "30s", "access", "onboard", team)
        self.tocsin("access", "grant", team, "--queue", f"{team}-idle")
        effects = str(self.folder / "effects")
        at = (datetime.now(UTC) - timedelta(seconds=5)).strftime("%Y-%m-%dT%H:%M:%SZ")
        idle = {"queue": f"{team}-idle", "command": NOTE}
        served = {"queue": team, "command": NOTE}
        jobs = {
            "done": served,
            "parts": {
                "queue": team,
                "parts": 3,
                "retry_initial": "1h",
                "command": f'[ "$TOCSIN_PART$EFFECTS" != "1{effects}" ] && {NOTE}',
            },
            "upstream": idle | {"at": at},
            "needing": served | {"at": at, "needs": "upstream"},
            "held": idle,
            "delayed": served | {"params": {"when": "never"}},
        }
        documents = (json.dumps({"job": f"{team}/{name}"} | each) for name, each in jobs.items())
        (self.folder / "jobs.yaml").write_text("\n---\n".join(documents))
        self.tocsin("job", "apply", "-f", "jobs.yaml")
        for name in "done", "parts", "held":
            self.tocsin("job", "trigger", f"{team}/{name}")
        self.tocsin("job", "pause", f"{team}/held", "--hold")
        for when, delay in ("soon", "1h"), ("later", "20h"):
            self.tocsin(
                *("job", "trigger", f"{team}/delayed", "--delay", delay),
                *("--param", f"when={when}", "--request-id", when),
            )

    def runs(self, *arguments: str) -> list[dict[str, object]]:
        return list(json.loads(self.tocsin("run", "list", "-o", "json", *arguments)))

    def wait_for_parts(self, team: str) -> None:
        def states() -> list[str]:
            return sorted(str(run["state"]) for run in self.runs("--parent", f"{team}/parts"))

        until(lambda: states() == ["RUN_STATE_RETRY_WAIT", *2 * ["RUN_STATE_SUCCEEDED"]])

    def sign_in(self, issuer: Issuer) -> None:
        (self.folder / "access.yaml").write_text(ACCESS)
        self.tocsin("access", "apply", "-f", "access.yaml")
        (self.folder / "connection.json").write_text(self.tocsin("credentials", "connection"))
        (self.folder / "id-token").write_text(issuer.token(groups=["team-away", "team-moving"]))
        self.tocsin(
            "login", "connection.json", "--id-token-file", "id-token", "--file", "session.cred"
        )

    def write_with(self, issuer: Issuer) -> None:
        self.found_node(issuer)
        for team in TEAMS:
            self.set_up(team)
        self.variables["EFFECTS"] = str(self.folder / "effects")
        queues = [f"--queue={team}" for team in TEAMS]
        self.start("worker", "worker", "shell", "--pass-env=EFFECTS", *queues)
        for team in TEAMS:
            self.wait_for_parts(team)
        self.tocsin("shard", "add")
        self.tocsin("shard", "move", "away", "--to", "1", "--yes")
        self.sign_in(issuer)
        exported = self.tocsin("run", "export", "--cursor-file", "runs.cursor").splitlines()
        for team in TEAMS:
            self.tocsin("job", "trigger", f"{team}/done", "--request-id", "unexported", "--wait")
        expected = {
            "issuer": issuer.url,
            "exported": [json.loads(line)["name"] for line in exported],
            "jobs": self.tocsin("job", "export"),
            "runs": self.runs(),
        }
        self.tocsin("cluster", "backup", "backup.tocsin")
        self.start("move", "shard", "move", "moving", "--to", "1", "--yes")
        until((self.folder / "patch/stalled").exists)
        (self.folder / "expected.json").write_text(json.dumps(expected | {"time": time.time()}))


def write_shards(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = ShardWriter(folder, released)
    with running_issuer() as issuer:
        try:
            writer.write_with(issuer)
        finally:
            writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
