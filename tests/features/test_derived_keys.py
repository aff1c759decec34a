"""A repeated trigger of a handler repeats its idempotency key. Different work never shares one.

Each test is judged by the calls of the triggered handler, and by the keys that those calls saw.
"""

import contextvars
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.mailing import fail_first_attempt, shop  # noqa: F401
from tocsin import Permanent, Trigger
from tocsin.errors import Snooze

# ruff: noqa: F811


@pytest.mark.slow
async def test_retries_a_failover_and_a_late_repair_repeat_no_effect(shop):
    @shop.job(cron="0 1 1 * *")
    def campaign():
        for number in range(10):
            if number == 7 and shop.is_broken:
                raise ConnectionError
            shop.mail.trigger(str(number))

    await shop.start(3)
    await shop.advance("1h5s")
    await shop.cluster.kill_leader()
    await shop.advance("25h")
    await shop.repair()
    assert (len(shop.calls), shop.effects) == (31, list("0123456789"))
    await shop.client.backfill("campaign", datetime(2027, 1, 1, tzinfo=UTC), again=True)
    await shop.advance("1m")
    assert len(shop.effects) == 20


async def test_two_runs_of_a_handler_trigger_different_work(shop):
    @shop.job
    async def remind():
        await shop.mail.trigger_async("a")

    await shop.run(remind)
    await remind.trigger_async()
    await shop.advance("1m")
    assert shop.effects == ["a", "a"]


async def test_equal_triggers_of_one_attempt_differ_also_on_threads(shop):
    @shop.job
    def campaign(ctx):
        with ThreadPoolExecutor(4) as pool:
            for _ in range(12):
                pool.submit(contextvars.copy_context().run, shop.mail.trigger, "a")
        fail_first_attempt(ctx)

    await shop.run(campaign)
    assert (len(shop.calls), len(shop.effects)) == (24, 12)


async def test_a_thread_without_the_context_gets_keys_of_its_own(shop):
    @shop.job
    def campaign(ctx):
        thread = threading.Thread(target=shop.mail.trigger, context=contextvars.Context())
        thread.start()
        thread.join()
        fail_first_attempt(ctx)

    await shop.run(campaign)
    assert len(shop.effects) == 2


async def test_a_list_can_change_between_attempts_and_between_kinds_of_call(shop):
    @shop.job
    async def campaign(ctx):
        names = "bcd" if ctx.attempt == 1 else "dab"
        await shop.client.trigger_many(map(shop.mail.prepare, names))
        fail_first_attempt(ctx)
        await shop.mail.trigger_async("c")

    await shop.run(campaign)
    assert (len(shop.calls), shop.effects) == (7, list("abcd"))


@pytest.mark.parametrize(
    "inputs",
    [
        [{"payload": b"\xff"}, {"payload": b"\xfe"}, {"payload": b""}, {}],
        [{"payload": b'{"a":1}'}, {"payload": b'{"a":"1"}'}, {"payload": b'{"a":[1]}'}],
        [{"params": {"n": 1}}, {"params": {"n": 2}}, {"args": {"m": 1}}, {"args": {"m": 2}}],
        [{"key": "a"}, {"key": "b"}, {"delay": 1}, {"delay": 2}],
    ],
    ids=["bytes", "json", "params", "timers"],
)
async def test_each_attempt_with_other_input_is_other_work(shop, inputs):
    keys = []

    @shop.worker.handler(raw=True)
    async def anything(ctx, payload):
        keys.append(ctx.idempotency_key)

    @shop.job(max_attempts=9, retry_initial="1s")
    async def source(ctx):
        await shop.client.trigger("anything", **inputs[ctx.attempt - 1])
        if ctx.attempt < len(inputs):
            raise ConnectionError

    await shop.start()
    await shop.client.apply_job("anything", handler="anything", params={"n": 0})
    await source.trigger_async()
    await shop.advance("5m")
    assert len(set(keys)) == len(keys) == len(inputs)


async def test_equal_triggers_around_checkpoints_differ(shop):
    @shop.job
    def pages(ctx):
        for page in range(int(ctx.checkpoint or b"0"), 5):
            shop.mail.trigger("a page is done")
            if (ctx.attempt, page) in ((1, 2), (2, 3)):
                raise ConnectionError
            ctx.save_checkpoint(b"%d" % (page + 1))

    await shop.run(pages)
    assert (len(shop.calls), len(shop.effects)) == (7, 5)


async def test_each_wake_is_new_work_also_after_a_repair(shop):
    wakes = []

    @shop.job
    async def dun(ctx):
        await shop.mail.trigger_async("pay up")
        if len(wakes) == 5 and shop.is_broken:
            raise Permanent
        wakes.append(ctx.snooze_count)
        if len(wakes) < 8:
            raise Snooze("1m")

    await shop.run(dun, within="10m")
    await shop.repair()
    assert wakes == [0, 1, 2, 3, 4, 0, 1, 2]
    assert (len(shop.calls), len(shop.effects)) == (9, 8)


async def test_a_repeated_trigger_still_runs_and_sees_the_changes_of_the_retry(shop):
    rows, index = [], []

    @shop.job
    async def reindex(store: int):
        index[:] = rows

    @shop.job
    async def load(ctx):
        rows.append(ctx.attempt)
        await reindex.trigger_async(7)
        fail_first_attempt(ctx)

    await shop.run(load)
    assert index == [1, 2]


async def test_timers_keep_their_keys_unless_their_time_differs(shop):
    @shop.job
    def plan(ctx):
        at = datetime(2027, 1, 1, tzinfo=UTC) + timedelta(minutes=10 * ctx.attempt)
        shop.mail.using(delay="5m").trigger("delay")
        shop.mail.using(key="k", delay="5m").trigger("moved")
        shop.mail.using(key="j").trigger("ran before the retry")
        shop.mail.using(at=at).trigger("two times")
        fail_first_attempt(ctx)

    await shop.run(plan, within="30m")
    assert shop.effects == ["delay", "moved", "ran before the retry", "two times", "two times"]


@pytest.mark.parametrize("option", [{}, {"keep_existing": True}, {"keep_unfinished": True}])
@pytest.mark.parametrize("is_repeat_first", [False, True])
async def test_a_repeat_that_merges_with_another_trigger_of_its_timer_key_has_an_effect(
    shop, option, is_repeat_first
):
    digest = shop.mail.using(key="user-7", delay="1h", **option)

    @shop.job
    async def comment():
        await digest.trigger_async("digest")
        if shop.is_broken:
            raise Permanent

    await shop.run(comment, within="61m")
    assert shop.effects == ["digest"]
    if is_repeat_first:
        await shop.repair()
    await digest.trigger_async("digest")
    await shop.repair()
    await shop.advance("1h")
    assert (len(shop.calls), shop.effects) == (2, ["digest", "digest"])


async def test_ordered_runs_parts_and_followers_keep_their_keys(shop):
    done = {}

    @shop.job(params=["account"], concurrency_key="a-{{param.account}}", overlap="in_order")
    async def post(ctx, account: str, event: int):
        done.setdefault(ctx.idempotency_key, f"event {event}")

    @shop.job(parts=["x", "y"], overlap="allow")
    async def export(ctx):
        done.setdefault(ctx.idempotency_key, ctx.part)

    @shop.job(after=[export])
    async def publish(ctx):
        done.setdefault(ctx.idempotency_key, "publish")
        await shop.mail.trigger_async("published")

    @shop.job
    async def source(ctx):
        for event in range(1 + ctx.attempt):
            await post.trigger_async("acme", event)
        await export.trigger_async()
        fail_first_attempt(ctx)

    await shop.run(source)
    assert sorted(done.values()) == ["event 0", "event 1", "event 2", "publish", "x", "y"]
    assert (len(shop.calls), shop.effects) == (2, ["published"])


async def test_each_failure_of_a_repeated_run_gets_its_own_cleanup(shop):
    cleanups = set()

    @shop.job
    async def build():
        raise Permanent

    @shop.job(after=["build:failure"])
    async def clean(ctx):
        cleanups.add(ctx.idempotency_key)

    @shop.job
    async def source(ctx):
        await build.trigger_async()
        fail_first_attempt(ctx)

    await shop.run(source)
    assert len(cleanups) == 2


async def test_a_request_id_gives_one_run_with_a_key_of_its_own(shop):
    @shop.job
    async def campaign(ctx):
        await shop.mail.using(request_id="one").trigger_async("a")
        await shop.client.trigger_many([shop.mail.prepare("b")], request_id="many")
        await shop.client.trigger_many([shop.mail.using(request_id="own").prepare("c")])
        fail_first_attempt(ctx)

    await shop.run(campaign)
    names = sorted(key.partition("#")[0] for _, key in shop.calls)
    assert names == [f"default/mail/manual-{each}" for each in ("many-0", "one", "own")]


async def test_the_stated_limit_equal_input_for_work_that_the_application_tracks(shop):
    orders = [1, 2]

    @shop.job
    async def drain():
        while orders:
            await shop.mail.trigger_async("acme")
            if orders.pop(0) == 1:
                raise ConnectionError

    await shop.run(drain)
    assert (len(shop.calls), len(shop.effects)) == (2, 1)


async def test_a_stored_work_id_is_sent_as_it_is_and_is_checked(shop):
    await shop.start()
    await shop.client.trigger_many([Trigger("mail", work_id="0f" * 16)] * 2)
    await shop.advance(5)
    assert shop.calls == [("", f"default/mail/work-{'0f' * 16}")] * 2
    for wrong in ("0f", "0F" * 16, "0f" * 17, "../" + "a" * 29):
        (refused,) = (
            await shop.client.trigger_many([Trigger("mail", work_id=wrong)], check=False)
        ).refused
        assert "32 lowercase hex digits" in refused.message


@pytest.mark.slow
@pytest.mark.parametrize("is_steady", [True, False], ids=["steady", "by-chance"])
@pytest.mark.parametrize("seed", range(25))
async def test_random_handlers_never_give_two_works_one_key(shop, seed, is_steady):
    """Work is repeated under a second key only if a retry saves its checkpoints elsewhere."""
    rng, works_by_key, ends = random.Random(seed), {}, []
    steps = rng.choices(["a", "a", "a", "b", "many", "save", "snooze"], k=30)

    async def runs_of(step):
        if step == "many":
            return await shop.client.trigger_many(map(shop.mail.prepare, "aab"))
        return [await shop.mail.trigger_async(step)] if step in "ab" else []

    @shop.job(retry_initial="1s")
    async def script(ctx):
        for at in range(int(ctx.checkpoint or b"0"), len(steps)):
            if rng.random() < 0.12:
                raise Permanent if rng.random() < 0.4 else ConnectionError
            for number, run in enumerate(await runs_of(steps[at])):
                works_by_key.setdefault(run.idempotency_key, set()).add((at, number))
            saves = steps[at] == "save" and (is_steady or rng.random() < 0.5)
            if saves or steps[at] == "snooze":
                await ctx.save_checkpoint_async(b"%d" % (at + 1))
            if steps[at] == "snooze":
                raise Snooze("1s")
        ends.append(ctx.attempt)

    await shop.run(script)
    while not ends:
        await shop.repair()
    assert all(len(works) == 1 for works in works_by_key.values())
    assert {key for _, key in shop.calls} == works_by_key.keys()
    if is_steady:
        assert len(works_by_key) == len(set().union(*works_by_key.values()))
