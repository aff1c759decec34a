"""The worker's check of a timer against an outbox, where the order of events matters.

The outbox is a dict, and its clock is years from the cluster's.
"""

import contextlib
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.timer_threads import ending_timer_threads
from tocsin import Worker, outbox
from tocsin.outbox import Place
from tocsin.outbox._order import Sender
from tocsin.testing import Cluster
from tocsin_node.leader.dispatch.holders import Holders

START = datetime(2021, 3, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


class Shop:
    """A worker with one job, and its outbox."""

    def __init__(self, cluster, is_async):
        self.c = cluster
        self.client = cluster.sync_client()
        self.rows = {}
        self.calls = []
        self.failures = 0
        self.before_read = lambda: None
        self.worker = Worker(app="shop")
        self.worker.before_attempt(self._check)

        def remind(text: str):
            self.calls.append(text)
            if len(self.calls) <= self.failures:
                raise ConnectionError

        async def remind_async(text: str):
            remind(text)

        declare = self.worker.job(name="remind", retry_initial="10m")
        self.remind = declare(remind_async if is_async else remind)

    def _check(self, ctx):
        return outbox.check_timer(ctx, lambda: self.client, lambda: contextlib.nullcontext([self]))

    def store(self, entry):
        self.rows[len(self.rows) + 1] = entry, self.c.now

    def cancel(self):
        self.store(outbox.cancel_entry(self.remind, "cart"))

    def move(self):
        later = self.remind.using(key="cart", at=START + 100 * MINUTE)
        self.store(outbox.trigger_entry(later, "new"))

    def relay(self):
        self.before_read = lambda: None
        Sender(self.client, self).flush(self.in_lanes(None, None, None))

    def in_lanes(self, lanes, last_id, limit):
        self.before_read()
        return [Place(id, None, entry.timer_lane) for id, (entry, _) in self.rows.items()]

    def load(self, ids):
        rows = self.rows.items()
        return {id: replace(e, age=(self.c.now - at).total_seconds()) for id, (e, at) in rows}

    def settle(self, accepted, refused):
        assert not refused
        for id in accepted:
            del self.rows[id]


@pytest.fixture(params=[False, True], ids=["thread", "async"])
async def shop(request):
    """Its timer is due in ten minutes."""
    async with Cluster.embedded(now=START) as cluster:
        shop = Shop(cluster, is_async=request.param)
        await cluster.serve(shop.worker)
        await shop.worker.sync_async()
        shop.timer = await shop.remind.using(key="cart", delay="10m").trigger_async("old")
        with ending_timer_threads():
            yield shop


each_change = pytest.mark.parametrize(
    ("change", "later_calls"), [(Shop.cancel, []), (Shop.move, ["new"])], ids=["cancel", "move"]
)


@each_change
async def test_a_row_that_is_relayed_between_the_grant_and_the_check(
    shop, change, later_calls, monkeypatch
):
    monkeypatch.setattr(Holders, "forward_cancel", lambda *_, **__: None)  # That frame is late.
    await shop.c.advance(9 * MINUTE)
    change(shop)
    shop.before_read = shop.relay
    await shop.c.advance(200 * MINUTE)
    assert shop.calls == later_calls
    assert shop.client.get_run(shop.timer.name).state == "CANCELLED"


@each_change
async def test_a_row_that_is_relayed_between_a_snooze_and_the_next_attempt(
    shop, change, later_calls
):
    shop.before_read = lambda: 1 / 0
    change(shop)
    await shop.c.advance(11 * MINUTE)
    shop.relay()
    await shop.c.advance(200 * MINUTE)
    assert shop.calls == later_calls
    assert shop.client.get_run(shop.timer.name).state == "CANCELLED"


async def test_a_timer_from_after_the_first_attempt_leaves_the_retry(shop):
    shop.failures = 1
    await shop.c.advance(11 * MINUTE)
    shop.move()
    await shop.c.advance(20 * MINUTE)
    shop.relay()
    await shop.c.advance(200 * MINUTE)
    assert shop.calls == ["old", "old", "new"]
