"""Rollback seeds: a team deploys during some kind of pause, while its runs have checkpoints.

The rules are those of reference/deploys.md, "What counts as a rollback":

    Waiver       a deploy with a mistake passes exactly if the namespace is paused
    Announced    exactly such a deploy says that it counts as a rollback
    Checkpoints  only then do handlers lose checkpoints, and as many as the plan said
"""

import asyncio
import json
import logging
import random
import re
import shlex
from collections import Counter
from types import SimpleNamespace

from click.testing import CliRunner

from tests.scheduler_sim.simulation import Violation
from tocsin import Snooze, SyncError, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

NAMESPACE_PAUSES = "namespace {} shop", "namespace {} shop --team"
OTHER_PAUSES = "queue {} default", "job {} shop/job0", "namespace {} other"
# What a run does in its first attempt. The last two are still running during the deploy.
FATES = "snoozes", "fails", "has no checkpoint", "is a timer", "lingers and fails", "lingers"
EDITS = {}, {"priority": 9}, {"args": {"version": 2}}, {"handler": "other"}, {"params": {"size": 1}}
LINGER_S = 300
HOUR_S = 3_600


def play(seed, *, verbose=False):
    """Returns the handler calls in the form of a simulation, or raises Violation."""
    logging.disable(logging.CRITICAL)
    try:
        calls = asyncio.run(_play(seed, verbose))
    finally:
        logging.disable(logging.NOTSET)
    return SimpleNamespace(
        history=SimpleNamespace(starts=calls), cluster=SimpleNamespace(log=SimpleNamespace(term=1))
    )


async def _play(seed, verbose):
    async with Cluster.embedded(now="2027-01-01T00:30:00Z", patience=60) as cluster:
        story = Story(cluster, seed, verbose)
        await story.play()
        return story.calls


class Story:
    def __init__(self, cluster, seed, verbose):
        self._cluster, self._seed, self._verbose = cluster, seed, verbose
        rng = self._rng = random.Random(f"rollbacks {seed}")
        self._deploy = rng.choice((self._sync, self._apply))
        self._pauses = rng.sample(OTHER_PAUSES, rng.randint(0, 3))
        self._is_rollback = rng.random() < 0.5
        if self._is_rollback:
            self._pauses.append(rng.choice(NAMESPACE_PAUSES))
        usual = {"handler": "work", "args": {"version": 1}, "overlap": "allow"}
        usual |= {"max_attempts": 3, "retry_initial": "1h", "retry_max": "1h"}
        self._jobs = {
            f"job{number}": usual | rng.choice(({}, {}, {"parts": 2}))
            for number in range(rng.randint(2, 3))
        }
        self.calls = []
        self._fates = {}  # by triggered run
        self._saved = set()  # the runs and parts that have saved a checkpoint
        self._lost = Counter()  # by job, the calls that lacked their checkpoint
        self._finished_first = Counter()  # by job, the lingering calls that then succeeded

    async def play(self):
        rng, cluster = self._rng, self._cluster
        worker = Worker(slots=64)
        for handler in "work", "other":
            worker.add_handler(handler, self._work)
        await cluster.serve(worker)
        self._require(self._deploy(self._jobs)[0], "Waiver: the first deploy is refused")
        await self._start_runs()
        for pause in self._pauses:
            self._command(pause.format("pause"))
        if rng.random() < 0.2:
            await cluster.kill_leader()

        self._try_mistake()
        edited = {name: job | rng.choice(EDITS) for name, job in self._jobs.items()}
        _, plan = self._deploy(edited, dry_run=True)
        is_accepted, output = self._deploy(edited)
        self._require(is_accepted, f"Waiver: a correct deploy is refused: {output}")
        is_announced = self._is_rollback and edited != self._jobs
        for text in plan, output:
            self._require(("counts as a rollback" in text) == is_announced, f"Announced: {text}")

        await cluster.advance(rng.choice((1, 2 * LINGER_S)))
        for pause in self._pauses:
            self._command(pause.format("resume"))
        await cluster.advance(3 * HOUR_S)
        self._check_checkpoints(plan, output)

    async def _start_runs(self):
        client = self._cluster.client
        for name in self._jobs:
            for fate in self._rng.choices(FATES, k=self._rng.randint(1, 4)):
                run = await client.trigger(f"shop/{name}", delay=HOUR_S if "timer" in fate else 1)
                self._fates[run.name] = fate
        await client.trigger("shop/job1", delay=HOUR_S)  # A rename would strand it.
        await self._cluster.advance(5)

    def _fate(self, run):
        return next((fate for name, fate in self._fates.items() if run.startswith(name)), "timer")

    async def _work(self, ctx, **_):
        is_first = ctx.run not in self.calls
        self.calls.append(ctx.run)
        fate = self._fate(ctx.run)
        if not is_first:
            self._lost[ctx.job] += ctx.run in self._saved and not ctx.checkpoint
            return
        if "timer" in fate:
            return
        if fate != "has no checkpoint":
            await ctx.save_checkpoint_async(b"halfway")
            self._saved.add(ctx.run)
        if "lingers" in fate:
            await self._cluster.sleep(LINGER_S)
        if fate == "lingers":
            self._finished_first[ctx.job] += 1
        elif "fails" in fate:
            raise ConnectionError
        else:
            raise Snooze(HOUR_S)

    def _try_mistake(self):
        """Only a dry run is tried if the mistake should pass, so that it changes no job."""
        jobs, new = self._jobs, {"handler": "work"}
        others = {name: job for name, job in jobs.items() if name != "job1"}
        mistakes = [
            jobs | {"new": new | {"after": ["shop/job0", "shop/job1"]}},
            jobs | {"new": new | {"at": "2026-01-01T00:00Z", "start_deadline": "1m"}},
            jobs | {"job1": jobs["job1"] | {"at": "2026-01-01T00:00Z"}},
            jobs | {"new": new | {"parts": "listed"}},
            others | {"renamed": jobs["job1"]},
        ]
        mistaken = self._rng.choice(mistakes)
        for dry_run in (True,) if self._is_rollback else (True, False):
            is_accepted, output = self._deploy(mistaken, dry_run=dry_run)
            self._require(is_accepted == self._is_rollback, f"Waiver: {self._pauses}: {output}")

    def _check_checkpoints(self, plan, output):
        self._require(_counts(plan) == _counts(output), f"Checkpoints: {plan} differs: {output}")
        expected = Counter()
        for (job, kind), count in _counts(plan).items():
            expected[job] += count - (self._finished_first[job] if kind == "running" else 0)
        self._require(self._is_rollback or not +self._lost, f"Checkpoints: lost {self._lost}")
        self._require(self._lost == expected, f"Checkpoints: lost {self._lost} after: {plan}")
        waiting = {run for run in self._saved if self._fate(run) != "lingers"}
        stuck = [run for run in waiting if self.calls.count(run) != 2]
        self._require(not stuck, f"Checkpoints: these did not continue exactly once: {stuck}")

    # The sources return whether the deploy was accepted, and its output.

    def _sync(self, jobs, *, dry_run=False):
        async def work(ctx, version: int = 0, size: int = 0): ...

        worker = Worker(app="shop", namespace="shop")
        for name, options in jobs.items():
            worker.job(name, **options)(work)
        try:
            with self._cluster.sync_client() as client:
                result = True, str(worker.sync(client, dry_run=dry_run))
        except SyncError as error:
            result = False, str(error)
        self._note(f"sync: {result[1]}")
        return result

    def _apply(self, jobs, *, dry_run=False):
        documents = [{"job": f"shop/{name}", **options} for name, options in jobs.items()]
        line = "job apply -f - --prune --namespace shop --yes" + " --dry-run" * dry_run
        done = self._command(line, json.dumps(documents), may_fail=True)
        return done.exit_code == 0, done.output

    def _command(self, line, stdin=None, *, may_fail=False):
        settings = Settings(open_client=lambda _: self._cluster.sync_client())
        words = shlex.split(line)
        done = CliRunner().invoke(cli, words, stdin, obj=settings, catch_exceptions=False)
        self._note(f"$ {line}\n{done.output}")
        self._require(may_fail or done.exit_code == 0, f"`{line}` fails: {done.output}")
        return done

    def _note(self, text):
        if self._verbose:
            print(text)

    def _require(self, condition, problem):
        if not condition:
            raise Violation(f"seed {self._seed} {problem}")


def _counts(output):
    """The checkpoints that a deploy says it drops, by job and by "waiting" or "running"."""
    found = re.findall(r"(shop/\w+): this rollback drops the checkpoint of (\d+) (\w+)", output)
    return {(job, kind): int(count) for job, count, kind in found}
