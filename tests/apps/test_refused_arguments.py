"""Arguments that a job's code refuses are an ordinary failure, except during a rolling deploy."""

from dataclasses import dataclass

import pytest

from tests.support.deploys import shop  # noqa: F401
from tocsin import Worker
from tocsin_node.core import schemas

# ruff: noqa: F811

pytestmark = pytest.mark.slow


class Reminders:
    """An application whose validation can have a bug, which changes no signature."""

    def __init__(self):
        self.has_bug = False
        self.sent = []

    def release(self, **options):
        worker = Worker(app="shop", namespace="shop")

        @dataclass
        class Booking:
            number: int

            def __post_init__(booking):  # noqa: N805
                if self.has_bug:
                    raise ValueError("a booking's number must be text")

        @worker.job(**options)
        async def remind(booking: Booking):
            self.sent.append(booking.number)

        return worker

    async def refuse_a_timer(self, shop, *, is_rescheduled=False, **options):
        await self.release(**options).sync_async(shop.client)
        run = await shop.client.trigger("shop/remind", args={"booking": {"number": 1}}, delay=5)
        worker = self.release(max_attempts=2, **options)
        await worker.sync_async(shop.client)
        await shop.cluster.serve(worker)
        self.has_bug = True
        if is_rescheduled:
            await shop.client.reschedule_run(run.name, delay=1)
        await shop.cluster.advance("2m")
        self.has_bug = False
        return run


async def kinds(shop):
    return [row.kind for row in await shop.client.list_undone("shop/")]


@pytest.mark.parametrize("is_rescheduled", [False, True])
async def test_a_refusal_by_the_jobs_own_code_fails_and_is_repaired(shop, is_rescheduled):
    app = Reminders()
    run = await app.refuse_a_timer(shop, is_rescheduled=is_rescheduled)
    assert await kinds(shop) == ["failed"]
    assert len((await shop.client.get_run(run.name)).attempts) == 2
    await shop.client.repair_undone("shop/remind")
    await shop.cluster.advance(1)
    assert (app.sent, await kinds(shop)) == ([1], [])


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_repair_releases_a_run_that_an_earlier_schema_held(shop, monkeypatch, options):
    app = Reminders()
    with monkeypatch.context() as earlier:
        earlier.setattr(schemas, "REFUSED_ARGUMENTS_FAIL", 99)
        await app.refuse_a_timer(shop, **options)
    await shop.cluster.advance("2h")
    assert (app.sent, await kinds(shop)) == ([], ["held"])
    (row,) = await shop.client.list_undone("shop/")
    assert "tocsin job repair shop/remind" in row.fix
    await shop.client.repair_undone("shop/remind")
    await shop.cluster.advance(1)
    assert (app.sent, await kinds(shop)) == ([1] * options.get("parts", 1), [])


def shipping(shipped, **options):
    old, new = Worker(app="shop"), Worker(app="shop")

    @old.job("shop/ship", handler="ship", max_attempts=1, **options)
    async def before(order: int, account: str = "a"):
        shipped.append(order)

    @new.job("shop/ship", handler="ship", max_attempts=1, **options)
    async def after(order: int, account: str = "a", express: bool = False):
        shipped.append(order)

    return old, new


IN_ORDER = {"overlap": "in_order", "params": ["account"], "concurrency_key": "a-{{param.account}}"}


@pytest.mark.parametrize(
    ("options", "meanwhile", "finally_"),
    [({"overlap": "queue_all"}, [2], [2, 1]), ({}, [2], [2, 1]), (IN_ORDER, [], [1, 2])],
)
async def test_a_run_that_waits_for_new_code_keeps_only_its_place_in_its_key(
    shop, options, meanwhile, finally_
):
    shipped = []
    old, new = shipping(shipped, **options)
    await shop.cluster.serve(old)
    await new.sync_async(shop.client)
    await shop.client.trigger("shop/ship", args={"order": 0})  # A success shortens the allowance.
    await shop.cluster.advance(1)
    shipped.clear()
    run = await shop.client.trigger("shop/ship", args={"order": 1, "express": True})
    await shop.cluster.advance(1)
    await shop.client.trigger("shop/ship", args={"order": 2})
    await shop.cluster.advance(1)
    assert shipped == meanwhile
    await shop.cluster.advance("65m")  # The retries are free while the signatures differ.
    assert "stuck" in await kinds(shop)
    await shop.cluster.serve(new)
    await shop.cluster.advance("1m")
    assert shipped == finally_
    assert "manual retry" not in shop.tocsin(f"run get {run.name}")


@pytest.mark.parametrize(
    ("edit", "is_excused"),
    [({"description": "New."}, False), ({"priority": 1}, False), ({"args": {"who": "x"}}, True)],
)
async def test_without_a_signature_only_an_edit_of_the_input_excuses(shop, edit, is_excused):
    shop.deploy("old", remind={"max_attempts": 1})
    shop.deploy("old", remind={"max_attempts": 1} | edit)
    shop.deploy("old", remind={"max_attempts": 1, "keep_runs": 9} | edit)
    await shop.client.trigger("shop/remind", args={"misspelt": 1})
    await shop.client.trigger("shop/remind")
    await shop.cluster.advance(5)
    assert len(shop.calls) == 1
    assert await kinds(shop) == ([] if is_excused else ["failed"])
