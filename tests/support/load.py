"""One client and one worker process that run through a procedure, and the audit afterwards."""

from datetime import timedelta
from itertools import pairwise
from pathlib import Path

from tocsin import Every, Job

PROGRAM = Path(__file__).with_name("load_program.py")


class Load:
    """The cluster must retain all runs: see `limits.runs_per_job`."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.scratch = cluster, client, cluster.scratch

    async def start(self, variables):
        options = {
            "handler": "record",
            "overlap_policy": "ALLOW",
            "lease_duration": timedelta(seconds=30),
        }
        await self.client.create_job(Job(name="load", **options))
        every = Every(timedelta(seconds=1))
        await self.client.create_job(
            Job(name="tick", schedules=[every], misfire_policy="ALL", **options)
        )
        for name in ("client", "worker"):
            self.scratch.environment[name] = variables
            self.scratch.start(name, [str(PROGRAM), name, str(self.scratch.folder)])
        await self.progress()

    def lines(self, name):
        path = self.scratch.folder / name
        return path.read_text().splitlines() if path.exists() else []

    async def progress(self):
        """Waits until ten more writes are acknowledged and the last one has run."""
        count = len(self.lines("acked")) + 10

        async def ran():
            later = self.lines("acked")[count:]
            return bool(later) and later[0].split()[0] in self.lines("started")

        await self.cluster.until("a new run starts", ran)

    async def audit(self):
        """Checks that every acknowledged or scheduled run was executed exactly once."""
        await self.progress()
        assert not self.scratch.dead()
        (self.scratch.folder / "stop").touch()
        await self.client.pause_job("tick")
        runs = []

        async def finished():
            stopped = self.scratch.dead() == {"client": 0}
            runs[:] = [run async for run in self.client.list_runs()]
            return stopped and all(run.state.name == "SUCCEEDED" for run in runs)

        await self.cluster.until("all runs succeed", finished)
        names, acked = sorted(run.name for run in runs), dict(map(str.split, self.lines("acked")))
        assert [name for name in names if "/load/" in name] == sorted(acked)
        assert sorted(self.lines("started")) == names
        audits = {each.name: each for each in await self.client.audit_jobs()}
        assert audits["default/tick"].fault_count == 0
        assert audits["default/tick"].occurrence_count >= len(names) - len(acked) > 0
        gap = max(after - before for before, after in pairwise(map(float, acked.values())))
        print(f"{len(acked)} writes, {len(names)} runs, longest write gap {gap:.2f} s")
