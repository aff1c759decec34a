"""Gives every team a run in the same second, and measures and checks those runs."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import math
import random
import time
from collections import Counter
from datetime import UTC, datetime
from statistics import median

from bench import _cluster
from bench.fleet._steps import Found, progress
from bench.fleet.cases import Case
from bench.fleet.company import Company
from bench.fleet.trial import FAULTS, Trial
from tocsin import ApiError, At, AttemptOutcome, Job, RetryPolicy, Run, RunState, _runlog
from tocsin._transport.web import WebClient
from tocsin.client._logs import log_urls

EARLY_S = 7  # CPU time counts from here, before any worker prepares for the due time
SCAN_S = 9  # until the leader notices a new schedule, with a margin
JOBS_STORED_PER_S = 500  # a low estimate
SETTLING_S_PER_TEAM = 0.008  # a head start, so that the jobs are seldom postponed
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
        [self._fleet] = trial.fleets
        self._case = case
        self._job = job
        self._idle_s = idle_s
        self._logs = logs  # how many to read back
        self._due_s = 0

    async def prepare(self, settling: asyncio.Task[None]) -> None:
        """Stores the jobs while the fleet settles, and postpones them if that takes too long.

        As with a real schedule, every worker sends a heartbeat after the leader has seen the jobs.
        """
        await asyncio.wait([settling], timeout=self._company.teams * SETTLING_S_PER_TEAM)
        store_s = self._company.teams / JOBS_STORED_PER_S
        lead_s = store_s + SCAN_S + max(self._trial.interval_s, self._idle_s) + EARLY_S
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
        seconds = random.Random(team).uniform(self._case.shortest_s, self._case.longest_s)
        return Job(
            name=f"t{team}/{self._job}",
            handler="slow" if seconds else "work",
            payload=Job.json(seconds=seconds) if seconds else b"",
            queue=f"t{team}",
            schedules=(At(datetime.fromtimestamp(self._due_s, UTC)),),
            retry_policy=RetryPolicy(max_attempts=1 if team % 2 else 3),
        )

    async def measure(self) -> None:
        company, fleet = self._company, self._fleet
        term = (await company.status()).term
        await self._measure_idle()
        counts = fleet.counts()
        nodes_s, workers_s = company.cpu_s(), fleet.cpu_s()
        hogs = company.take_cpu(1 - STARVED_SHARE) if self._case.is_starved else []
        failed_leader_s = await self._fail_leader() if self._case.fault else 0.0
        await self._until_over()
        survivors = set(company.scratch.node_ids) - company.down
        counts = fleet.counts() - counts
        self.found |= self._handler_calls() | {
            "done_s": round(time.time() - self._due_s, 1),
            "nodes_cpu_s": round(company.cpu_s(survivors) + failed_leader_s - nodes_s, 2),
            "workers_cpu_s": round(fleet.cpu_s() - workers_s, 2),
            "heartbeats_per_run": round(counts["heartbeats"] / company.teams, 2),
            "interrupted": counts["lost"],
            "reconnects": counts["welcomes"],
            "elections": (await company.status()).term - term,
        }
        for name in hogs:
            company.scratch.kill(name)

    async def _sleep_until(self, after_due_s: float) -> None:
        await asyncio.sleep(self._due_s + after_due_s - time.time())

    async def _measure_idle(self) -> None:
        await self._sleep_until(-EARLY_S - self._idle_s)
        began_s = time.time()
        before_s = self._company.cpu_s()
        await self._sleep_until(-EARLY_S)
        cores = (self._company.cpu_s() - before_s) / (time.time() - began_s)
        self.found["idle_percent"] = round(100 * cores, 1)

    async def _fail_leader(self) -> float:
        """Returns the CPU time that it had used."""
        company = self._company
        leader = (await company.status()).leader_id  # A busy leader would answer too late.
        await self._sleep_until(self._case.fault_s)
        used_s = company.cpu_s([leader])
        company.down.add(leader)
        company.scratch.signal(leader, FAULTS[self._case.fault])
        return used_s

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
        return self._fleet.counts()["logged"] == len(self._fleet.starts())

    def _is_own(self, run: str) -> bool:
        return f"/{self._job}/" in run

    def _starts(self) -> list[tuple[str, float]]:
        return [(run, at_s) for run, _, at_s in self._fleet.starts() if self._is_own(run)]

    def _handler_calls(self) -> Found:
        starts = self._starts()
        late_s = {run: at_s - self._due_s for run, at_s in reversed(starts)}
        lost = self._company.teams - len(late_s)
        waits_s = [*late_s.values(), *[time.time() - self._due_s] * lost]
        return {
            "median_s": round(median(waits_s), 2),
            "worst_s": round(max(waits_s), 2),
            "started": len(late_s),
            "lost": lost,
            "doubled": len(starts) - len(late_s),
            "early": sum(each < 0 for each in waits_s),
        }

    async def check(self) -> None:
        """Restarts a failed leader, reads the runs and their logs back, and prints the result."""
        company = self._company
        await company.restart_failed()
        runs = [run async for run in company.client.list_runs() if self._is_own(run.name)]
        outcomes = Counter(attempt.outcome for run in runs for attempt in run.attempts)
        sample = random.Random(self._job).sample(runs, min(self._logs, len(runs)))
        self.found |= {
            "failed": company.teams - sum(run.state == RunState.SUCCEEDED for run in runs),
            "releases": outcomes[AttemptOutcome.RELEASED],
            "logs": await _count_logs(company, [run for run in sample if run.attempts]),
        }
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
