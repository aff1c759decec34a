"""Fails a company's nodes, and records how long its teams wait and which attempts they lose."""

import asyncio
import itertools
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from typing import Any

from bench._cluster import spread
from bench._cluster import until as until_true
from bench.fleet._steps import Found, progress, store_jobs
from bench.fleet.company import Company, Fleet, until
from tocsin import AsyncTriggeredRun

FAULTS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "stop": signal.SIGTERM}
# How every release since 0.5.0 paces its workers.
UNPACED_MAX = 100
HEARTBEATS_PER_S = 50
INTERVAL_S_MAX = 30


def heartbeat_interval_s(workers: int) -> float:
    return min(workers / HEARTBEATS_PER_S, INTERVAL_S_MAX)


async def alternate(
    measure: Callable[[str, int], Awaitable[Found]],
    against: str,
    pairs: int,
    figures: list[tuple[str, str]],
    counts: Sequence[tuple[str, str]] = (),
) -> Found:
    """Calls `measure` with a version and a seed, and takes the ratios of figures within each pair.

    Every other pair reverses the order, to cancel drift. A figure has no ratio if the other
    version ever measured 0. The `counts` are summed for each side instead, because most are 0.
    """
    this, other = [], []
    for pair in range(pairs):
        for runs, version in [(this, ""), (other, against)][:: -1 if pair % 2 else 1]:
            runs.append(await measure(version, pair))
    ratios = {}
    for part, name in figures:
        values = [(a[part][name], b[part][name]) for a, b in zip(this, other, strict=True)]
        if all(base for _, base in values):
            ratios[f"{part}_{name}"] = spread([value / base for value, base in values])
    sides = {"this": this, "other": other}
    totals: defaultdict[str, Found] = defaultdict(dict)
    for (part, name), (side, runs) in itertools.product(counts, sides.items()):
        totals[f"{part}_total_{side}"][name] = sum(each[part][name] for each in runs)
    return sides | {"ratios": ratios} | totals


class Trial:
    """Every team has a worker. `busy` teams run a long attempt that cannot be retried.

    After each fault, the next `sample` of the `idle` teams trigger a run. The teams change, because
    a leader gives an early turn to a worker that has had a recent run.
    """

    def __init__(self, company: Company, *, sample: int = 50, busy: int = 60, seed: int = 0):
        self.company = company
        teams = random.Random(seed).sample(range(company.teams), company.teams)
        self.busy, self.idle = teams[:busy], teams[busy:]
        self._sample, self._next_teams = sample, itertools.cycle(self.idle)
        self.fleets: list[Fleet] = []
        self.patience_s = 120 + company.teams / 25
        self.interval_s = heartbeat_interval_s(company.teams)
        self.long_runs: list[AsyncTriggeredRun] = []
        self._tokens: dict[str, int] = {}  # of the long attempts, by run
        self._fault_s = 0.0

    async def start(self, *groups: dict[str, Any]) -> Found:
        """Starts the workers. A group holds arguments of `start_real_workers`."""
        company = self.company
        await store_jobs(company, "work", range(company.teams))
        await store_jobs(company, "long", self.busy)
        term, began_s = (await company.status()).term, time.time()
        self.fleets = [company.start_real_workers(**group) for group in groups or [{}]]
        await self.until_connected()
        found = {"connected_s": round(time.time() - began_s, 1), "first_term": term}
        return progress("start", found)

    async def start_stand_ins(self, version: str) -> None:
        """Replaces `start`. Stand-ins run no long attempts."""
        await store_jobs(self.company, "work", range(self.company.teams))
        self.fleets = [await self.company.start_stand_ins(version=version)]
        await self.until_connected()

    async def settle(self, *, stands_by: bool) -> None:
        """Waits for the standbys, and until each worker has had a heartbeat to update its pace."""
        paced_s = time.time() + self.interval_s
        if stands_by and self.company.teams > UNPACED_MAX:
            await self.until_covered()
        await asyncio.sleep(paced_s - time.time())

    async def start_long_attempts(self) -> None:
        """Starts the attempts that must survive the faults.

        One may be its run's second grant. A worker that has just started moves its session from a
        relay to the leader, and a grant that crosses this move is released before any handler runs.
        """
        self.long_runs = await self._trigger([f"t{n}/long" for n in self.busy])
        await until("the long attempts run", lambda: self.counts()["started"] == len(self.busy))
        runs = await asyncio.gather(*(self.company.client.get_run(r.name) for r in self.long_runs))
        self._tokens = {run.name: run.attempts[-1].fencing_token for run in runs}

    def counts(self) -> Counter[str]:
        return sum((each.counts() for each in self.fleets), Counter())

    def starts(self) -> list[tuple[str, float]]:
        return [start for each in self.fleets for start in each.starts()]

    def workers_cpu_s(self) -> float:
        return sum(each.cpu_s() for each in self.fleets)

    async def until_connected(self) -> None:
        def are_connected() -> bool:
            counts = self.counts()
            stranded = sum(counts[f"at {node}"] for node in self.company.down)
            return counts["connected"] == self.company.teams and not stranded

        await until("every worker has a session", are_connected, self.patience_s)

    async def until_covered(self, workers: int | None = None) -> None:
        """Waits until each follower has so many standbys. Default: one for each of its teams."""
        began_s, missing = time.time(), {}
        namespaces = (f"t{n}" for n in range(self.company.teams))
        teams = Counter((await self.company.client.locate_namespaces(namespaces)).values())

        async def is_covered() -> bool:
            missing.clear()
            for shard in await self.company.client.list_shards():
                wanted = teams[shard.id] if workers is None else workers
                for node, held in (await self.company.standbys(shard)).items():
                    missing[shard.id, node] = wanted - held
                if shard.error:
                    return False
            return max(missing.values()) <= 0

        try:
            await until_true("full coverage", is_covered, patience_s=self.patience_s, every_s=1)
        except TimeoutError as error:
            error.add_note(f"missing standbys, by shard and node: {missing}")
            raise
        progress("covered", {"after_s": round(time.time() - began_s, 1)})

    async def standbys(self) -> Found:
        """How many each follower holds, in a cluster without shards."""
        [shard] = await self.company.client.list_shards()
        return progress("standbys", await self.company.standbys(shard))

    async def fail(self, fault: str, *nodes: str, delay_s: float = 0.0) -> Found:
        """Fails these nodes or the leader, and triggers the sampled teams' runs `delay_s` later.

        A wait lasts from that call to the handler's first line. A run that is still `waiting`
        after `patience_s` counts with that time.
        """
        company, before = self.company, await self.company.status()
        freezes_shards = fault == "freeze" and len(await company.client.list_shards()) > 1
        company.down.update(nodes or [before.leader_id])
        self._fault_s = time.time()
        for node in company.down:
            company.scratch.signal(node, FAULTS[fault])
            if freezes_shards:
                company.freeze_shards(node)
        await asyncio.sleep(delay_s)
        sampled = itertools.islice(self._next_teams, self._sample)
        began_s, starts = time.time(), {}
        runs = [run.name for run in await self._trigger([f"t{n}/work" for n in sampled])]
        accepted_s = time.time() - began_s
        while set(runs) - starts.keys() and time.time() < began_s + self.patience_s:
            await asyncio.sleep(0.2)
            starts = dict(self.starts())
        waits_s = [starts.get(run, time.time()) - began_s for run in runs]
        found = {
            "median_s": round(median(waits_s), 2),
            "worst_s": round(max(waits_s), 2),
            "accepted_s": round(accepted_s, 2),
            "waiting": len(set(runs) - starts.keys()),
            "elections": (await company.status()).term - before.term,
        }
        return progress(f"{fault} {' '.join(sorted(company.down))}", found)

    async def until_back(self) -> Found:
        await self.until_connected()
        return progress("back", {"back_s": round(time.time() - self._fault_s, 1)})

    async def recover(self) -> Found:
        """Restarts the failed nodes, but only once all workers have returned without them."""
        found = await self.until_back()
        await self.company.restart_failed()
        return found

    async def finish(self) -> list[str]:
        """Lets the long attempts end, and describes the run of each that did not succeed."""
        for fleet in self.fleets:
            fleet.signal(signal.SIGUSR1)
        lost = []
        for handle in self.long_runs:
            run = await handle.wait(timeout=self.patience_s)
            attempts = [a for a in run.attempts if a.fencing_token >= self._tokens[run.name]]
            if (outcomes := [str(each.outcome) for each in attempts]) != ["SUCCEEDED"]:
                lost.append(f"{run.name}: {outcomes}")
        return lost

    async def _trigger(self, jobs: list[str]) -> list[AsyncTriggeredRun]:
        return await asyncio.gather(*map(self.company.client.trigger, jobs))
