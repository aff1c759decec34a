"""Python evaluates annotations on demand, so they may name what is not defined yet."""

import sys

import pytest

from tocsin.testing import Cluster, run_handler

SOURCE = """
from dataclasses import dataclass
from typing import TYPE_CHECKING
from tocsin import Worker

if TYPE_CHECKING:
    from decimal import Decimal
    import tocsin
    from tocsin import Context

worker = Worker(app="shop")

@worker.before_attempt
def before(ctx: Context) -> Decimal: ...

@worker.handler
def plain(ctx: Context, order: Order) -> Decimal:
    return order

@worker.job
def total(run: Context, order: Order, more: list[Order] | None = None) -> Decimal:
    return [run.attempt, order.total + sum(each.total for each in more or ())]

@worker.job
def dotted(run: tocsin.Context):
    return run.attempt

@worker.job
def unknown(amount: Decimal): ...

@dataclass
class Order:
    total: int
"""


@pytest.fixture
def shop(tmp_path, monkeypatch):
    (tmp_path / "deferred_shop.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("deferred_shop")
    del sys.modules["deferred_shop"]


def test_jobs_hooks_and_handlers_may_name_later_and_type_checking_classes(shop):
    assert run_handler(shop.total, order=shop.Order(1), more=[shop.Order(2)]).result == [1, 3]
    assert run_handler(shop.dotted).result == 1
    assert run_handler(shop.plain, order={"total": 1}).result == {"total": 1}


async def test_such_functions_can_be_applied(shop):
    async with Cluster.embedded() as cluster:
        for function in (shop.plain, shop.total):
            applied = await cluster.client.apply_job(
                handler=function, args={"order": shop.Order(1)}
            )
            assert applied.job.payload == b'{"order": {"total": 1}}'


def test_an_argument_whose_type_never_exists_is_reported(shop):
    with pytest.raises(ValueError, match="parameter 'amount' cannot be resolved"):
        shop.unknown.payload(1)
