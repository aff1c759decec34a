"""Derived idempotency keys through failed calls, evictions, deploys and restores."""

import asyncio
import sqlite3
import threading
from contextlib import closing, contextmanager
from unittest import mock

import pytest

from tests.support.bounds import lowered
from tests.support.mailing import fail_first_attempt, shop  # noqa: F401
from tests.support.old_schemas import held_at
from tocsin import After, Job, Permanent, Trigger, Worker
from tocsin._transport.channel import Router
from tocsin.client import _trigger_stream
from tocsin.errors import BatchError, OutcomeUnknown, Snooze
from tocsin.idempotency import create_table, once
from tocsin.worker._link import _identity

# ruff: noqa: F811


@contextmanager
def losing_one_trigger(*, takes_effect, error):
    """The next call that triggers `mail` fails with an unknown outcome."""
    call, lost = Router.call, []

    async def losing(router, method, request, **options):
        if lost or "mail" not in str(request) or "Trigger" not in type(request).__name__:
            return await call(router, method, request, **options)
        lost.append(request)
        if takes_effect:
            await call(router, method, request, **options)
        if error is asyncio.CancelledError:
            raise error
        raise error("the connection was lost", request_id=request.request_id)

    # On the stream, an unknown outcome leads to a single call too.
    with (
        mock.patch.object(Router, "call", losing),
        mock.patch.object(_trigger_stream, "RECENT_S", 0),
    ):
        yield
    assert lost


@pytest.mark.parametrize("is_batch", [False, True], ids=["one", "many"])
@pytest.mark.parametrize("takes_effect", [False, True], ids=["lost", "applied"])
@pytest.mark.parametrize("repeat", ["plainly", "with-its-id", "after-cancelling"])
async def test_a_trigger_with_an_unknown_outcome_keeps_its_key(
    shop, is_batch, takes_effect, repeat
):
    async def send(request_id=None):
        if is_batch:
            await shop.client.trigger_many([shop.mail.prepare("a")], request_id=request_id)
        else:
            await shop.mail.using(request_id=request_id).trigger_async("a")

    @shop.job
    async def campaign(ctx):
        try:
            await send()
        except (OutcomeUnknown, asyncio.CancelledError) as error:
            await send(error.request_id if repeat == "with-its-id" else None)
        await send()  # This one is other work.
        fail_first_attempt(ctx)

    error = asyncio.CancelledError if repeat == "after-cancelling" else OutcomeUnknown
    with losing_one_trigger(takes_effect=takes_effect, error=error):
        await shop.run(campaign)
    has_second_run = takes_effect and repeat != "with-its-id"
    assert (len(shop.calls), shop.effects) == (4 + has_second_run, ["a", "a"])


async def test_a_refused_trigger_of_a_batch_keeps_its_key(shop):
    @shop.job
    async def campaign(ctx):
        late = Trigger("late", Job.json(to="b"))
        try:
            await shop.client.trigger_many([shop.mail.prepare("a"), late])
        except BatchError:
            await shop.client.apply_job("late", handler=handler)
            await shop.client.trigger_many([late])
        fail_first_attempt(ctx)

    await shop.start()
    handler = (await shop.client.get_job("mail")).handler
    await campaign.trigger_async()
    await shop.advance("1m")
    assert (len(shop.calls), shop.effects) == (4, ["a", "b"])


async def test_two_runs_with_one_key_at_the_same_time_have_one_effect(shop, tmp_path):
    both, firsts = threading.Barrier(2, timeout=60), []

    def connect():
        return closing(sqlite3.connect(tmp_path / "shop.db", timeout=60))

    @shop.job(overlap="allow")
    def pay(ctx):
        both.wait()
        with connect() as db, once(db, ctx.idempotency_key) as first:
            firsts.append(first)

    @shop.job
    async def payouts(ctx):
        await pay.trigger_async()
        fail_first_attempt(ctx)

    with connect() as db:
        create_table(db)
    await shop.start()
    await shop.client.pause_job("pay")
    await payouts.trigger_async()
    await shop.advance("1m")
    await shop.client.resume_job("pay")
    await shop.advance(5)
    assert sorted(firsts) == [False, True]


async def evict_the_first_hour(shop, job):
    """With `keep_runs=1`, each later failure evicts the run before it."""
    await shop.advance("3h10m")
    kept = [run.name for run in await shop.cluster.runs(job)]
    assert kept
    assert not any("T010000Z" in name for name in kept)


HOURLY = {"cron": "0 1-3 1 1 *", "keep_runs": 1, "latest_only": False, "overlap": "allow"}


async def test_a_rebuilt_run_that_lost_its_checkpoint_repeats_no_effect(shop):
    @shop.job(**HOURLY)
    async def pages(ctx):
        for page in range(int(ctx.checkpoint or b"0"), 3):
            if page == 2 and shop.is_broken:
                raise Permanent
            await shop.mail.trigger_async(f"hour {ctx.nominal_time.hour}")
            await ctx.save_checkpoint_async(b"%d" % (page + 1))

    await shop.start()
    await evict_the_first_hour(shop, "pages")
    await shop.repair()
    assert [to for to, _ in shop.calls].count("hour 1") == 5
    assert shop.effects.count("hour 1") == 3


@pytest.mark.parametrize("parts", [None, ["x"], "listed"])
@pytest.mark.parametrize("has_triggered", [False, True], ids=["before", "after"])
async def test_a_rebuilt_run_continues_at_its_last_wake(shop, parts, has_triggered):
    """The second wake fails before or after its trigger. Each of the two wakes has one effect."""
    woken = set()

    def listed():
        return ["x"]

    @shop.job(**HOURLY, parts=listed if parts == "listed" else parts)
    async def dun(ctx):
        is_failing = ctx.run in woken and shop.is_broken
        if has_triggered or not is_failing:
            await shop.mail.trigger_async(f"hour {ctx.nominal_time.hour}")
        if is_failing:
            raise Permanent
        if ctx.run not in woken:
            woken.add(ctx.run)
            raise Snooze("1m")

    await shop.start()
    await evict_the_first_hour(shop, "dun")
    await shop.repair()
    assert shop.effects == sorted(["hour 1", "hour 2", "hour 3"] * 2)


@pytest.mark.slow
async def test_runs_that_snoozed_still_share_a_row_and_lose_no_wake(shop):
    woken = set()

    @shop.job(**HOURLY | {"cron": "0 1-6 1 1 *"})
    async def dun(ctx):
        if ctx.run in woken and shop.is_broken:
            raise Permanent
        await shop.mail.trigger_async(f"hour {ctx.nominal_time.hour}")
        if ctx.run not in woken:
            woken.add(ctx.run)
            raise Snooze("1m")

    with lowered({"rules.undone_work.undone.ENTRIES_MAX": 2}):
        await shop.start()
        await shop.advance("6h10m")
        await shop.repair()
    assert shop.effects == sorted([f"hour {hour}" for hour in range(1, 7)] * 2)


async def test_a_repair_after_the_triggered_job_has_returned_repeats_no_effect(shop):
    @shop.job
    async def campaign():
        await shop.mail.trigger_async("a")
        if shop.is_broken:
            raise Permanent

    await shop.run(campaign)
    await shop.client.delete_job("mail")
    await shop.advance(5)
    await shop.worker.sync_async()
    await shop.repair()
    assert (len(shop.calls), shop.effects) == (2, ["a"])


async def test_an_edit_of_the_jobs_own_arguments_changes_no_key(shop):
    keys = []

    def declare(worker, **args):
        @worker.job(name="pay", args=args)
        async def pay(ctx, seller: int, fee: int = 0):
            keys.append((fee, ctx.idempotency_key))

        return pay

    versions = [declare(shop.worker, fee=1), declare(Worker(app="shop"), fee=2)]

    @shop.job
    async def payouts(ctx):
        await versions[ctx.attempt - 1].using(shop.client).trigger_async(7)
        fail_first_attempt(ctx)

    await shop.run(payouts)
    assert [fee for fee, _ in keys] == [1, 2]
    assert keys[0][1] == keys[1][1]


async def test_numbered_parts_are_other_work_after_an_edit_of_their_count(shop):
    shares = {}

    @shop.worker.handler
    async def share(ctx):
        shares.setdefault(ctx.idempotency_key, (ctx.part_index, ctx.part_count))

    @shop.job
    async def source():
        await shop.client.trigger("export")
        if shop.is_broken:
            raise Permanent

    await shop.start()
    await shop.client.apply_job("export", handler="share", parts=1)
    await source.trigger_async()
    await shop.advance(5)
    await shop.client.update_job("export", parts=2)
    await shop.repair()
    assert sorted(shares.values()) == [(0, 1), (0, 2), (1, 2)]


@pytest.mark.parametrize("how", ["lapse", "detached"])
async def test_a_missed_follower_has_the_key_that_it_would_have_had(shop, how):
    keys = []

    @shop.worker.handler
    async def publish(ctx):
        keys.append(ctx.idempotency_key)

    @shop.job
    async def campaign():
        await shop.mail.trigger_async("a")
        if shop.is_broken:
            raise Permanent

    await shop.start()
    await shop.client.apply_job("other", handler="publish")
    await shop.client.apply_job("publish", handler="publish", after=[After("mail")])
    await campaign.trigger_async()
    await shop.advance(5)
    if how == "detached":
        await shop.client.pause_job("mail")
        await shop.repair()
    await shop.client.update_job("publish", after=[After("other")])
    if how == "detached":
        await shop.client.resume_job("mail")
        await shop.advance(5)
    else:
        await shop.repair()
        await shop.client.update_job("publish", after=[After("mail")])
    assert len(keys) == 1
    await shop.repair(gap=True)
    assert keys == [keys[0]] * 2


async def test_a_worker_that_computes_keys_from_names_gets_derived_ones_too(shop):
    @shop.job
    async def campaign(ctx):
        await shop.client.trigger_many(map(shop.mail.prepare, "abc"))
        fail_first_attempt(ctx)

    hello = _identity.worker_pb2.Hello
    older = lambda **fields: hello(**fields | {"reads_keys": False})  # noqa: E731
    with mock.patch.object(_identity.worker_pb2, "Hello", older):
        await shop.run(campaign)
    assert (len(shop.calls), shop.effects) == (6, list("abc"))


async def test_triggers_keep_working_until_an_upgrade_is_finalized(shop):
    @shop.job
    async def campaign(ctx):
        await shop.mail.trigger_async("a")
        fail_first_attempt(ctx)

    with held_at(13):
        await shop.run(campaign)
    assert shop.effects == ["a", "a"]


async def test_a_late_repair_passes_its_old_request_ids(shop):
    @shop.job
    async def campaign(ctx):
        for to in "ann@example.com", "bob@example.com":
            await shop.mail.using(request_id=f"{ctx.idempotency_key}/{to}").trigger_async(to)
            if shop.is_broken:
                raise Permanent

    await shop.run(campaign, within="25h")
    await shop.repair()
    assert [to for to, _ in shop.calls] == ["ann@example.com", "bob@example.com"]


async def test_any_text_is_a_request_id_and_a_plain_one_names_its_run(shop):
    await shop.start()
    for text in "ann@example.com", "x" * 64, "é/#" * 300, "\udc80":
        for _ in range(2):
            await shop.client.trigger("mail", request_id=text)
            await shop.client.trigger_many(
                ["mail", Trigger("mail", request_id=f"{text} own")], request_id=text
            )
    await shop.advance(5)
    assert len(shop.calls) == len(shop.effects) == 12
    assert f"default/mail/manual-{'x' * 64}" in [
        run.name for run in await shop.cluster.runs("mail")
    ]
    with pytest.raises(ValueError, match="allowed: 1 to 1024"):
        await shop.client.trigger("mail", request_id="x" * 1_025)
