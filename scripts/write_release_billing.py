"""Runs a team's billing for three nights with a release's own processes, and kills them.

The script moves the clocks forward between its steps. tests/release/billing_worker.py decides which
work fails. The team's jobs are left like this:

| Job | State |
| --- | --- |
| `bill`, and `report` after it | One part of night 1 failed. Night 3 is in mid-run. |
| `export`, and `upload` after it | Nights 1 and 2 failed, and night 1 was dismissed. |
| `payout` | It keeps every time, and is in no pipeline. Night 1 failed. |
| `backup` | It has the default policies, and has failed since night 2. |
| `refund` | Two triggered runs failed, and a later one succeeded. |
| `sweep` | It was deleted during night 2. |
| `tidy` | It was deleted after night 1, and has not returned. |
| `slow` | It has learned an allowance. |
| `remind` | Its retry was reconciled with a corrected definition. |
| `mail` | It has no worker, and the incident is open. |
"""

import json
import tarfile
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from scripts.write_release_archive import ArchiveWriter
from scripts.write_release_cluster import until

from tests.release.billing import WORKER, calls, paging_series

# Both clocks of a node move, so that it sees no outage and no step of the wall clock.
MOVABLE_CLOCKS = """
import pathlib, time
shift_ns = lambda: int(pathlib.Path(__file__).with_name("shift").read_text()) * 10**9
time.time_ns = lambda real=time.time_ns: real() + shift_ns()
time.clock_gettime_ns = lambda clock, real=time.clock_gettime_ns: real(clock) + shift_ns()
"""
NIGHTLY = {"cron": "0 1 * * *"}
EVERY_TIME = NIGHTLY | {"misfire": "all", "overlap": "queue_all"}
RETRIES_IN_AN_HOUR = {"retry_initial": "1h", "retry_max": "1h"}
BILL = {"handler": "bill", "parts": {"listed": True}, "max_parallel": 2, "lease": "5s"}
EVENTS = ["dead_letter", "recovered", "blocked", "unblocked"]
JOBS: dict[str, dict[str, Any]] = {
    "bill": EVERY_TIME | BILL | RETRIES_IN_AN_HOUR,
    "report": {"after": ["bill"]},
    "export": EVERY_TIME,
    "upload": {"after": ["export"]},
    "payout": EVERY_TIME,
    "backup": NIGHTLY,
    "refund": {"overlap": "allow"},
    "sweep": EVERY_TIME,
    "tidy": EVERY_TIME,
    "slow": {"retry_initial": "20m", "retry_max": "20m"},
    "remind": RETRIES_IN_AN_HOUR | {"args": {"detail": "bad"}},
    "mail": {"queue": "mail"},
    "alerts": {"handler": "alert", "notify_on": EVENTS},
}
ARCHIVED = ("fixture", "pay-editor.cred", "pay-worker.cred", "expected.json")


class BillingWriter(ArchiveWriter):
    def __init__(self, folder: Path, released: dict[str, str]) -> None:
        super().__init__(folder, released)
        self.calls_file, self.clock = folder / "calls", folder / "clock"
        self.clock.mkdir()
        (self.clock / "sitecustomize.py").write_text(MOVABLE_CLOCKS)
        self.variables["PYTHONPATH"] += f":{self.clock}"

    def move_clocks(self, day: int, hour: int, minute: int) -> None:
        target = datetime(2027, 2, day, hour, minute, tzinfo=UTC)
        self.shift_s = round(target.timestamp() - time.time())
        (self.clock / "next").write_text(str(self.shift_s))
        (self.clock / "next").replace(self.clock / "shift")

    def apply(self, *names: str, **changes: Any) -> None:
        common = {"handler": "work", "queue": "pay"}
        jobs = [{"job": f"pay/{name}"} | common | JOBS[name] | changes for name in names]
        (self.folder / "jobs.yaml").write_text(json.dumps(jobs))
        self.tocsin("job", "apply", "-f", "jobs.yaml")

    def trigger(self, job: str, *options: str) -> None:
        self.tocsin("job", "trigger", f"pay/{job}", *options)

    def await_calls(self, *expected: str, running: int = 0) -> None:
        """Waits for these calls, and until the cluster has their outcomes."""

        def names() -> list[str]:
            return [each["work"] for each in calls(self.calls_file)]

        def leased() -> list[str]:
            return self.tocsin("run", "list", "--state", "leased", "-o", "name").split()

        until(
            lambda: all(names().count(each) >= expected.count(each) for each in expected),
            within_s=150,
            logs=lambda: f"{names()}\n{self.scratch.tail('worker')}",
        )
        until(lambda: len(leased()) == running, logs=lambda: str(leased()))

    def set_up(self) -> None:
        self.move_clocks(1, 0, 0)
        self.init_node()
        self.run_node("--new-cluster")
        self.tocsin("--timeout", "30s", "access", "onboard", "pay")
        self.tocsin("access", "grant", "pay", "--queue", "pay", "--queue", "mail")
        self.apply(*JOBS)
        self.scratch.environment["worker"] = self.variables
        self.scratch.start("worker", [str(WORKER), str(self.calls_file), "--faulty"])

    def first_night(self) -> None:
        self.trigger("slow")
        for number, detail in enumerate("abc"):
            self.trigger("refund", "--arg", f"detail={detail}", "--request-id", detail)
            self.await_calls("slow", *(f"refund {each}" for each in "abc"[: number + 1]))
        self.move_clocks(1, 0, 25)
        self.await_calls("slow", "slow")
        self.move_clocks(1, 1, 0)
        self.await_calls("bill 1 umbrella", "export 1", "payout 1", "backup 1", "sweep 1", "tidy 1")
        for job in "sweep", "tidy":
            self.tocsin("job", "delete", f"pay/{job}", "--yes")

    def second_night(self) -> None:
        self.move_clocks(2, 1, 0)
        self.await_calls("report 2", "export 2", "payout 2", "backup 2")
        self.move_clocks(2, 9, 0)
        self.tocsin("job", "dismiss", "pay/export", "--to", "2027-02-01T12:00:00Z")
        self.apply("sweep")

    def third_night(self) -> None:
        self.move_clocks(3, 1, 0)
        self.trigger("remind")
        self.trigger("mail")
        begun = "bill 3 initech", "upload 3", "payout 3", "backup 3", "sweep 3", "remind bad"
        self.await_calls(*begun, "event BLOCKED pay/mail", running=1)
        self.apply("remind", args={"detail": "good"})
        self.tocsin("job", "reconcile", "pay/remind")
        until(lambda: "pay/mail blocked" in paging_series(self.folder / "fixture"), within_s=150)

    def write_billing(self) -> None:
        self.set_up()
        self.first_night()
        self.second_night()
        self.third_night()
        expected = {
            "jobs": self.tocsin("job", "export"),
            "runs": self.listed("run", "list"),
            "slow": self.listed("job", "get", "pay/slow"),
            "calls": calls(self.calls_file),
            "paging": paging_series(self.folder / "fixture"),
            "time": time.time() + self.shift_s,
        }
        (self.folder / "expected.json").write_text(json.dumps(expected))
        self.scratch.kill("n1")


def write_billing(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = BillingWriter(folder, released)
    try:
        writer.write_billing()
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
