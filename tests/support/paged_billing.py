"""A team's billing on three secured nodes, with real Prometheus and Alertmanager.

Six nights pass in seconds. Each charge and report appends a line to a file, and nothing removes
duplicates. Globex can never succeed. Hooli fails once, and initech hangs once.
"""

import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import yaml

from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.paging import paging
from tests.support.waiting import until
from tocsin import Client
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

# A node that allows a run 15 seconds instead of 30 minutes, and looks twice a second.
HASTY_NODE = """
import runpy
from tocsin_node.core import allowances
from tocsin_node.leader.blocked import progress
from tocsin_node.service.problems import series
allowances.FLOOR_MS = progress.FLOOR_MS = 15_000
series.EVERY_S = series.EVERY_S_MAX = 0.5
runpy.run_module("tocsin_node", run_name="__main__")
"""
SETTINGS = """\
leases: {default: 5m}
raft: {segment: 4MiB, disk_reserve: 1MiB}
metrics: {jobs: true}
"""
CUSTOMERS = """\
echo acme; echo hooli; echo initech
if [ "$night" -le 2 ]; then echo globex; fi
"""
CHARGE = """\
case "$night $TOCSIN_PART" in
  "2 globex") echo 'the account is closed' >&2; exit 1 ;;
  "3 hooli") if mkdir failed 2>/dev/null; then echo 'bank unavailable' >&2; exit 1; fi ;;
  "5 initech") if mkdir hung 2>/dev/null; then exec sleep 86400; fi ;;
esac
echo "$night $TOCSIN_PART" >> ledger
"""
NIGHTS = range(1, 7)


class Billing:
    def __init__(self, scratch, pager):
        self.scratch, self.pager, self.folder = scratch, pager, scratch.folder
        self.credentials = self.folder / "pay-editor.cred"

    def tocsin(self, *words, credentials=None, text=None):
        """Runs a command, by default as the team."""
        command = [sys.executable, "-m", "tocsin", *words]
        env = self.scratch.client_environment()
        env["TOCSIN_CREDENTIALS"] = str(credentials or self.credentials)
        options = {"env": env, "cwd": self.folder, "input": text, "timeout": 2 * PATIENCE_S}
        done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def lines(self, name):
        path = self.folder / name
        return sorted(path.read_text().splitlines()) if path.exists() else []

    def pages(self, status):
        """The alerts with this status that the team has received."""
        return [a for to, a in self.pager.pages if to == "pay" and a["status"] == status]

    def start(self):
        scratch = self.scratch
        for node in scratch.node_ids:
            scratch.start(node, ["-c", HASTY_NODE, "--node", node, "-c", str(scratch.config)])
        ProcessCluster(scratch).until_listening(*scratch.node_ids)
        patience = f"--timeout={PATIENCE_S:.0f}s"
        self.tocsin("access", "onboard", "pay", patience, credentials=scratch.credentials)
        scratch.environment["worker"] = {"TOCSIN_CREDENTIALS": str(self.folder / "pay-worker.cred")}
        scratch.start("worker", ["-m", "tocsin", "worker", "shell", "--queue=pay", "--slots=4"])
        with Client(credentials=scratch.credentials, timeout=PATIENCE_S) as admin:
            until(lambda: list(admin.list_workers()))

    def pass_the_nights(self, client):
        """Returns once the hung part is listed, and the team has been paged for both failures."""
        first = datetime.now(UTC) + timedelta(seconds=3)
        times = [f"{first + timedelta(seconds=2 * night):%Y-%m-%dT%H:%M:%SZ}" for night in NIGHTS]
        (self.folder / "nights").write_text("".join(f"{time}\n" for time in times))
        night = 'night=$(grep -n "${TOCSIN_NOMINAL_TIME%%[.Z+]*}" nights | cut -d: -f1)\n'
        common = {"queue": "pay", "cwd": str(self.folder), "overlap": "queue_all"}
        client.apply_job(
            "pay/bill",
            at=times,
            misfire="all",
            max_attempts=1,
            parts_command=night + CUSTOMERS,
            command=night + CHARGE,
            **common,
        )
        report = night + 'echo "$night" >> reports'
        client.apply_job("pay/report", after=["pay/bill"], command=report, **common)

        def is_stuck():
            return any(each.kind == "stuck" for each in client.list_undone("pay/bill"))

        until(lambda: self.lines("reports") == ["1", "4"], logs=lambda: self.scratch.tail("worker"))
        until(is_stuck)
        until(lambda: self.pager.query("tocsin_job_undone_count == 2") and self.pages("firing"))


@contextmanager
def paged_billing(folder):
    """Yields a `Billing` whose team has been paged."""
    scratch = Scratch(folder, ["n1", "n2", "n3"], SETTINGS, secured=True)
    config, ports = yaml.safe_load(scratch.config.read_text()), iter(free_ports(6))
    for node in config["nodes"]:
        node |= {key: f"127.0.0.1:{next(ports)}" for key in ("http", "web")}
    scratch.config.write_text(yaml.safe_dump(config))
    try:
        with paging(folder, [node["http"] for node in config["nodes"]]) as pager:
            billing = Billing(scratch, pager)
            billing.start()
            with Client(credentials=billing.credentials, timeout=PATIENCE_S) as client:
                billing.pass_the_nights(client)
            yield billing
    finally:
        if "worker" in scratch.processes:
            scratch.kill("worker")  # It would wait for a part that still hangs.
        scratch.stop()
