"""A team's worker, which records what each call of a handler was given."""

import asyncio
import json
from dataclasses import dataclass
from datetime import datetime, timedelta

from tests.product_sim.definitions import LISTING
from tests.product_sim.swarm.bad_deploys.plan import JOB, OTHER_TEAM, RENAMED
from tests.scheduler_sim.workers import WorkerProcess
from tocsin import Snooze
from tocsin.errors import Permanent

AGAIN = "-again"  # ends the request id of a timer that was set again
REPEATING = "after a delay"  # the label of every run of a fixed delay
HANDLERS = ("work", "other", "task")
_HOUR = timedelta(hours=1)


@dataclass(eq=False)
class Call:
    """One call of a handler.

    Attributes:
        job: its name before any rename.
        labels: the work that it is for, which is a trigger, an event or scheduled times.
        given: the rest of its input.
        phase: "good", "bad" or "stopped", which lasts from the stop to the end.
    """

    job: str
    run: str
    labels: tuple[str | datetime, ...]
    part: str
    given: str
    key: str
    phase: str
    upstream: str
    has_succeeded: bool = False

    @property
    def work(self):
        return [(self.job, label, self.part) for label in self.labels]


def listed_names(arguments, params):
    return [*arguments["names"], *["free"] * (params.get("tier") == "all")]


def labels_of(run, first, last):
    """The labels of a run, or of an `after` run's upstream run."""
    if first is not None:
        hours = range(1, int((last - first) / _HOUR) + 2)
        between = (first.replace(minute=0) + _HOUR * hour for hour in hours)
        return tuple(sorted({first, last, *(time for time in between if time < last)}))
    _, is_triggered, request = run.partition("@")[0].rpartition("manual-")
    return (request.partition(".")[0].removesuffix(AGAIN) if is_triggered else REPEATING,)


class TeamWorker(WorkerProcess):
    def __init__(self, sim, team, queues, handlers=HANDLERS):
        super().__init__(sim, queues, slots=256, token=sim.tokens[team], host=team)
        self._lingering = asyncio.Event()
        for name in handlers:
            self.worker.add_handler(name, self._handler_of(), raw=True)
            self.worker.add_handler(f"{name}-each", self._handler_of(), raw=True, parts=self._list)

    def end_attempts(self):
        self.handler_loop.call_soon(self._lingering.set)

    def _replace(self):
        """The play starts the next worker itself."""

    def _handler_of(self):
        async def handle(ctx, payload):
            await self._call(ctx, payload)

        return handle

    async def _list(self, ctx, payload):
        await self._call(ctx, payload)
        return listed_names(json.loads(payload), ctx.params)

    async def _call(self, ctx, payload):
        sim = self._sim
        call = _call_of(ctx, payload, sim)
        fate = self._fate(ctx, call)
        sim.note(f"call {ctx.run} for {' '.join(map(str, call.labels))}, {call.given}: {fate}")
        with sim.running(ctx.run, call):
            if fate == "linger":
                await self._lingering.wait()
            if fate == "fail":
                raise Permanent("on purpose")
            if fate == "snooze":
                raise Snooze(7_200)
            if fate != "succeed":
                raise ConnectionError
            call.has_succeeded = True

    def _fate(self, ctx, call):
        sim = self._sim
        if call.phase == "stopped" or call.job.startswith(OTHER_TEAM):
            return "succeed"
        fate = sim.plan.fate(call.job, call.labels[0], call.part)
        if call.job.endswith(("load", "spare")):
            return "succeed" if fate == "succeed" else "fail"
        return "succeed" if ctx.part == LISTING and fate != "fail" else fate


def _max_attempts(ctx, sim):
    """A run that has used more attempts than the rollback allows gets exactly one more."""
    is_last = sim.phase == "stopped" and ctx.job == JOB and ctx.attempt == ctx.max_attempts
    if is_last and sim.is_bad and sim.plan.edit.field == "retry":
        return min(ctx.max_attempts, sim.plan.good.get("max_attempts", ctx.max_attempts))
    return ctx.max_attempts


def _call_of(ctx, payload, sim):
    first, last = ctx.covers_from or ctx.nominal_time, ctx.covers_to or ctx.nominal_time
    labels = labels_of(ctx.upstream_run or ctx.run, first, last)
    # A run may span the times that a calendar excludes, so only its first and last count for those.
    labels = tuple(each for each in labels if each in (first, last) or not sim.is_excluded(each))
    if ctx.event is not None:
        labels = (f"{ctx.event.kind} of {ctx.event.run}",)
    arguments = sorted(json.loads(payload or b"{}").items())
    given = ctx.handler, ctx.queue, _max_attempts(ctx, sim), arguments, sorted(ctx.params.items())
    run, part = ctx.run.partition("@")[0], ctx.part or ctx.host
    key = ctx.idempotency_key
    job = JOB if ctx.job == RENAMED else ctx.job
    return Call(job, run, labels, part, repr(given), key, sim.phase, ctx.upstream_run)
