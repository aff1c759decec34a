"""Edits never change what a run's trigger gave, judged by what the handlers get."""

from datetime import date

import pytest

from tests.support.deploys import shop  # noqa: F401
from tocsin import Worker
from tocsin.calendar import Calendar, CalendarDates
from tocsin.errors import InvalidArgument

# ruff: noqa: F811

pytestmark = pytest.mark.slow
LINES = [{"sku": number} for number in range(600)]


@pytest.fixture
async def orders(shop):
    """The arguments of each call of the handler `order`."""
    calls, worker = [], Worker()

    async def order(ctx, **arguments):
        calls.append(arguments)

    worker.add_handler("order", order)
    await shop.cluster.serve(worker)
    return calls


async def deploy(shop, **settings):
    await shop.client.apply_job("shop/order", handler="order", overlap="allow", **settings)
    await shop.cluster.advance(1)


async def test_a_large_input_keeps_its_arguments_and_takes_the_jobs_new_ones(shop, orders):
    await deploy(shop, args={"url": "old"})
    await shop.client.trigger("shop/order", args={"lines": LINES, "currency": "JPY"}, delay="1h")
    await deploy(shop, args={"url": "new"}, params={"currency": "EUR"})
    await shop.cluster.advance("1h")
    assert orders == [{"lines": LINES, "currency": "JPY", "url": "new"}]


async def test_unreadable_input_is_held_or_refused_and_never_gets_a_default(shop, orders):
    payload = b'{"currency": "JPY", "rate": Infinity}'
    await deploy(shop)
    await shop.client.trigger("shop/order", payload=payload, delay="1h")
    await deploy(shop, params={"currency": "EUR"})
    with pytest.raises(InvalidArgument, match="valid JSON"):
        await shop.client.trigger("shop/order", payload=payload)
    await shop.cluster.advance("2h")
    assert (orders, [row.kind for row in await shop.client.list_undone("shop/")]) == ([], ["held"])
    await deploy(shop)
    assert [each["currency"] for each in orders] == ["JPY"]


async def test_arguments_from_before_and_during_a_bad_deploy_outlast_its_rollback(shop, orders):
    await deploy(shop)
    await shop.client.trigger("shop/order", args={"code": "007"}, delay="1h")
    await deploy(shop, params={"code": {"type": "integer"}})
    await shop.client.trigger("shop/order", args={"code": "008"}, delay="1h")
    await deploy(shop)
    await shop.cluster.advance("1h")
    assert orders == [{"code": "007"}, {"code": "008"}]


async def test_a_declared_function_gets_a_removed_parameter_as_an_argument(shop):
    calls = []

    def release(**options):
        worker = Worker(app="shop", namespace="shop")

        @worker.job(**options)
        async def remind(customer: int, day: date):
            calls.append((customer, day))

        return worker, remind

    bad, remind = release(params=["customer", "day"])
    await bad.sync_async(shop.client)
    await remind.using(shop.client, delay="1h").trigger_async(7, date(2027, 5, 1))
    good, _ = release()
    assert not (await good.sync_async(shop.client)).warnings
    await shop.cluster.serve(good)
    await shop.cluster.advance("1h")
    assert calls == [(7, date(2027, 5, 1))]


async def test_a_part_that_keeps_its_definition_keeps_its_arguments(shop):
    shop.deploy("bad", report={"parts": 1})
    await shop.client.trigger("shop/report", args={"who": "snoozes"})
    await shop.cluster.advance(1)
    shop.deploy("good", report={"parts": 1, "params": {"who": "all"}})
    await shop.cluster.advance("10m")
    assert shop.seen() == [("report", "bad", "snoozes")] * 2


# -- a calendar's delay

NIGHTLY = {"cron": "0 1 1 1 *", "retry_initial": "5h", "retry_max": "5h"}


async def delayed_until(shop, version, last_day, **more):
    calendar = Calendar(name=f"shop/to-{last_day}", dates=[CalendarDates("2027-01-01", last_day)])
    await shop.client.apply_calendar(calendar)
    delay = {"exclude": [calendar.name], "on_excluded": "next"}
    shop.deploy(version, report=NIGHTLY | delay | more)
    await shop.cluster.advance(1)


async def owe_a_night(shop):
    shop.deploy("old", report=NIGHTLY | {"handler": "unserved"})
    await shop.cluster.advance("1h")


async def test_an_edit_that_removes_a_calendar_ends_its_delay(shop):
    await owe_a_night(shop)
    await delayed_until(shop, "bad", "2027-01-21", start_deadline="10m")
    await shop.cluster.advance("1h")
    shop.deploy("good", report=NIGHTLY | {"start_deadline": "10m"})
    await shop.cluster.advance(1)
    assert shop.seen() == [("report", "good", "")]


async def test_each_edit_computes_the_delay_again(shop):
    await owe_a_night(shop)
    await delayed_until(shop, "long", "2027-01-21")
    await delayed_until(shop, "short", "2027-01-01")
    await delayed_until(shop, "same", "2027-01-01")
    await shop.cluster.advance("22h")
    assert shop.seen() == []
    await shop.cluster.advance("1h")
    assert shop.seen() == [("report", "same", "")]


async def test_an_edit_of_the_calendar_computes_the_delay_again(shop):
    await owe_a_night(shop)
    await delayed_until(shop, "late", "2027-01-21")
    shorter = Calendar(name="shop/to-2027-01-21", dates=[CalendarDates("2027-01-01", "2027-01-01")])
    await shop.client.apply_calendar(shorter)
    await shop.cluster.advance("22h")
    assert shop.seen() == []
    await shop.cluster.advance("1h")
    assert shop.seen() == [("report", "late", "")]


async def test_a_retry_gets_its_backoff_back_when_a_delay_ends(shop):
    shop.deploy("bad", report=NIGHTLY | {"args": {"version": "bad", "who": "fails"}})
    await shop.cluster.advance("1h")
    shop.calls.clear()
    await delayed_until(shop, "late", "2027-01-21")
    shop.deploy("good", report=NIGHTLY)
    await shop.cluster.advance("3h")
    assert shop.seen() == []
    await shop.cluster.advance("2h")
    assert shop.seen() == [("report", "good", "")]
