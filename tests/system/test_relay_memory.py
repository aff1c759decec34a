"""The relay's memory does not grow with its backlog.

The node has its own process, and the store computes its rows, so all that is traced is the relay's.
"""

import contextlib
import gc
import itertools
import tracemalloc
from dataclasses import replace

import pytest

from tocsin import Client, Context, Snooze, Worker, outbox
from tocsin._transport.channel import _pool
from tocsin.outbox import Place, _order, _relay
from tocsin.testing import run_handler
from tocsin_node.verify.scratch import Scratch

LIMIT = 25  # in place of a page's rows, and of the request IDs that a client remembers

worker = Worker(app="shop")


@worker.job(params=["account"], concurrency_key="account-{{param.account}}")
def post(account: str, step: int): ...


class Backlog:
    """Rows whose accounts take turns. Each account's rows are accepted in order."""

    def __init__(self, size, accounts):
        self.left = size
        self._ids = range(1, size + 1)
        self._accounts = accounts
        self._is_sent = bytearray(size + 1)

    def _entry(self, id):
        job = post.using(request_id=f"{len(self._ids)}-{self._accounts}-{id}")
        return outbox.trigger_entry(job, str(id % self._accounts), id)

    def _places(self, ids):
        waiting = (id for id in ids if not self._is_sent[id])
        return (Place(id, id % self._accounts + 1, None) for id in waiting)

    def page(self, after_id, limit):
        return list(itertools.islice(self._places(self._ids[after_id:]), limit))

    def in_lanes(self, lanes, last_id, limit):
        found = (each for each in self._places(self._ids[:last_id]) if each.order_lane in lanes)
        return list(itertools.islice(found, limit))

    def load(self, ids):
        places = self._places(ids)
        return {id: replace(self._entry(id), order_lane=lane) for id, lane, *_ in places}

    def settle(self, accepted, refused):
        assert not refused
        self.left -= len(accepted)
        for id in accepted:
            self._is_sent[id] = True
        gc.collect()  # Otherwise the peak shows when the collector last ran.


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setattr(_order, "PAGE_ROWS", LIMIT)
    monkeypatch.setattr(_relay, "PAGE_ROWS", LIMIT)
    monkeypatch.setattr(_pool, "SENT_MAX", LIMIT)
    scratch = Scratch(tmp_path, ["n1"], "")
    try:
        scratch.start_node("n1")
        with Client(scratch.config, timeout=60) as client:
            worker.sync(client)
            yield client
    finally:
        scratch.stop()


def peak_bytes(client, backlog):
    def relay(ctx: Context):
        with contextlib.suppress(Snooze):
            outbox.relay(ctx, client, [backlog])

    gc.freeze()
    tracemalloc.start()
    try:
        while backlog.left:
            run_handler(relay)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
        gc.unfreeze()


@pytest.mark.parametrize("accounts", [1, 1_000_000], ids=["one key", "a key for each row"])
def test_ten_times_the_backlog_takes_no_more_memory(client, accounts):
    peak_bytes(client, Backlog(2 * LIMIT, accounts))  # It loads modules and fills caches.
    small, large = (peak_bytes(client, Backlog(size, accounts)) for size in (100, 1_000))
    assert client.get_job("post").active_run_count == 2 * LIMIT + 1_100
    assert large - small < 20 * 900, "the relay keeps 20 bytes or more for each row"
