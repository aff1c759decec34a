"""The workers. A piece of work has the same fate in both plays of a history."""

import random
from dataclasses import dataclass, replace
from datetime import date, datetime

from tests.product_sim import site
from tests.product_sim.definitions import LISTING
from tests.product_sim.rules import releases
from tests.product_sim.rules.model import DAY, first_name
from tests.scheduler_sim.workers import WorkerProcess
from tocsin.errors import Permanent, ResultUnavailable

FATES = "succeed", "fail", "fail once", "hang"
BAD_INPUT = "bad-"  # begins the `order` of a trigger whose every attempt fails


@dataclass(eq=False)
class Call:
    """One call of a handler.

    Attributes:
        run: the parent, for a part.
        label: the `order` that it got, or the day on which its `day` is scheduled.
        result: "running", and then "succeeded", "failed", or "interrupted" if it has attempts left.
        output: what it returns.
    """

    job: str
    run: str
    label: date | str
    part: str
    arguments: dict
    key: str
    attempt: int
    host: str
    time: datetime
    upstream_run: str
    snooze_count: int
    result: str = "running"
    output: object = None


class TeamWorker(WorkerProcess):
    """The small worker has one slot, and only it can export."""

    def __init__(self, sim, *, is_small):
        host, slots = ("small", 1) if is_small else ("large", 8)
        super().__init__(sim, (releases.QUEUE,), host=host, slots=slots, token=site.ROOT_TOKEN)
        self.is_small = is_small
        self.call_count = 0  # of those that run
        whole = replace(sim.release, absent=frozenset(), is_renamed=False, keeps_renamed=False)
        jobs = whole.jobs() | {releases.PING: {"handler": "ping", "queue": releases.QUEUE}}
        if not is_small:
            del jobs[releases.EXPORT]
        releases.declare(self.worker, jobs, whole.functions(self._call))

    def _replace(self):
        """The simulation starts the next worker itself."""

    async def _call(self, ctx, arguments):
        sim = self._sim
        call = Call(
            job=ctx.job,
            run=ctx.run.partition("@")[0],
            label=self._label(arguments),
            part=ctx.part,
            arguments=arguments,
            key=ctx.idempotency_key,
            attempt=ctx.attempt,
            host=self.host,
            time=sim.now(),
            upstream_run=ctx.upstream_run,
            snooze_count=ctx.snooze_count,
        )
        fate = self._fate(call)
        sim.note(f"{self.host} calls {ctx.run} for {call.label} with key {call.key}: {fate}")
        sim.started(call, ctx.run)
        self.call_count += 1
        result = "interrupted"
        try:
            await self._work(ctx, call, fate)
            result = "succeeded"
        except Permanent, ResultUnavailable:
            result = "failed"
            raise
        finally:
            self.call_count -= 1
            call.result = result
            sim.ended(call, ctx.run)
        return call.output

    async def _work(self, ctx, call, fate):
        if fate == "hang":
            await self._sim.hang(self)
        elif fate == "fail":
            raise Permanent("on purpose")
        elif fate == "fail once":
            raise ConnectionError

    def _label(self, arguments):
        if "day" not in arguments:
            return arguments["order"]
        return arguments["day"] + DAY * (self._sim.release.word == "yesterday")

    def _fate(self, call):
        sim = self._sim
        if not sim.faulty or call.part == LISTING or call.job == releases.PING:
            return "succeed"
        if str(call.label).startswith(BAD_INPUT):
            return "fail once"
        work = first_name(call.job), call.label, call.part
        count = sim.call_counts[work]
        sim.call_counts[work] += 1
        if call.job == releases.EXPORT:
            return "succeed" if count else "hang"
        (fate,) = random.Random(f"{sim.seed} {work} {count}").choices(FATES, sim.fate_weights)
        if fate == "hang" and (count or first_name(call.job) != releases.BILL):
            return "succeed"
        return fate
