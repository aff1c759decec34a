"""Gives every team a run in the same second, and measures and checks those runs."""

import asyncio
import base64
import contextlib
import math
import random
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime

from bench import _cluster
from bench.fleet import outcomes
from bench.fleet._steps import Found, progress
from bench.fleet.cases import Case
from bench.fleet.company import Company
from bench.fleet.trial import FAULTS, Trial
from bench.fleet.usage import Duty, Meter, Part
from tocsin import ApiError, At, Job, RetryPolicy, Run, _runlog
from tocsin._transport.web import WebClient
from tocsin.client._logs import log_urls

EARLY_S = 7  # CPU time counts from here, before any worker prepares for the due time
SCAN_S = 9  # until the leader notices a new schedule, with a margin
JOBS_STORED_PER_S = 500  # a low estimate
LOGS_READ_PER_S = 40
SETTLING_MARGIN_S = 5  # to open the last standbys
RESTART_S = 7  # of a failed leader, with a margin
FIRED_S = 30  # by then the jobs have fired, even after a failover
PATIENCE_S = 90  # runs and logs that take longer count as missing, and as this late
STARVED_SHARE = 1 / 3  # of the nodes' cores


class DueTime:
    """Call `prepare`, `measure` and `check`, in that order. They fill `found`.

    Each due time has its own jobs, because the leader favours a job that has fired recently.
    """

    def __init__(self, trial: Trial, case: Case, job: str, *, idle_s: float, logs: int) -> None:
        self.found: Found = {}
        self._trial = trial
        self._company = trial.company
        self._case = case
        self._job = job
        self._idle_s = idle_s
        self._logs = logs  # how many to read back; 0 if the workers keep none
        self._due_s = 0

    async def prepare(self, settling: asyncio.Task[None]) -> None:
        """Stores the jobs while the fleet settles, and postpones them if that takes too long.

        As with a real schedule, every worker sends a heartbeat after the leader has seen the jobs.
        """
        interval_s = self._trial.interval_s
        planned_s = self._company.teams / JOBS_STORED_PER_S + SCAN_S + interval_s
        settled_s = max(interval_s, self._logs / LOGS_READ_PER_S) + SETTLING_MARGIN_S
        if self._company.down:
            settled_s += RESTART_S
        lead_s = max(planned_s, settled_s + self._idle_s) + EARLY_S
        while True:
            self._due_s = math.ceil(time.time() + lead_s)
            await self._store()
            left_s = self._due_s - time.time()
            progress(f"{self._case.name} is due", {"in_s": round(left_s, 1)})
            await asyncio.wait([settling], timeout=left_s - EARLY_S - self._idle_s)
            if settling.done():
                return settling.result()

    async def _store(self) -> None:
        jobs = [self._job_of(team) for team in range(self._company.teams)]
        results = await self._company.client.apply_jobs(jobs)
        assert all(each.ok for each in results)

    def _job_of(self, team: int) -> Job:
        return Job(
            name=f"t{team}/{self._job}",
            **self._case.handlers.call(team),
            queue=f"t{team}",
            schedules=(At(datetime.fromtimestamp(self._due_s, UTC)),),
            retry_policy=RetryPolicy(max_attempts=1 if team % 2 else 3),
        )

    async def measure(self) -> None:
        company, trial = self._company, self._trial
        term = (await company.status()).term
        await self._measure_idle()
        counts = trial.counts()
        meter = Meter(company)
        workers_s = trial.workers_cpu_s()
        hogs = company.take_cpu(1 - STARVED_SHARE) if self._case.is_starved else []
        if self._case.fault:
            await self._fail_leader(meter)
        await self._until_over()
        used_s = meter.used_s()
        status = await company.status()
        counts = trial.counts() - counts
        self.found |= outcomes.handler_calls(self._starts(), self._due_s, company.teams) | {
            "done_s": round(time.time() - self._due_s, 1),
            "nodes_cpu_s": round(used_s.total(), 2),
            "leader_cpu_s": round(used_s[Part(status.leader_id, Duty.REPLICA)], 2),
            "workers_cpu_s": round(trial.workers_cpu_s() - workers_s, 2),
            "heartbeats_per_run": round(counts["heartbeats"] / company.teams, 2),
            "interrupted": counts["lost"],
            "reconnects": counts["welcomes"],
            "elections": status.term - term,
        }
        for name in hogs:
            company.scratch.kill(name)

    async def _sleep_until(self, after_due_s: float) -> None:
        await asyncio.sleep(self._due_s + after_due_s - time.time())

    async def _measure_idle(self) -> None:
        await self._sleep_until(-EARLY_S - self._idle_s)
        if not self._idle_s:
            return
        began_s = time.time()
        before_s = self._company.cpu_s()
        await self._sleep_until(-EARLY_S)
        cores = (self._company.cpu_s() - before_s) / (time.time() - began_s)
        self.found["idle_percent"] = round(100 * cores, 1)
        sizes_mb = self._company.cluster.rss_mb()
        self.found["idle_mb"] = round(sum(map(sizes_mb.get, self._company.scratch.node_ids)), 1)

    async def _fail_leader(self, meter: Meter) -> None:
        company = self._company
        leader = (await company.status()).leader_id  # A busy leader would answer too late.
        await self._sleep_until(self._case.fault_s)
        meter.keep(leader)
        company.down.add(leader)
        company.scratch.signal(leader, FAULTS[self._case.fault])

    async def _until_over(self) -> None:
        company = self._company
        await self._sleep_until(1)
        with contextlib.suppress(TimeoutError):
            what = "the logs are sent"
            await _cluster.until(what, self._is_over, patience_s=PATIENCE_S, every_s=0.5)
        for node in company.down:
            company.scratch.kill(node)
        await company.cluster.until_archived(company.client)

    async def _is_over(self) -> bool:
        if len(self._starts()) < self._company.teams and time.time() < self._due_s + FIRED_S:
            return False
        if (await self._company.status()).active_run_count:
            return False
        return not self._logs or self._trial.counts()["logged"] == len(self._trial.starts())

    def _is_own(self, run: str) -> bool:
        return f"/{self._job}/" in run

    def _starts(self) -> list[tuple[str, float]]:
        return [(run, at_s) for run, at_s in self._trial.starts() if self._is_own(run)]

    def _runs(self) -> AsyncIterator[Run]:
        return (run async for run in self._company.client.list_runs() if self._is_own(run.name))

    async def check(self) -> None:
        """Restarts a failed leader, reads the runs and their logs back, and prints the result."""
        company = self._company
        await company.restart_failed()
        self.found |= await outcomes.recorded(self._runs(), company.teams)
        if self._logs:
            runs = [run async for run in self._runs() if run.attempts]
            sample = random.Random(self._job).sample(runs, min(self._logs, len(runs)))
            self.found["logs"] = await _count_logs(company, sample)
        progress(f"{company.version or 'this checkout'}, {self._case.name}", self.found)


async def _count_logs(company: Company, runs: list[Run]) -> int:
    """Reads these logs back. Unlike `read_log`, it keeps its connections."""
    pool = company.client._pool
    urls, access = await log_urls(pool, _cluster.PATIENCE_S), _runlog.web_access(pool)

    def is_stored(run: Run) -> bool:
        body = {"run": run.name, "fencing_token": run.attempts[-1].fencing_token}
        try:
            page = web.post_any(urls, _runlog.READ_PATH, body, **access)
        except ApiError as error:
            progress(f"the log of {run.name}", {"error": str(error)})
            return False
        return not page["excerpt"] and run.name.encode() in base64.b64decode(page["data"])

    with contextlib.closing(WebClient(_cluster.PATIENCE_S)) as web:
        return sum(await asyncio.gather(*(asyncio.to_thread(is_stored, run) for run in runs)))
