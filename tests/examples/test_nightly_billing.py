"""The billing example on three real nodes, judged by its handler calls and its ledger."""

import json
import sqlite3
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime, timedelta

from tests.docs.pages import ROOT
from tests.support.cluster import running

CUSTOMERS = [f"c{number}" for number in range(2_000)]
EXPIRED = ["c1200", "c1999", "c7"]

# The unchanged example, with hooks that record its calls and stop it at two points.
WORKER = """
import os, pathlib, sys, time
examples, folder, name, endpoints, credentials = sys.argv[1:]
sys.path.insert(0, examples)
os.chdir(folder)
from nightly_billing import worker

@worker.before_attempt
def record(ctx):
    with open("calls", "a") as calls:
        calls.write(f"{ctx.part or 'report'} {ctx.idempotency_key}\\n")

@worker.after_attempt
def wait_before_reporting(ctx, error):
    for gate in (500, 1000):
        while ctx.part_index >= gate and not os.path.exists(f"open-{gate}"):
            pathlib.Path(f"{name}-at-{gate}").touch()
            time.sleep(0.05)

worker.endpoints, worker.credentials = endpoints, credentials
worker.sync() if name == "sync" else worker.run()
"""


class Shop:
    def __init__(self, folder, cluster):
        self.folder = folder
        self.cluster = cluster
        self.sql("PRAGMA journal_mode = WAL")
        self.sql("CREATE TABLE customer (id PRIMARY KEY, since, cents, card)")
        self.sql(
            "INSERT INTO customer SELECT value, '2020-01-01', 100, 'valid' FROM json_each(?)",
            json.dumps(CUSTOMERS),
        )
        self.sql("UPDATE customer SET card = 'expired' WHERE id IN (?, ?, ?)", *EXPIRED)

    def sql(self, statement, *values):
        with closing(sqlite3.connect(self.folder / "shop.db", timeout=60)) as db, db:
            return db.execute(statement, values).fetchall()

    def tocsin(self, *arguments):
        done = self.cluster.tocsin(*map(str, arguments))
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self, name, credentials):
        scratch = self.cluster.scratch
        arguments = ROOT / "examples", self.folder, name, scratch.config, credentials
        scratch.start(name, ["-u", "-c", WORKER, *map(str, arguments)])
        return scratch.processes[name]

    def calls(self):
        return [tuple(line.split()) for line in (self.folder / "calls").read_text().splitlines()]

    def ledger(self):
        return Counter(name for (name,) in self.sql("SELECT customer FROM ledger"))


async def test_each_listed_customer_is_billed_once_through_kills_and_a_repair(tmp_path):
    with running(tmp_path, 3, secured=True) as cluster:
        async with cluster.client() as client:
            shop = Shop(tmp_path, cluster)
            night = await start_billing(shop, client)
            await kill_and_change_customers(shop, client)

            (parent,) = [run async for run in client.list_runs("default/bill")]
            parent = await client.wait_run(parent.name, 120)
            assert (parent.state, sorted(parent.children.failed)) == ("FAILED", EXPIRED)
            assert shop.ledger() == Counter(CUSTOMERS) - Counter(EXPIRED)
            before = shop.calls()
            counts = Counter(name for name, _ in before)
            assert counts.pop("_list") == 1
            assert counts.keys() == set(CUSTOMERS)
            assert max(counts.values()) > 1, "the killed worker's parts ran again"

            shop.sql("UPDATE customer SET card = 'valid'")
            shop.tocsin("job", "repair", "bill", "--from", night.isoformat())

            async def has_reported():
                runs = [run async for run in client.list_runs("default/report")]
                return [run.state for run in runs] == ["SUCCEEDED"]

            await cluster.until("the report has run", has_reported)
            *repaired, last = [name for name, _ in shop.calls()[len(before) :]]
            assert (sorted(repaired), last) == (EXPIRED, "report")
            assert len(set(shop.calls())) == len(dict(shop.calls())), "each name has one key"
            assert shop.ledger() == Counter(CUSTOMERS)
            assert "billed 2000 customers, $2,000.00" in cluster.scratch.tail("w2", 100)


async def start_billing(shop, client):
    """Starts two workers that have only the worker role, and returns the scheduled time."""
    await shop.cluster.leader(client)
    assert shop.start("sync", shop.cluster.scratch.credentials).wait(60) == 0
    shop.tocsin("access", "onboard", "default", "--dir", shop.folder)
    night = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=3)
    await client.update_job("bill", at=night, lease="10s", retry_initial="1s")
    for name in "w1", "w2":
        shop.start(name, shop.folder / "default-worker.cred")
    return night


async def kill_and_change_customers(shop, client):
    cluster = shop.cluster
    await cluster.until("w1 has unreported charges", (shop.folder / "w1-at-500").exists)
    cluster.scratch.kill("w1")
    shop.sql("INSERT INTO customer VALUES ('newcomer', '2020-01-01', 100, 'valid')")
    shop.sql("DELETE FROM customer WHERE id = (SELECT min(customer) FROM ledger)")
    shop.sql("UPDATE customer SET since = '2999-01-01' WHERE id = 'c1500'")
    (shop.folder / "open-500").touch()

    await cluster.until("w2 has unreported charges", (shop.folder / "w2-at-1000").exists)
    leader = await cluster.leader(client)
    (shop.folder / "open-1000").touch()
    cluster.scratch.kill(leader)
