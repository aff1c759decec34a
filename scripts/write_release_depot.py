"""Runs a depot for four days with a release's own processes, and kills them during a repair.

It has waiting work of each kind that release 0.10.0 can store. tests/release/depot_worker.py
declares some jobs, and decides which work fails. Nightly jobs are due on the first two nights.
The cluster was restored from a backup at the start, so its log indexes are large.

| Job | State |
| --- | --- |
| `remind` | A run is held, because the new code has refused its arguments. |
| `legacy` | A sync retired it. It has a timer in an hour, and one in 30 days. |
| `old/export` | A prune retired it, because a triggered run has failed. |
| `meter` | Its queue has no worker. 100 runs wait, and 20 times are its backlog. |
| `post` | A failed run holds the key `acme`, and a later run waits behind it. |
| `payout` | Nights 1 and 2 failed, and night 1 was dismissed. |
| `bill` | One part of night 1 failed. |
| `refund` | A triggered run failed. |
| `held` | A person paused it after night 1. Its timer is overdue. |
| `scheduled` | A person paused only its schedule after night 1. |
| `silent` | It has had a silent pause since night 1, which ends in 30 days. |
| `braked` | Its failure in night 1 paused it. |
| `draft` | It was created paused. |
| `back/returned` | `backup restore-jobs` brought it back, and it was not resumed. |
| `thaw` | A restore paused its queue. |
| `mail` | A person paused its queue. |
| `ops/sweep`, `lab/probe` | An admin paused the first namespace, and its team the second. |
| `prices`, and `catalog`, which needs it | A repair ran night 1 of `prices`, and was cancelled. That night of `catalog` is out of date. |
| `ingest` | Its first hour failed, and it missed 21 more. The repair of that period is running the fifth. |
| `audit`, which needs `ingest` | It succeeded without the missed hours, so the repair runs them again. |
| `publish`, after `ingest` | It follows each hour of the repair. |
"""  # noqa: E501 - the rows of a table

import json
import shutil
import tarfile
import time
from pathlib import Path
from typing import Any

from scripts.write_release_cluster import until
from scripts.write_release_shop import ShopWriter

from tests.release.billing import calls, paging_series
from tests.support.released import ROOT

WORKER = ROOT / "tests/release/depot_worker.py"
NIGHTLY = {"cron": "0 1 1-2 2 *", "misfire": "all", "overlap": "queue_all"}
HOURLY = {"cron": "0 2-23 1 2 *", "handler": "timed", "overlap": "queue_all", "misfire": "all"}
QUICK_RETRY = {"lease": "5s", "retry_initial": "1s", "retry_max": "1s"}
JOBS: dict[str, dict[str, Any]] = {
    "pay/payout": NIGHTLY,
    "pay/bill": NIGHTLY | {"parts": ["acme", "globex"]},
    "pay/refund": {"overlap": "allow"},
    "pay/held": NIGHTLY,
    "pay/scheduled": NIGHTLY,
    "pay/silent": NIGHTLY,
    "pay/braked": NIGHTLY | {"pause_after_failures": 1},
    "pay/draft": {"paused": True},
    "pay/mail": NIGHTLY | {"queue": "mail"},
    "ops/sweep": NIGHTLY,
    "lab/probe": NIGHTLY,
    "old/export": {},
    "back/returned": {},
    "pay/prices": NIGHTLY,
    "pay/catalog": NIGHTLY | {"needs": ["prices"]},
    "pay/ingest": HOURLY | QUICK_RETRY | {"misfire": "skip", "latest_only": False},
    "pay/audit": HOURLY | {"needs": [{"job": "ingest", "if_skipped": "ignore"}]},
    "pay/publish": {"handler": "timed", "after": ["ingest"], "overlap": "queue_all"},
    "pay/meter": HOURLY | {"cron": "* 0-1 3 2 *", "queue": "slow", "catchup_limit": 200},
    "pay/alerts": {"handler": "alert", "notify_on": ["problems"]},
}
THAW = {"job": "pay/thaw", "handler": "daily", "queue": "frozen"}
ARCHIVED = ("fixture", "expected.json")


class DepotWriter(ShopWriter):
    def define(self, *documents: dict[str, Any], options: tuple[str, ...] = ()) -> None:
        (self.folder / "jobs.yaml").write_text(json.dumps(documents))
        self.tocsin("job", "apply", "-f", "jobs.yaml", *options)

    def deploy(self, code: str, *options: str) -> None:
        """Syncs a version of the application, and replaces the worker."""
        self.variables["CODE"] = code
        self.tocsin("job", "sync", "depot_worker:worker", *options)
        if "worker" in self.scratch.processes:
            self.scratch.kill("worker")
        self.scratch.environment["worker"] = dict(self.variables)
        self.scratch.start("worker", [str(WORKER)])

    def restore_cluster(self) -> None:
        """Only the queue of `thaw` exists yet, so the restore pauses no other."""
        self.move_clocks(1, 0, 0)
        self.init_node()
        self.run_node("--new-cluster")
        for namespace in "pay", "ops", "lab", "old", "back":
            self.tocsin("--timeout", "30s", "access", "onboard", namespace)
            self.tocsin("access", "grant", namespace, "--queue=pay")
        self.tocsin("access", "grant", "pay", "--queue=mail", "--queue=slow", "--queue=frozen")
        self.define(THAW)
        self.trigger("thaw")
        self.tocsin("cluster", "backup", "first.tocsin")
        self.scratch.kill("n1")
        shutil.rmtree(self.folder / "fixture/n1/data")
        self.tocsin("restore", "first.tocsin", "-c", "fixture/n1/cluster.yaml")
        self.run_node()
        self.tocsin("--timeout", "30s", "job", "get", "pay/thaw")

    def set_up(self) -> None:
        self.variables["PYTHONPATH"] += f":{WORKER.parent}"
        self.variables |= {"CALLS": str(self.calls_file), "FAULT": "fail"}
        common = {"handler": "daily", "queue": "pay"}
        self.define(*({"job": name} | common | keys for name, keys in JOBS.items()))
        self.deploy("first")
        self.tocsin("queue", "pause", "mail", "--note", "a queue")
        self.tocsin("namespace", "pause", "ops", "--note", "an admin")
        self.tocsin("namespace", "pause", "lab", "--team", "--note", "a team")
        self.tocsin("cluster", "backup", "second.tocsin")
        self.tocsin("job", "delete", "back/returned", "--yes")
        self.tocsin("backup", "restore-jobs", "second.tocsin", "--namespace=back", "--yes")

    def first_night(self) -> None:
        self.move_clocks(1, 1, 0)
        done = "payout 1", "bill 1 globex", "held 1", "scheduled 1", "silent 1", "braked 1"
        self.await_calls(*done, "prices 1", "legacy")
        self.tocsin("job", "pause", "pay/held", "--note", "a hold")
        self.tocsin("job", "pause", "pay/scheduled", "--schedule-only")
        self.tocsin("job", "pause", "pay/silent", "--silent", "--until", "+33d")
        self.call(
            "for job in 'pay/held', 'pay/draft', 'back/returned':",
            "    client.trigger(job, args={'detail': 'timer'}, delay='1h')",
            "client.trigger('pay/refund', args={'detail': 'a'}).wait(60)",
            "client.trigger('old/export').wait(60)",
            "for account, number in ('acme', 1), ('acme', 2), ('initech', 1):",
            "    client.trigger('pay/post', params={'account': account}, args={'number': number})",
        )
        self.await_calls("post acme 1", "post initech 1")
        self.define(
            {"job": "old/kept", "handler": "daily", "queue": "pay"},
            options=("--prune", "--namespace=old", "--force", "--yes"),
        )

    def leave_a_time_out_of_date(self) -> None:
        """`catalog` runs without its input, and is paused while a repair provides that input."""
        run = "pay/catalog/20270201T010000Z"
        self.call(
            f"client.cancel_runs([{run!r}])", f"client.retry_runs([{run!r}], ignore_needs=True)"
        )
        self.await_calls("catalog 1")
        self.variables["FAULT"] = ""
        self.deploy("first")
        self.tocsin("job", "pause", "pay/catalog")
        self.tocsin("job", "repair", "pay/prices", "--from=2027-02-01", "--yes", "--no-wait")
        self.await_calls("prices 1", "prices 1")
        self.tocsin("job", "backfill", "pay/prices", "--cancel")
        self.tocsin("job", "resume", "pay/catalog")
        self.variables["FAULT"] = "fail"

    def change_the_code(self) -> None:
        self.trigger("remind", "--arg", "user=ann", "--delay", "30m", "--request-id", "ann")
        for key, time_text in ("soon", "2027-02-04T13:00Z"), ("later", "2027-03-06T12:00Z"):
            self.trigger("legacy", "--arg", f"detail={key}", "--key", key, "--at", time_text)
        self.deploy("second", "--force")

    def later_nights(self) -> None:
        self.move_clocks(1, 2, 0)
        self.await_calls("ingest 02:00")
        self.move_clocks(2, 1, 0)
        self.await_calls("payout 2", "bill 2 globex", "catalog 2")
        self.tocsin("job", "dismiss", "pay/payout", "--through=2027-02-01", "--note=paid by hand")
        self.call(
            "waiting = ['pay/audit/20270201T020000Z']",
            "client.cancel_runs(waiting)",
            "client.retry_runs(waiting, ignore_needs=True)",
        )
        self.await_calls("audit 02:00", "audit 23:00")
        self.move_clocks(4, 12, 0)

    def await_incidents(self) -> None:
        """Waits until the leader has reported all that the stopped work will ever cause."""
        blocked = "meter", "thaw", "mail", "draft", "held", "remind"
        self.await_calls(*(f"event BLOCKED pay/{job}" for job in blocked))
        until(lambda: "pay/meter blocked" in paging_series(self.folder / "fixture"), within_s=150)

    def begin_repair(self) -> None:
        self.variables["FAULT"] = "hang"
        self.deploy("second")
        period = "--from=2027-02-01", "--through=2027-02-01"
        self.tocsin("job", "repair", "pay/ingest", *period, "--yes", "--no-wait")
        self.await_calls("ingest 06:00", "audit 05:00", "audit 05:00", "publish 05:00", running=1)
        # The failure may have blocked the jobs downstream, but the repair ends that.
        fixture, ended = self.folder / "fixture", {"pay/audit blocked", "pay/publish blocked"}
        until(lambda: ended.isdisjoint(paging_series(fixture)), within_s=150)

    def answers(self) -> dict[str, Any]:
        return {
            "calls": calls(self.calls_file),
            "paging": paging_series(self.folder / "fixture"),
            "jobs": self.tocsin("job", "export"),
            "definitions": self.listed("job", "list"),
            "queues": self.listed("queue", "list"),
            "namespaces": self.listed("namespace", "list"),
            "undone": json.loads(self.undone()),
            "runs": self.listed("run", "list", "--limit=0"),
        }

    def write_depot(self) -> None:
        self.restore_cluster()
        self.set_up()
        self.first_night()
        self.leave_a_time_out_of_date()
        self.change_the_code()
        self.later_nights()
        self.await_incidents()
        self.begin_repair()
        expected = self.answers()
        while (again := self.answers())["calls"] != expected["calls"]:  # A late event came.
            expected = again
        expected["time"] = time.time() + self.shift_s
        (self.folder / "expected.json").write_text(json.dumps(expected))
        self.scratch.kill("n1")


def write_depot(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = DepotWriter(folder, released)
    try:
        writer.write_depot()
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
