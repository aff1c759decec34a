"""Runs one secured node with a release's own processes, first with an older schema held.

`held` is a copy of its data folder from the hold. After finalizing, it ran more runs than a job
keeps, so that only the archive has the first ones, and it was given timers with keys.
"""

import json
import shutil
import tarfile
import time
from pathlib import Path

from scripts.write_release_cluster import RAFT, Writer, address, until

PROGRAM = """
import tocsin
with tocsin.Client(timeout=60) as client:
    client.apply_job("gone", command="true")
    for description in "first", "second":
        client.apply_job("report", command="echo $WORD", description=description)
    client.trigger("gone").wait(60, check=True)
    for word in "one", "two", "three":
        client.trigger("report", env={"WORD": word}, request_id=word).wait(60, check=True)
    for key, word, delay in (
        ("replaced", "old", "30m"), ("replaced", "new", "1h"),
        ("cancelled", "never", "1h"), ("tomorrow", "early", "1d"),
    ):
        client.trigger("remind", key=key, params={"word": word}, delay=delay)
    client.cancel_by_key("remind", "cancelled")
    client.delete_job("gone")
"""
# From schema 9. The fixed delay and the snooze end during the tests' downtime.
WAITING_RUNS = """
import time, tocsin
with tocsin.Client(timeout=60) as client:
    client.apply_job("poll", command="echo polled", fixed_delay="1h")
    script = 'echo looking; test -n "$EFFECTS" || exit 75'
    client.apply_job("index", command=script, snooze="1h", overlap="per_key")
    runs = [client.trigger("index", key=key, request_id=key) for key in ("wakes", "replaced")]
    while (
        any(client.get_run(run.name).state != "RETRY_WAIT" for run in runs)
        or len(list(client.list_runs("default/poll"))) < 2
    ):
        time.sleep(0.1)
"""
REMIND = "--command", 'echo "$TOCSIN_PARAM_WORD" >> "$EFFECTS"', "--param", "word=none"
ARCHIVED = ("fixture", "held", "last-held.tocsin", "expected.json")


class ArchiveWriter(Writer):
    def run_node(self, *flags: str) -> None:
        self.start_node("n1", *flags)
        ready = f" pid {self.scratch.processes['n1'].pid}\n"
        until(lambda: ready in self.scratch.tail("n1", 100) + "\n")

    def listed(self, *arguments: str) -> object:
        return json.loads(self.tocsin(*arguments, "-o", "json"))

    def init_node(self) -> None:
        self.tocsin("cluster", "init", "fixture", f"n1={address()}")
        file = self.folder / "fixture/n1/cluster.yaml"
        file.write_text(file.read_text().replace("\nraft:\n", f"\n{RAFT}"))

    def write_holding(self, schema: int) -> None:
        self.init_node()
        self.variables["TOCSIN_HOLD_SCHEMA"] = str(schema)
        self.run_node("--new-cluster")
        self.tocsin("--timeout", "30s", "job", "create", "remind", *REMIND)
        self.tocsin("job", "trigger", "remind", "--delay", "1h", "--param", "word=held")
        held = {"jobs": self.tocsin("job", "export"), "runs": self.listed("run", "list")}
        self.tocsin("cluster", "backup", "last-held.tocsin")
        self.scratch.kill("n1")
        shutil.copytree(self.folder / "fixture/n1/data", self.folder / "held")

        self.variables["TOCSIN_LIMITS__RUNS_PER_JOB"] = "1"
        self.run_node()
        self.tocsin("--timeout", "30s", "cluster", "upgrade", "finalize", "--yes")
        self.start("worker", "worker", "shell")
        if schema >= 8:
            self.python(WAITING_RUNS)
        self.python(PROGRAM)
        until(lambda: "report/manual-three" in self.tocsin("run", "export", "--archived"))
        expected = {
            "held": held | {"schema": schema},
            "jobs": self.tocsin("job", "export"),
            "runs": self.listed("run", "list"),
            "archived": self.tocsin("run", "export", "--archived"),
            "history": {job: self.listed("job", "history", job) for job in ("report", "gone")},
        }
        (self.folder / "expected.json").write_text(json.dumps(expected | {"time": time.time()}))


def write_archive(archive: Path, released: dict[str, str], folder: Path, held: int) -> None:
    writer = ArchiveWriter(folder, released)
    try:
        writer.write_holding(held)
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
