"""Crashes three nodes of release 0.4.0, and archives their data folders.

Two teams repair two skipped weeks of an hourly pipeline. No worker runs, so `stays` also has an
open incident. Then `deletes` deletes its job, which writes an entry that 0.4.0 cannot apply.
"""

import json
import tarfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from scripts.write_release_cluster import Writer, until

from tests.support.cluster import SETTINGS, ProcessCluster
from tests.support.released import shifted_clock
from tocsin_node.verify.scratch import Scratch

NODES = ("n1", "n2", "n3")
TEAMS = ("stays", "deletes")
SKIPPED = timedelta(days=14)
HOURLY = {"handler": "work", "cron": "0 * * * *", "misfire": "all", "overlap": "queue_all"}
JOBS = {
    f"{team}/{name}": HOURLY | {"queue": team} | more
    for team in TEAMS
    for name, more in (("ingest", {}), ("report", {"needs": "ingest"}))
}


class CrashWriter(Writer):
    def __init__(self, folder: Path, released: dict[str, str]) -> None:
        self.folder, self.released = folder, released
        self.scratch = Scratch(folder, NODES, SETTINGS)

    def start_at(self, now: datetime) -> None:
        self.scratch.stop()
        self.shift_s = round(now.timestamp() - time.time())
        clock = shifted_clock(self.folder, self.shift_s)
        self.variables = self.released | {"PYTHONPATH": f"{self.released['PYTHONPATH']}:{clock}"}
        self.scratch.environment = dict.fromkeys(NODES, self.variables)
        ProcessCluster(self.scratch).start()

    def runs(self, job: str) -> list[str]:
        return self.tocsin("run", "list", job, "--limit", "1000", "-o", "name").split()

    def write(self) -> None:
        start = datetime.now(UTC).replace(minute=10, second=0, microsecond=0) - SKIPPED
        self.start_at(start)
        documents = (json.dumps({"job": name} | each) for name, each in JOBS.items())
        (self.folder / "jobs.yaml").write_text("\n---\n".join(documents))
        self.tocsin("job", "apply", "-f", "jobs.yaml")
        for name in JOBS:
            self.tocsin("job", "pause", name, "--schedule-only")

        self.start_at(start + SKIPPED)
        for name in JOBS:
            self.tocsin("job", "resume", name, "--skip")
        self.tocsin(
            *("notification", "create", "stays/events", "--on", "blocked,unblocked"),
            *("--destination", "team"),
        )
        for team in TEAMS:
            self.tocsin(
                "job", "repair", f"{team}/report", "--from", start.isoformat(), "--yes", "--no-wait"
            )
        time.sleep(60)  # an incident opens after a minute
        until(lambda: bool(self.runs("stays/events")))
        kept = [name for name in (*JOBS, "stays/events") if name != "deletes/report"]
        expected = {
            "from_time": start.isoformat(),
            "jobs": self.tocsin("job", "export", *sorted(kept)),
            "runs": [run for name in kept for run in self.runs(name)],
        }
        self.start(
            "delete",
            "-c",
            str(self.scratch.config),
            "job",
            "delete",
            "deletes/report",
            "--cancel-running",
        )
        until(self.has_crashed)
        self.scratch.stop()
        expected["time"] = time.time() + self.shift_s
        (self.folder / "expected.json").write_text(json.dumps(expected))

    def has_crashed(self) -> bool:
        """The last node has no quorum, so it may never apply the entry."""
        return sum(self.scratch.dead().get(node) == 70 for node in NODES) >= 2


def write_crash(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = CrashWriter(folder, released)
    try:
        writer.write()
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in "expected.json", *(f"data/{node}" for node in NODES):
            tar.add(folder / name, name)
