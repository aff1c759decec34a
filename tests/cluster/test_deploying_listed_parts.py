"""A loop over all customers becomes listed parts in a rolling deploy, on real processes."""

import signal
from collections import Counter

from tests.support.cluster import running

CUSTOMERS = [f"c{number}" for number in range(40)]

# Neither version deduplicates, so every repeated call shows as a second charge.
WORKER = """
import os, sys, time
from tocsin import Worker

folder, version, name, endpoints, credentials = sys.argv[1:]
os.chdir(folder)
CUSTOMERS = [f"c{number}" for number in range(40)]
slots = 8 if version == "old" else 2
worker = Worker(endpoints, credentials=credentials, app="shop", worker_id=name, slots=slots)

def charge(ctx, customer):
    with open("charges", "a") as charges:
        charges.write(f"{ctx.run.partition('@')[0]} {customer} {name}\\n")

@worker.job(parts=lambda: ["newsletter"])
def mail(): ...

if version == "old":
    @worker.job(max_attempts=1)
    def bill(ctx):
        for customer in CUSTOMERS:
            charge(ctx, customer)
else:
    @worker.job(max_attempts=1, parts=lambda: CUSTOMERS, min_parts=1)
    def bill(ctx):
        charge(ctx, ctx.part)
        while ctx.part_index >= 10 and name == "new-1" and not os.path.exists("deployed"):
            time.sleep(0.05)

worker.sync() if name == "sync" else worker.run()
"""


class Shop:
    def __init__(self, folder, cluster, client):
        self.folder, self.cluster, self.client = folder, cluster, client
        (folder / "charges").touch()

    def start(self, version, name):
        scratch = self.cluster.scratch
        arguments = self.folder, version, name, scratch.config, scratch.credentials
        scratch.start(name, ["-u", "-c", WORKER, *map(str, arguments)])
        return scratch.processes[name]

    def sync(self, version):
        assert self.start(version, "sync").wait(60) == 0, self.cluster.scratch.tail("sync")

    async def serve(self, version, name):
        async def is_connected():
            return name in [each.worker_id for each in await self.client.list_workers()]

        self.start(version, name)
        await self.cluster.until(f"{name} is connected", is_connected)

    def drain(self, name):
        self.cluster.scratch.signal(name, signal.SIGTERM)
        assert self.cluster.scratch.processes[name].wait(60) == 0

    def charges(self, run):
        """The customer and the worker of each charge."""
        rows = map(str.split, (self.folder / "charges").read_text().splitlines())
        return [(customer, worker) for name, customer, worker in rows if name == run]

    async def assert_each_is_charged_once(self, run):
        assert (await self.client.wait_run(run, 60)).state == "SUCCEEDED"
        assert Counter(customer for customer, _ in self.charges(run)) == Counter(CUSTOMERS)


async def test_each_customer_is_charged_once_while_old_and_new_code_serve(tmp_path):
    with running(tmp_path, 3, secured=True) as cluster:
        async with cluster.client() as client:
            shop = Shop(tmp_path, cluster, client)
            leader = await cluster.leader(client)
            shop.sync("old")
            for name in "old-1", "old-2":
                await shop.serve("old", name)
            await shop.assert_each_is_charged_once((await client.trigger("bill")).name)

            # The new definition arrives before the first new worker.
            shop.sync("new")
            run = (await client.trigger("bill")).name
            for command in ("run", "get", run), ("job", "get", "bill"):
                await cluster.until(
                    f"{command} says why the run waits",
                    lambda words=command: "can list its parts" in cluster.tocsin(*words).stdout,
                )

            # The old workers have free slots all along, also under another leader.
            await shop.serve("new", "new-1")
            await cluster.until("new-1 is full", lambda: len(shop.charges(run)) >= 12)
            await client.transfer_leadership(min(set(cluster.scratch.node_ids) - {leader}))
            shop.drain("old-1")
            await shop.serve("new", "new-2")
            await cluster.until("all parts have started", lambda: len(shop.charges(run)) >= 40)
            shop.drain("old-2")
            (tmp_path / "deployed").touch()

            await shop.assert_each_is_charged_once(run)
            assert {worker for _, worker in shop.charges(run)} == {"new-1", "new-2"}
