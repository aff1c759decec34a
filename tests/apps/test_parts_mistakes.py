"""Common mistakes in declaring and testing a job for each customer."""

import pytest

from tocsin import Worker
from tocsin.errors import SyncError
from tocsin.testing import Cluster, run_handler

REGIONS = "eu us"


def customers():
    return ["acme", "globex"]


async def sync(worker):
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        return await worker.sync_async()


async def test_a_sync_refuses_a_parts_function_that_was_called_or_quoted():
    worker = Worker(app="shop")

    @worker.job(parts=customers())
    def called(ctx): ...

    @worker.job(parts=sorted(customers()))
    def wrapped(ctx): ...

    @worker.job(parts="customers")
    def quoted(ctx): ...

    with pytest.raises(SyncError) as refused:
        await sync(worker)
    first, second, third = sorted(refused.value.refusals)
    assert "called: parts: customers() is called only once" in first
    assert "quoted: parts: this is one fixed part named 'customers'" in second
    assert "wrapped: parts: customers() is called only once" in third


async def test_intended_parts_get_no_warning():
    worker = Worker(app="shop")
    fixed = customers()

    @worker.job("variable", parts=fixed)
    def variable(ctx): ...

    @worker.job(parts=sorted(REGIONS.split()))
    def converted(ctx): ...

    @worker.job(parts=len(customers()))
    def counted(ctx): ...

    @worker.job(parts=lambda: customers()[:1])
    def listed(ctx): ...

    worker.job("anonymous", handler="anonymous", parts=["customers"])(lambda ctx: None)
    assert (await sync(worker)).warnings == ()


def test_a_called_function_with_an_empty_list_is_explained():
    def nobody():
        return []

    with pytest.raises(ValueError, match=r"nobody\(\) is called only once"):

        @Worker(app="shop").job(parts=nobody())
        def bill(ctx): ...


def test_for_each_suggests_an_option_that_a_function_can_use():
    with pytest.raises(ValueError, match="for_each: not an option; use parts=FUNCTION"):
        Worker(app="shop").job(for_each=customers)(customers)


async def test_a_handler_that_expects_its_part_as_an_argument():
    worker = Worker(app="shop")

    @worker.job(cron="0 1 * * *", parts=customers)
    def bill(customer): ...

    with pytest.raises(SyncError, match=r"'customer'; .* ctx\.part"):
        await sync(worker)


@pytest.mark.parametrize("decorator", ["job", "handler"])
def test_run_handler_needs_a_part_and_takes_its_name(decorator):
    @getattr(Worker(app="shop"), decorator)(parts=customers)
    def bill(ctx):
        return [ctx.part, ctx.part_index, ctx.part_count]

    with pytest.raises(TypeError, match='as_part="NAME"'):
        run_handler(bill)
    assert run_handler(bill, as_part="acme").result == ["acme", 0, 1]
