"""One client and one worker process that run through a procedure, and the audit afterwards."""

from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path

from tests.support.load_program import TIMER_S
from tocsin import Every, Job
from tocsin_node.clock.clocks import MAX_SKEW_MS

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
        await self.client.pause_job("tick", hold=False)
        runs = []

        async def finished():
            stopped = self.scratch.dead() == dict.fromkeys(self.writers, 0)
            runs[:] = [run async for run in self.client.list_runs()]
            return stopped and all(run.state.name == "SUCCEEDED" for run in runs)

        await self.cluster.until("all runs succeed", finished)
        names, acked = sorted(run.name for run in runs), dict(map(str.split, self.lines("acked")))
        assert [name for name in names if "/load/" in name] == sorted(acked)
        assert sorted(self.lines("started")) == names
        self.audit_timers([run for run in runs if "/timer/" in run.name])
        audits = {each.name: each for each in await self.client.audit_jobs()}
        assert audits["default/tick"].fault_count == 0
        ticks = [name for name in names if "/tick/" in name]
        assert audits["default/tick"].occurrence_count >= len(ticks) > 0
        gap = max(after - before for before, after in pairwise(map(float, acked.values())))
        print(f"{len(acked)} writes, {len(names)} runs, longest write gap {gap:.2f} s")

    def audit_timers(self, runs):
        """Checks that each timer got its whole delay, and did not start before it was due.

        A delay counts in cluster time. A new leader's is behind the wall clock by as long as its
        last heartbeat took, and catches up during the delay.
        """
        moves = {name: times for name, *times in map(str.split, self.lines("timers"))}
        starts = dict(map(str.split, self.lines("start-times")))
        assert sorted(run.name for run in runs) == sorted(moves)
        for run in runs:
            due = run.due_time.timestamp()
            cluster_time, wall_time = moves[run.name]
            delay = run.due_time - datetime.fromisoformat(cluster_time)
            assert delay >= timedelta(seconds=TIMER_S), run.name
            assert due - float(wall_time) >= TIMER_S - MAX_SKEW_MS / 1_000, run.name
            assert float(starts[run.name]) >= due, run.name
