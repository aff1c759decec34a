"""A team's worker. Its handlers fail and hang at random, until they are healed."""

import asyncio
from dataclasses import dataclass
from datetime import datetime

from tests.product_sim.definitions import LISTING
from tests.product_sim.undone.jobs import CUSTOMERS
from tests.scheduler_sim.workers import WorkerProcess
from tocsin.errors import Cancelled, Permanent
from tocsin.workers import _messages

FATES = ("succeed", "fail", "fail once", "hang")
STYLE = _messages.Style(chars_max=10_000)


@dataclass(eq=False)
class Call:
    """One call of a handler.

    Attributes:
        result: "running", then "succeeded", "failed", "cancelled", or "interrupted" if the attempt
            is to be repeated.
    """

    job: str
    run: str  # the parent, for a part
    part: str
    key: str
    first: datetime | None  # of the scheduled times that it covers
    last: datetime | None
    start: datetime
    result: str = "running"
    names: tuple[str, ...] = ()  # that a listing returned


class TeamWorker(WorkerProcess):
    def __init__(self, sim, team):
        super().__init__(sim, (team,), slots=256, token=sim.tokens[team])
        self.worker.add_handler("work", self._work)
        self.worker.add_handler("each", self._each, parts=self._list)
        self.worker.add_handler("page", self._page)
        self._team = team

    async def _work(self, ctx):
        await self._call(ctx)

    async def _each(self, ctx):
        await self._call(ctx)

    async def _list(self, ctx):
        """Each listing has other names, so a second one for the same time shows."""
        rng = self._sim.rng
        names = sorted(rng.sample(CUSTOMERS, rng.randint(2, 3)))
        await self._call(ctx, tuple(names))
        return names

    async def _page(self, ctx):
        text = "\n".join(_messages.message_of(ctx.event, "", STYLE))
        self._sim.note(f"{self._team} is sent: {text!r}")
        self._sim.terminals[self._team].read(text, f"the event {ctx.event.kind}")
        if ctx.event.kind == "REMINDER":
            for fault in self._sim.reminders[self._team].delivered(ctx.event):
                self._sim.report("Reminded", fault)

    async def _call(self, ctx, names=()):
        sim = self._sim
        run = ctx.run.partition("@")[0]
        first, last = ctx.covers_from or ctx.nominal_time, ctx.covers_to or ctx.nominal_time
        call = Call(
            ctx.job, run, ctx.part, ctx.idempotency_key, first, last, sim.now(), names=names
        )
        fate = self._fate(ctx)
        sim.note(f"call {ctx.run} for {first} to {last} with key {call.key}: {fate}")
        sim.started(call, ctx.run)
        result = "interrupted"
        try:
            if fate == "hang":
                await asyncio.Event().wait()
            elif fate == "fail":
                result = "failed"
                raise Permanent("on purpose")
            elif fate == "fail once":
                raise ConnectionError
            result = "succeeded"
        finally:
            if fate == "hang" and isinstance(ctx.stopped, Cancelled):
                result = "cancelled"
            elif fate == "hang" and ctx.attempt == ctx.max_attempts:
                result = "failed"
            call.result = result
            sim.ended(call, ctx.run)

    def _fate(self, ctx):
        sim = self._sim
        if not sim.faulty or (ctx.part == LISTING and sim.rng.random() < 0.7):
            return "succeed"
        (fate,) = sim.rng.choices(FATES, sim.fate_weights)
        return "fail" if fate == "fail once" and ctx.attempt == ctx.max_attempts else fate
