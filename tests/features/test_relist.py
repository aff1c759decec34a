"""`job repair --relist`, and what a repair says about a list that it keeps."""

import re

import pytest

from tests.support.deploys import shop  # noqa: F401
from tocsin import Worker

# ruff: noqa: F811

pytestmark = pytest.mark.slow
NIGHT = "shop/bill/20270101T010000Z"
RELIST = "job repair shop/ --relist --no-wait"


class Billing:
    """Bills one customer at a time. The argument `names` is the list."""

    def __init__(self, shop):
        self.shop = shop
        self.billed, self.keys, self.failing = [], {}, set()
        self.listed_by_code = ""

    async def customers(self, names):
        await self.shop.cluster.sleep(1)  # No attempt ends while a command runs.
        if "_list" in self.failing:
            raise ConnectionError
        return list(self.listed_by_code or names)

    async def bill(self, ctx, names):
        assert self.keys.setdefault((ctx.run, ctx.part), ctx.idempotency_key) == ctx.idempotency_key
        await self.shop.cluster.sleep(1)
        if ctx.part in self.failing:
            raise ConnectionError
        self.billed.append(ctx.part)
        await self.shop.cluster.sleep(10)

    def deploy(self, names, **fields):
        bill = {"handler": "bill", "args": {"names": names}, "parts": {"listed": True}}
        bill |= {"cron": "0 1 * * *", "max_attempts": 1, "max_parallel": 1} | fields
        return self.shop.deploy("good", bill=bill, report={"after": "shop/bill"})

    async def fail(self, names, failing, **fields):
        self.failing = set(failing)
        self.deploy(names, **fields)
        await self.shop.cluster.advance("1h")
        self.failing = set()
        self.billed.clear()

    async def run(self, command, code=0):
        self.billed.clear()
        output = self.shop.tocsin(command, code=code)
        await self.shop.cluster.advance("5m")
        return output

    async def evict(self):
        self.failing = {"_list"}
        other = await self.shop.client.trigger("shop/bill", again=True)
        await self.shop.cluster.advance(5)
        self.shop.tocsin(f"job dismiss shop/bill --run {other.name}")
        self.failing = set()
        assert NIGHT not in [run.name for run in await self.shop.cluster.runs("shop/bill")]


@pytest.fixture
async def billing(shop):
    billing, worker = Billing(shop), Worker()
    worker.add_handler("bill", billing.bill, parts=billing.customers)
    await shop.cluster.serve(worker)
    return billing


async def stop_after_two_parts(shop, billing, is_triggered):
    billing.deploy("axyz", cron="0 9 * * *" if is_triggered else "31 0 * * *")
    await shop.cluster.advance(60)
    if is_triggered:
        await shop.client.trigger("shop/bill")
    await shop.cluster.advance(15)
    shop.stop()
    await shop.cluster.advance(60)
    assert billing.billed == ["a", "x"]
    (run,) = await shop.cluster.runs("shop/bill")
    return run.name


@pytest.mark.parametrize("is_triggered", [False, True])
@pytest.mark.parametrize("follows_edits", [False, True])
async def test_the_advice_of_reconcile_bills_only_the_right_customers(
    shop, billing, request, is_triggered, follows_edits
):
    if not follows_edits:
        request.getfixturevalue("runs_keep_definitions")
    await stop_after_two_parts(shop, billing, is_triggered)
    billing.deploy("abc", cron="0 9 * * *" if is_triggered else "31 0 * * *")
    advice = shop.tocsin("job reconcile shop/", code=1).splitlines()
    await shop.resume()
    for line in advice:
        if ": tocsin " in line:
            shop.follow(line)
            await shop.cluster.advance(60)
    assert billing.billed == ["a", "x", "b", "c"]
    assert shop.seen() == [("report", "good", "")]


@pytest.mark.parametrize("is_listing", [False, True])
async def test_a_rollback_holds_a_run_whose_list_the_bad_deploy_made(shop, billing, is_listing):
    if is_listing:
        billing.deploy("axyz", cron="0 9 * * *")
        await shop.client.trigger("shop/bill")
        await shop.cluster.advance(0.2)
        shop.stop()
    else:
        await stop_after_two_parts(shop, billing, is_triggered=True)
    assert "held and listed" in billing.deploy("abc", cron="0 9 * * *")
    await shop.resume()
    billing.deploy("abc", cron="0 9 * * *", max_attempts=2)
    await shop.cluster.advance(60)
    assert billing.billed == ([] if is_listing else ["a", "x"])
    (row,) = await shop.client.list_undone("shop/")
    assert row.kind == "held"
    for command in re.findall(r"tocsin ([^,;]*)", str(row.advice)):
        shop.tocsin(command + " --no-wait" * command.startswith("job repair"))
        await shop.cluster.advance(60)
    assert billing.billed == list("abc" if is_listing else "axbc")


async def test_a_rollback_continues_a_list_from_before_the_bad_deploy(shop, billing):
    await stop_after_two_parts(shop, billing, is_triggered=True)
    shop.tocsin("job pause shop/bill")
    await shop.resume()
    billing.deploy("abc", cron="0 9 * * *")
    await shop.cluster.advance(1)
    shop.stop()
    billing.deploy("axyz", cron="0 9 * * *")
    shop.tocsin("job resume shop/bill")
    await shop.resume()
    assert billing.billed == list("axyz")


async def test_a_repair_keeps_the_list_and_warns_until_it_lists_again(shop, billing):
    await billing.fail("axy", failing="xy")
    billing.deploy("abc")
    billing.failing = {"y"}
    assert "--relist" in await billing.run("job repair shop/ --no-wait", code=2)
    assert billing.billed == []
    assert "--relist" in shop.tocsin("job repair shop/bill --from 2027-01-01 --dry-run")
    assert "--relist" in await billing.run(f"run retry {NIGHT} --current")
    assert billing.billed == ["x"]
    assert "--relist" in await billing.run("job repair shop/ --no-wait --yes")
    assert "warning" not in await billing.run(RELIST)
    assert billing.billed == ["b", "c"]
    assert (await shop.client.get_run(NIGHT)).state == "SUCCEEDED"


async def test_an_edit_that_no_listing_reads_gets_no_warning(shop, billing):
    await billing.fail("ab", failing="b")
    billing.deploy("ab", priority=9)
    assert "warning" not in await billing.run("job repair shop/ --no-wait")
    assert billing.billed == ["b"]


async def test_no_list_repeats_a_name_that_any_earlier_list_has_finished(shop, billing):
    await billing.fail("axd", failing="xd")
    shop.tocsin("job dismiss shop/bill --part d")
    for names, failing, billed in ("bx", "x", "b"), ("abcd", ["_list"], ""), ("abcdx", "", "cx"):
        billing.deploy(names)
        billing.failing = set(failing)
        await billing.run(RELIST)
        assert billing.billed == list(billed)
    assert not list(await shop.client.list_undone("shop/"))
    assert shop.seen() == [("report", "good", "")]


async def test_a_run_whose_new_list_is_all_done_succeeds(shop, billing):
    await billing.fail("ax", failing="x")
    billing.deploy("a")
    await billing.run(RELIST)
    assert (billing.billed, shop.seen()) == ([], [("report", "good", "")])


async def test_an_evicted_run_lists_again_if_none_of_its_parts_has_succeeded(shop, billing):
    await billing.fail("xa", failing="xa", keep_runs=1)
    await billing.evict()
    billing.deploy("ab", keep_runs=1)
    assert "--relist" in shop.tocsin("job repair shop/ --dry-run")
    await billing.run(RELIST)
    assert billing.billed == ["a", "b"]


@pytest.mark.parametrize("fields", [{"keep_runs": 1}, {"tolerate": 1}])
async def test_it_refuses_once_the_names_that_succeeded_are_gone(shop, billing, fields):
    await billing.fail("ax", failing="x", **fields)
    if "keep_runs" in fields:
        await billing.evict()
    billing.deploy("ab", **fields)
    assert "no longer known" in await billing.run(RELIST, code=10)
    assert billing.billed == []


async def test_it_refuses_a_run_that_has_not_ended(shop, billing):
    billing.deploy("axyz")
    await shop.cluster.advance("2027-01-01T01:00:05Z")
    assert "cancel it" in shop.tocsin(f"{RELIST} --run {NIGHT}", code=10)


@pytest.mark.parametrize("is_triggered", [False, True])
@pytest.mark.parametrize("is_right", [False, True])
async def test_reconcile_names_a_list_that_bad_code_may_have_made(
    shop, billing, is_triggered, is_right
):
    run = await stop_after_two_parts(shop, billing, is_triggered)
    assert run in shop.tocsin("job reconcile shop/ --dry-run")
    advice = shop.tocsin("job reconcile shop/")
    assert run in advice
    assert "--relist" in advice
    assert not (await shop.client.get_job("shop/bill")).paused
    assert {"y", "z"} <= set(re.findall(r"\w+", shop.follow(advice.replace("RUN", run))))
    if not is_right:
        billing.listed_by_code = "abc"
        assert "--relist" in shop.tocsin(f"run cancel {run}")
        assert run not in shop.tocsin("job reconcile shop/")
    await shop.resume()
    if not is_right:
        shop.tocsin(f"job repair shop/bill --run {run} --relist --no-wait")
        await shop.cluster.advance(60)
    assert billing.billed == list("axyz" if is_right else "axbc")


@pytest.mark.parametrize("is_triggered", [False, True])
@pytest.mark.parametrize("source", ["cancel", "repair"])
@pytest.mark.parametrize("follows_edits", [False, True])
async def test_each_hint_for_an_outdated_list_lists_again(
    request, shop, billing, *, is_triggered, source, follows_edits
):
    if not follows_edits:
        request.getfixturevalue("runs_keep_definitions")
    run = await stop_after_two_parts(shop, billing, is_triggered)
    warnings = billing.deploy("abc", cron="0 9 * * *" if is_triggered else "31 0 * * *")
    assert "tocsin job reconcile shop/" in warnings
    advice = shop.tocsin("job reconcile shop/", code=1)
    assert run in advice
    assert "after you resume" in advice
    hint = shop.tocsin(f"run cancel {run} {run}@y")
    await shop.cluster.advance(5)
    shop.tocsin("job resume shop/bill")
    await shop.resume()
    is_undone = bool(list(await shop.client.list_undone("shop/")))
    assert ("stays undone" in hint) == is_undone
    if source == "repair":
        plain = f"job repair shop/bill --run {run} --no-wait"
        hint = shop.tocsin(plain if is_triggered else "job list shop/ --undone")
    shop.follow(hint)
    await shop.cluster.advance(60)
    assert billing.billed == ["a", "x", "b", "c"]


async def test_the_hint_for_several_outdated_lists_lists_them_again(shop, billing):
    await billing.fail("ax", failing="x")
    billing.failing = {"x"}
    await shop.cluster.advance("1d")
    billing.deploy("ab")
    billing.failing = set()
    billing.billed.clear()
    shop.follow(shop.tocsin("job list shop/ --undone"))
    await shop.cluster.advance("5m")
    assert billing.billed == ["b", "b"]


async def test_it_says_how_to_run_what_a_succeeded_run_has_missed(shop, billing):
    await billing.fail("a", failing="")
    billing.deploy("ab")
    output = await billing.run(f"job repair shop/bill --run {NIGHT} --relist --no-wait")
    assert "has succeeded" in output
    assert billing.billed == []
    await billing.run(re.search("job trigger .* --only NAME", output)[0].replace("NAME", "b"))
    assert billing.billed == ["b"]
