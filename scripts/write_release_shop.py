"""Runs a shop for three nights with a release's own processes, and kills them.

It has a job for each setting whose default a later release may change, and undone work of every
kind. tests/release/shop_worker.py declares some jobs, and decides which work fails.

| Job | State |
| --- | --- |
| `bill`, and `report` after it | One part of night 1 failed. |
| `survey` | Night 1 succeeded without one part. |
| `payout` | Nights 1 and 2 failed, and night 1 was dismissed. |
| `backup` | It is latest-only, and night 3 failed. |
| `audit` | A person cancelled night 1. |
| `meter` | It missed six times, and the second and third were dismissed. |
| `sweep` | It was deleted during night 2, with a failed triggered run. |
| `refund` | Two triggered runs failed, and the second was dismissed. |
| `scan` | Two triggered runs failed, and the first was evicted. |
| `bulk` | It is held, with more retries than get a row each. |
| `ping` | A start deadline, which is now longer, cancelled a triggered run. |
| `post` | One key's line waits for its first run's retry. Another key continued after a failure. |
| `invite` | One run is in its backoff, while others succeed. |
| `paused` | It has had a plain pause since night 1. Its timer is due an hour after the recording. |
| `held` | It has had a hold since night 1, and its timer is overdue. |
| `legacy` | A sync retired it, because it has a timer. |

The first token of `vera` was an editor's and is revoked. Her second was issued as a viewer's.
"""

import json
import tarfile
import time
from pathlib import Path
from typing import Any

from scripts.write_release_billing import EVERY_TIME, NIGHTLY, BillingWriter
from scripts.write_release_cluster import until

from tests.release.billing import calls, paging_series
from tests.support.released import ROOT

WORKER = ROOT / "tests/release/shop_worker.py"
BULK_COUNT = 102
YEARLY = {"cron": "0 1 1 1 *"}  # These jobs do not come due.
RETRIES_IN_A_DAY = {"retry_initial": "1d", "retry_max": "1d"}
NOTE = 'echo "$TOCSIN_JOB" >> "$EFFECTS"'
HANDLED: dict[str, dict[str, Any]] = {
    "payout": EVERY_TIME,
    "backup": NIGHTLY,
    "audit": NIGHTLY | RETRIES_IN_A_DAY | {"overlap": "queue_all"},
    "meter": {"cron": "0 5-7 * * *", "misfire": "skip", "latest_only": False},
    "sweep": NIGHTLY | {"misfire": "all"},
    "scan": {"keep_runs": 1},
    "bulk": {"overlap": "allow"},
    "ping": {"queue": "idle", "start_deadline": "1s"},
    "invite": RETRIES_IN_A_DAY | {"overlap": "allow"},
    "paused": EVERY_TIME,
    "held": NIGHTLY,
    "latest": EVERY_TIME | YEARLY | {"latest_only": True},
    "every": YEARLY | {"latest_only": False},
    "merging": YEARLY | {"latest_only": False, "misfire": "latest", "overlap": "queue_one"},
    "typed": YEARLY | {"params": {"day": {"type": "date", "default": "today"}}},
    "bare": YEARLY | {"params": {"day": "today", "before": "yesterday"}},
    "follower": {"after": ["typed"], "params": {"day": {"type": "date", "default": "today"}}},
    "alerts": {"handler": "alert", "notify_on": ["problems", "attempt_failed"]},
    "filed": {"handler": "alert", "notify_job": ["latest"]},
}
BUILT_IN: dict[str, dict[str, Any]] = {
    "steps": {"command": f"false\nfalse | true\n{NOTE}"},
    "script": {"command": f"#!/bin/sh\nfalse\n{NOTE}"},
    "unlisted": {"parts_command": "true", "command": NOTE},
    "counted": {"parts_command": "echo a; echo b", "min_parts": 2, "command": NOTE},
    "request": YEARLY | {"url": "https://shop.example/export?at={{nominal_time}}"},
}
CREDENTIALS = ("pay-editor.cred", "pay-worker.cred", "vera.cred", "ann.cred")
ARCHIVED = ("fixture", *CREDENTIALS, "vera-revoked.cred", "backup.tocsin", "expected.json")


class ShopWriter(BillingWriter):
    def store(self, *names: str, **changes: Any) -> None:
        jobs = {name: {"handler": "work", "queue": "pay"} | keys for name, keys in HANDLED.items()}
        jobs |= {name: {"queue": "shell"} | keys for name, keys in BUILT_IN.items()}
        documents = [{"job": f"pay/{name}"} | jobs[name] | changes for name in names]
        (self.folder / "jobs.yaml").write_text(json.dumps(documents))
        self.tocsin("job", "apply", "-f", "jobs.yaml")

    def call(self, *statements: str) -> None:
        """Runs statements with the release's `client`, which is faster than a command for each."""
        self.python("\n".join(["import tocsin", "client = tocsin.Client(timeout=60)", *statements]))

    def set_up(self) -> None:
        self.move_clocks(1, 0, 0)
        self.init_node()
        self.run_node("--new-cluster")
        self.tocsin("--timeout", "30s", "access", "onboard", "pay")
        self.tocsin("access", "grant", "pay", "--queue=pay", "--queue=shell", "--queue=idle")
        self.variables["PYTHONPATH"] += f":{WORKER.parent}"
        self.variables |= {"CALLS": str(self.calls_file), "FAULTY": "1", "LEGACY": "1"}
        self.tocsin("job", "sync", "shop_worker:worker")
        self.store(*HANDLED, *BUILT_IN)
        self.tocsin(
            *("notification", "create", "pay/created", "--job", "latest", "--queue", "idle"),
            *("--webhook", "https://shop.example/hook"),
        )
        self.scratch.environment["worker"] = dict(self.variables)
        self.scratch.start("worker", [str(WORKER)])
        self.start("shell", "worker", "shell", "--queue=shell")

    def issue_tokens(self) -> None:
        self.tocsin("token", "create", "vera", "--role=editor:pay", "--file=vera-revoked.cred")
        self.tocsin("token", "revoke", self.tocsin("token", "list", "vera", "-o", "name").strip())
        self.tocsin("token", "create", "vera", "--role=viewer:pay")
        self.tocsin("token", "create", "ann", "--role=operator:pay", "--role=viewer:default")

    def first_night(self) -> None:
        self.move_clocks(1, 1, 0)
        self.await_calls(
            *("bill 2027-02-01 globex", "survey 1 globex", "payout 1", "audit 1", "sweep 1"),
            *("paused 1", "held 1", "legacy", "zoned 2027-01-31"),
        )
        self.call(
            "client.cancel_runs(['pay/audit/20270201T010000Z'])",
            "client.pause_job('pay/paused', 'a plain pause')",
            "client.pause_job('pay/held', 'a hold', hold=True)",
            "client.trigger('pay/held', args={'detail': 'timer'}, delay='1h')",
            "client.trigger('pay/legacy', delay='30d', key='later')",
            "client.trigger('pay/sweep').wait(60)",
        )
        self.tocsin("job", "delete", "pay/sweep", "--yes")
        del self.variables["LEGACY"]
        self.tocsin("job", "sync", "shop_worker:worker")

    def second_night(self) -> None:
        self.move_clocks(2, 1, 0)
        self.await_calls("report 2027-02-02", "survey 2 globex", "payout 2", "audit 2")
        self.move_clocks(2, 9, 0)
        self.store("sweep")
        self.tocsin("job", "dismiss", "pay/payout", "--through", "2027-02-01")
        self.tocsin(
            "job", "dismiss", "pay/meter", "--from=2027-02-01T06:00Z", "--through=2027-02-01"
        )

    def third_night(self) -> None:
        self.move_clocks(3, 1, 0)
        self.await_calls("report 2027-02-03", "survey 3 globex", "backup 3", "sweep 3")
        self.call(
            "for each in 'ab':",
            "    client.trigger('pay/refund', args={'order': each}, request_id=each).wait(60)",
            "    client.trigger('pay/scan', request_id='scan-' + each).wait(60)",
            "for account in 'acme', 'initech':",
            "    for number in 1, 2:",
            "        given = {'params': {'account': account}, 'args': {'number': number}}",
            "        client.trigger('pay/post', request_id=f'{account}-{number}', **given)",
            "client.trigger('pay/invite', args={'detail': 'a'}, request_id='invite-a')",
            "client.trigger('pay/ping', request_id='ping').wait(60)",
            f"runs = client.trigger_many(['pay/bulk'] * {BULK_COUNT})",
            "client.wait_for_runs(runs)",
            "client.pause_job('pay/bulk', hold=True)",
            "client.retry_runs([run.name for run in runs])",
        )
        self.await_calls("post acme 1", "post initech 2", "invite a")
        self.store("ping", queue="pay", start_deadline="1d")
        self.trigger("ping", "--wait")
        self.tocsin("job", "dismiss", "pay/refund", "--run", "pay/refund/manual-b")

    def let_runs_get_stuck(self) -> None:
        """Two runs outlast their allowance, but only `invite` has other successes meanwhile."""
        for minute in 20, 40:
            self.move_clocks(3, 1, minute)
            self.trigger("invite", "--arg", f"detail={minute}", "--wait")
        self.trigger("paused", "--arg", "detail=timer", "--delay", "1h")

        def kinds() -> set[str]:
            return {row["kind"] for row in json.loads(self.undone())}

        until(lambda: {"stuck", "retrying"} <= kinds(), within_s=150, logs=self.undone)
        self.await_calls(*(f"event BLOCKED pay/{job}" for job in ("post", "held", "bulk")))
        until(lambda: "pay/post blocked" in paging_series(self.folder / "fixture"), within_s=150)

    def undone(self) -> str:
        return self.tocsin("job", "list", "--undone", "-o", "json")

    def write_shop(self) -> None:
        self.set_up()
        self.issue_tokens()
        self.first_night()
        self.second_night()
        self.third_night()
        self.let_runs_get_stuck()
        expected = {
            "callers": {file: self.listed("whoami", "--credentials", file) for file in CREDENTIALS},
            "tokens": self.listed("token", "list", "--all"),
            "jobs": self.tocsin("job", "export"),
            "definitions": self.listed("job", "list"),
            "undone": json.loads(self.undone()),
            "runs": self.listed("run", "list", "--limit=0"),
            "calls": calls(self.calls_file),
            "paging": paging_series(self.folder / "fixture"),
        }
        self.tocsin("cluster", "backup", "backup.tocsin")
        assert calls(self.calls_file) == expected["calls"], "the cluster was not idle"
        expected["time"] = time.time() + self.shift_s
        (self.folder / "expected.json").write_text(json.dumps(expected))
        self.scratch.kill("n1")


def write_shop(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = ShopWriter(folder, released)
    try:
        writer.write_shop()
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
