"""Handlers that trigger work and read their upstream run. They tell the model what they mean.

Few orders exist, so callers, pages and wakes often send equal input for different work. Each
attempt shuffles its list, leaves items out, and chooses again how to send them.
"""

import asyncio
import contextlib
import random
import zlib
from collections import Counter
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import NamedTuple

from tests.product_sim import site
from tests.product_sim.definitions import LISTING
from tests.product_sim.rules import handlers
from tests.product_sim.rules.following.application import (
    CLEANUP,
    CONVERT,
    JOBS,
    METER,
    PAY,
    PAYOUTS,
    PUBLISH,
    SCAN,
    TOTAL,
)
from tests.product_sim.rules.following.model import Outcome, Triggered
from tests.product_sim.rules.model import first_name
from tests.product_sim.rules.releases import BILL, REPORT
from tests.scheduler_sim.network import Endpoint
from tocsin import Snooze
from tocsin.client import AsyncClient
from tocsin.errors import DeadlineExceeded, ResultUnavailable, Unavailable

ORDERS = "north", "south"
READERS = REPORT, CONVERT, PUBLISH, CLEANUP, TOTAL
WAKES_MAX = 2  # of a run that polls
IMPATIENCE = 0.002  # seconds; the request is usually sent, but not answered


class Place(NamedTuple):
    """Where a handler stands. Equal triggers from two places are two pieces of work."""

    key: str
    wake: int = 0
    page: int = 0


@dataclass(frozen=True)
class Item:
    """One trigger on a handler's list.

    Attributes:
        hours: its delay, or 0.
        key: a timer's key, which the next day's run can set again.
        is_impatient: the handler stops waiting for the answer, and sends the trigger again.
    """

    job: str
    order: str
    hours: int = 0
    key: str = ""
    is_impatient: bool = False


class TeamWorker(handlers.TeamWorker):
    def __init__(self, sim, *, is_small):
        super().__init__(sim, is_small=is_small)
        endpoint = Endpoint(sim, self.handler_loop, site.ROOT_TOKEN)
        self._client = AsyncClient(endpoint.pool(), timeout=60)
        self._impatient_client = AsyncClient(endpoint.pool(), timeout=IMPATIENCE)

    def _label(self, arguments):
        return super()._label(arguments) if arguments else ""

    def _fate(self, call):
        sim = self._sim
        if call.job not in JOBS:
            return super()._fate(call)
        sim.call_counts[call.key] += 1
        rng = random.Random(f"{sim.seed} {call.key} {sim.call_counts[call.key]}")
        failures = sim.fate_weights[1] * (2 if call.job == PAYOUTS else 0.3)
        (fate,) = rng.choices(("succeed", "fail", "fail once"), (10, failures, failures))
        return fate if sim.faulty else "succeed"

    async def _work(self, ctx, call, fate):
        sim, job = self._sim, first_name(call.job)
        rng = random.Random(f"attempt {sim.seed} {call.key} {ctx.fencing_token}")
        with sim.making_requests():
            if job in (PAYOUTS, *READERS) and sim.chains.is_repaired(call):
                run = await self._client.get_run(call.run)
                sim.chains.repaired(call, run.create_time, timedelta(days=sim.retention_days))
            if job in READERS:
                await self._read(ctx, call)
            if job == PAYOUTS:
                await self._fan_out(ctx, call, rng, fails=fate != "succeed")
            elif job in (BILL, METER, CONVERT) and call.part != LISTING:
                place = Place(call.key)
                await self._send(_items(sim.seed, place, [PAY], most=2), place, rng)
        await super()._work(ctx, call, fate)
        call.output = sim.chains.output_of(call)

    # Triggers

    async def _fan_out(self, ctx, call, rng, *, fails):
        """Returns early if the attempt fails."""
        sim = self._sim
        style = random.Random(f"{sim.seed} {call.label}").choice(("pages", "pages", "polls"))
        wake = sim.chains.wake_of(call)
        pages = range(int(ctx.checkpoint or b"0"), 3 if style == "pages" else 1)
        failing_page = rng.choice(pages) if fails and pages else None
        for page in pages:
            place = Place(call.key, wake, page)
            items = _items(sim.seed, place, [PAY, PAY, SCAN, METER], most=4)
            if page == failing_page:
                await self._send(rng.sample(items, rng.randint(0, len(items))), place, rng)
                return
            await self._send(items, place, rng)
            if style == "polls":
                if ctx.snooze_count < WAKES_MAX:
                    self._snooze(call)
                return
            await ctx.save_checkpoint_async(b"%d" % (page + 1))
            if rng.random() < 0.2:
                self._snooze(call)

    def _snooze(self, call):
        self._sim.chains.snoozed(call)
        raise Snooze(3)

    async def _send(self, items, place, rng):
        counts, batch = Counter(), []
        for item in rng.sample(items, len(items)):
            counts[item] += 1
            meaning = place.page, item, counts[item]
            work = Triggered(item.job, item.order, meaning, item.key, (place.key, place.wake))
            self._sim.chains.sending(work, names_itself=item.order not in ORDERS)
            batch.append((item, work))
        if rng.random() < 0.3:
            await self._trigger_many(batch)
        elif rng.random() < 0.5:
            await asyncio.gather(*(self._trigger(item, work, rng) for item, work in batch))
        else:
            for item, work in batch:
                await self._trigger(item, work, rng)

    async def _trigger_many(self, batch):
        triggers = [self._function(item, self._client).prepare(item.order) for item, _ in batch]
        runs = await self._client.trigger_many(triggers) if batch else ()
        for (item, work), run in zip(batch, runs, strict=True):
            self._accepted(item, work, run)

    async def _trigger(self, item, work, rng):
        if item.is_impatient:
            client, seconds = rng.choice(((self._impatient_client, 60), (self._client, IMPATIENCE)))
            with contextlib.suppress(DeadlineExceeded, Unavailable, TimeoutError):
                async with asyncio.timeout(seconds):
                    run = await self._function(item, client).trigger_async(item.order)
                self._accepted(item, work, run)
                return
        run = await self._function(item, self._client).trigger_async(item.order)
        self._accepted(item, work, run)

    def _function(self, item, client):
        """It has the newest release's default arguments, which can change before a repair."""
        options = {"delay": timedelta(hours=item.hours)} if item.hours else {}
        return self._sim.functions[item.job].using(client, key=item.key or None, **options)

    def _accepted(self, item, work, run):
        sim = self._sim
        sim.note(f"{run.name} is {work}")
        sim.chains.accepted(work, run.name, sim.now() + timedelta(hours=item.hours))

    # Reads

    async def _read(self, ctx, call):
        """Once the team has healed everything, it also lets its code do without missing data."""
        chains = self._sim.chains
        try:
            upstream = await ctx.upstream_async()
            chains.read(call, _outcome(upstream), dict(upstream.args))
            if chains.has_parts(call.upstream_run):
                parts = {name: _outcome(part) async for name, part in upstream.parts_async()}
                chains.read_parts(call, parts)
                name = min(parts)
                chains.read_part(call, name, _outcome(await upstream.part_async(name)))
        except ResultUnavailable as error:
            self._sim.note(f"{ctx.run} cannot read: {error}")
            chains.could_not_read(call, error)
            if self._sim.faulty:
                raise


def _outcome(read):
    try:
        result = read.result
    except ResultUnavailable as error:
        result = error
    return Outcome(read.run, str(read.state), result, read.error and read.error.message)


def _items(seed, place, jobs, *, most):
    """The whole list of a caller's page. An order outside `ORDERS` is sent for no other work."""
    rng = random.Random(f"items {seed} {place}")
    items = []
    for number in range(rng.randint(0, most)):
        item = Item(rng.choice(jobs), rng.choice(ORDERS))
        unique = f"order-{zlib.crc32(str(place).encode()):x}-{number}"
        variants = (
            replace(item, hours=rng.choice((1, 2))),
            replace(item, order=unique, hours=rng.choice((2, 30)), key="timer"),
            replace(item, order=unique, is_impatient=True),
        )
        items.append(rng.choice(variants) if rng.random() < 0.3 else item)
    return items
