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
        self.writers = ["client"]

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

    async def add_timers(self, variables):
        """Starts a second client, which sets timers with keys."""
        await self.client.apply_job(
            "timer", handler="record", overlap="allow", lease_duration=timedelta(seconds=30)
        )
        self.writers.append("timers")
        self.scratch.environment["timers"] = variables
        self.scratch.start("timers", [str(PROGRAM), "timers", str(self.scratch.folder)])

    def lines(self, name):
        path = self.scratch.folder / name
        return path.read_text().splitlines() if path.exists() else []

    async def progress(self):
        """Waits until ten more writes are acknowledged and the last one has run."""
        count, timers = len(self.lines("acked")) + 10, len(self.lines("timers"))

        async def ran():
            if "timers" in self.writers and len(self.lines("timers")) == timers:
                return False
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
            stopped = self.scratch.dead() == dict.fromkeys(self.writers, 0)
            runs[:] = [run async for run in self.client.list_runs()]
            return stopped and all(run.state.name == "SUCCEEDED" for run in runs)

        await self.cluster.until("all runs succeed", finished)
        names, acked = sorted(run.name for run in runs), dict(map(str.split, self.lines("acked")))
        assert [name for name in names if "/load/" in name] == sorted(acked)
        assert sorted(self.lines("started")) == names
        earliest = dict(map(str.split, self.lines("timers")))
        start_times = dict(map(str.split, self.lines("start-times")))
        assert [name for name in names if "/timer/" in name] == sorted(earliest)
        early = [name for name, due in earliest.items() if float(start_times[name]) < float(due)]
        assert not early
        audits = {each.name: each for each in await self.client.audit_jobs()}
        assert audits["default/tick"].fault_count == 0
        ticks = [name for name in names if "/tick/" in name]
        assert audits["default/tick"].occurrence_count >= len(ticks) > 0
        gap = max(after - before for before, after in pairwise(map(float, acked.values())))
        print(f"{len(acked)} writes, {len(names)} runs, longest write gap {gap:.2f} s")
