"""Waiting runs follow their job's current definition, judged by what the handlers get."""

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tocsin import Trigger, Worker
from tocsin_node.core.command import FollowEdit
from tocsin_node.replica import Replica

# ruff: noqa: F811

pytestmark = pytest.mark.slow
ALLOW = {"overlap": "allow"}
WHO = {"who": {}}


def in_order(prefix, **more):
    key = prefix + "-{{param.account}}"
    return {"params": {"account": {}}, "concurrency_key": key, "overlap": "in_order", **more}


@pytest.fixture
def steps(monkeypatch):
    """The `FollowEdit` commands that leaders propose."""
    proposed, execute_many = [], Replica.execute_many

    async def record(self, batch, **options):
        proposed.extend(each for each in batch if isinstance(each, FollowEdit))
        return await execute_many(self, batch, **options)

    monkeypatch.setattr(Replica, "execute_many", record)
    return proposed


@pytest.mark.parametrize("overlap", ["allow", "queue_all", "per_key"])
async def test_timers_and_retries_keep_their_keys_input_and_times(shop, overlap):
    shop.deploy("bad", remind=ALLOW)
    runs = {}
    for who, delay in ("fails", None), ("later", "1h"):
        runs[who] = await shop.client.trigger("shop/remind", args={"who": who}, delay=delay)
    await shop.cluster.advance(1)
    shop.calls.clear()
    assert "warning" not in shop.deploy("good", remind={"overlap": overlap})
    await shop.cluster.advance("59m")
    assert shop.seen() == [("remind", "good", "fails")]
    await shop.cluster.advance("1m")
    assert shop.seen() == [("remind", "good", "fails"), ("remind", "good", "later")]
    for call in shop.calls:
        assert call.context.idempotency_key == runs[call.who].idempotency_key
    assert [call.context.attempt for call in shop.calls] == [2, 1]


async def test_a_running_attempt_continues_and_its_retry_has_at_least_one_attempt(shop):
    shop.deploy("bad", remind={})
    await shop.client.trigger("shop/remind", args={"who": "lingers"})
    await shop.cluster.advance(1)
    shop.deploy("good", remind={"max_attempts": 1})
    await shop.cluster.advance("1m")
    got = [(call.version, call.context.attempt, call.context.max_attempts) for call in shop.calls]
    assert got == [("bad", 1, 3), ("good", 2, 2)]


async def test_a_run_between_attempts_keeps_its_turn_if_runs_still_take_turns(shop):
    shop.deploy("bad", remind={"overlap": "queue_all", "retry_initial": "1m"})
    for who in "fails", "next":
        await shop.client.trigger("shop/remind", args={"who": who})
    await shop.cluster.advance(1)
    shop.deploy("good", remind={"overlap": "queue_one", "retry_initial": "1m"})
    await shop.cluster.advance("5m")
    assert [call.who for call in shop.calls] == ["fails", "fails", "next"]


async def test_unstarted_parts_follow_while_one_is_running(shop):
    parts = {"parts": 3, "max_parallel": 1}
    shop.deploy("bad", report=parts)
    await shop.client.trigger("shop/report", args={"who": "lingers"})
    await shop.cluster.advance(1)
    shop.deploy("good", report=parts)
    await shop.cluster.advance("1m")
    assert [call.version for call in shop.calls] == ["bad", "good", "good", "good"]


async def test_a_part_that_outlasts_a_rollback_and_another_edit_takes_its_runs_definition(shop):
    shop.deploy("bad", report={"parts": 1})
    await shop.client.trigger("shop/report", args={"who": "lingers"})
    await shop.cluster.advance(1)
    shop.stop()
    shop.deploy("good", report={"parts": 1, "max_attempts": 5})
    await shop.cluster.advance(1)
    shop.tocsin("namespace resume shop --team")
    shop.deploy("later", report={"parts": 2})  # The started run cannot take other parts.
    await shop.cluster.advance("5m")
    assert [(call.version, call.context.max_attempts) for call in shop.calls] == [("good", 5)]


async def test_a_checkpoint_keeps_its_payload_except_in_a_rollback(shop):
    shop.deploy("bad", poll={})
    await shop.client.trigger("shop/poll", args={"who": "snoozes"})
    await shop.cluster.advance(1)
    shop.deploy("newer", poll={})
    await shop.cluster.advance("10m")
    assert (shop.calls[-1].version, shop.calls[-1].context.checkpoint) == ("bad", b"bad")
    shop.stop()
    shop.deploy("good", poll={})
    await shop.resume()
    await shop.cluster.advance("10m")
    assert [(call.version, call.context.checkpoint) for call in shop.calls] == [("good", b"")]


@pytest.mark.parametrize("parts", [{}, {"parts": 1}])
async def test_reconcile_holds_a_running_attempt_that_could_keep_its_definition(shop, parts):
    versions = []

    async def poll(ctx, version):
        versions.append(version)
        if version == "bad":
            await shop.cluster.sleep(20)
            await ctx.save_checkpoint_async(b"bad")
            raise ConnectionError

    worker = Worker()
    worker.add_handler("poll", poll)
    await shop.cluster.serve(worker)
    shop.deploy("bad", poll={"handler": "poll"} | parts)
    await shop.client.trigger("shop/poll")
    await shop.cluster.advance(1)
    shop.deploy("good", poll={"handler": "poll"} | parts)  # It precedes the pause: no rollback.
    await shop.cluster.advance(1)
    shop.stop()
    assert "it is running" in shop.tocsin("job reconcile shop/", code=1)
    await shop.resume()
    shop.stop()
    shop.tocsin("job reconcile shop/")
    shop.tocsin("job resume shop/poll")
    await shop.resume()
    assert versions == ["bad", "good"]


async def test_a_checkpoint_moves_to_a_new_queue(shop):
    shop.deploy("bad", poll={})
    await shop.client.trigger("shop/poll", args={"who": "snoozes"})
    await shop.cluster.advance(1)
    worker, checkpoints = Worker(queues=["other"]), []
    worker.add_handler("work", lambda ctx, version, who: checkpoints.append(ctx.checkpoint))
    await shop.cluster.serve(worker)
    shop.deploy("bad", poll={"queue": "other"})
    await shop.cluster.advance("11m")
    assert checkpoints == [b"bad"]


@pytest.mark.parametrize(("pause", "versions"), [("9m", ["good"]), ("11m", [])])
@pytest.mark.parametrize("earlier", [{}, {"start_deadline": "2h"}])
async def test_a_new_start_deadline_counts_from_the_edit(shop, earlier, pause, versions):
    daily = {"cron": "0 1 * * *", "latest_only": False}
    shop.deploy("old", report=daily | earlier)
    shop.tocsin("queue pause default")
    await shop.cluster.advance("1h")
    shop.deploy("good", report=daily | {"start_deadline": "10m"})
    await shop.cluster.advance(pause)
    shop.tocsin("queue resume default")
    await shop.cluster.advance(1)
    assert [call.version for call in shop.calls] == versions
    if not versions:
        shop.tocsin("job repair shop/report --yes --no-wait")
        await shop.cluster.advance(5)
        assert shop.hours("report") == [1]


async def test_a_backoff_can_be_ended_after_an_edit_of_the_overlap(shop):
    failing = {"args": {"version": "bad", "who": "fails"}, "retry_initial": "1h"}
    shop.deploy("bad", report=ALLOW | failing)
    run = await shop.client.trigger("shop/report")
    await shop.cluster.advance(5)
    shop.deploy("good", report={"overlap": "queue_all"})
    await shop.cluster.advance(5)
    assert [call.version for call in shop.calls] == ["bad"]
    shop.tocsin(f"run reschedule {run.name} --now")
    await shop.cluster.advance(5)
    assert [call.version for call in shop.calls] == ["bad", "good"]


async def test_a_run_waits_for_new_needs_and_not_for_removed_ones(shop):
    load = {"cron": HOURLY, "handler": "unserved"}
    shop.deploy("old", load=load, report={"cron": HOURLY})
    shop.stop()
    await shop.cluster.advance("31m")
    shop.deploy("needy", load=load, report={"cron": HOURLY, "needs": ["shop/load"]})
    await shop.resume()
    assert shop.seen() == []
    shop.deploy("free", load=load, report={"cron": HOURLY})
    await shop.cluster.advance(1)
    assert shop.seen() == [("report", "free", "")]


async def test_a_retry_that_waits_for_its_needs_is_not_released_by_an_edit_of_them(shop):
    load = {"cron": HOURLY, "handler": "unserved"}
    report = {"cron": HOURLY, "max_attempts": 1}
    shop.deploy("bad", load=load, report=report | {"args": {"version": "bad", "who": "fails"}})
    await shop.cluster.advance("31m")
    shop.calls.clear()
    shop.deploy("needy", load=load, report=report | {"needs": ["shop/load"]})
    shop.tocsin("run retry shop/report/20270101T010000Z --current")
    needs = [{"job": "shop/load", "if_skipped": "ignore"}]
    shop.deploy("edited", load=load, report=report | {"needs": needs})
    await shop.cluster.advance(60)
    assert shop.seen() == []
    shop.deploy("served", load={"cron": HOURLY}, report=report | {"needs": needs})
    await shop.cluster.advance(60)
    assert [call.job for call in shop.calls] == ["load", "report"]


async def test_an_edit_keeps_a_time_that_the_new_schedule_lacks(shop):
    shop.deploy("old", report={"cron": HOURLY})
    shop.tocsin("queue pause default")
    await shop.cluster.advance("31m")
    shop.deploy("new", report={"cron": "45 * * * *"})
    shop.tocsin("queue resume default")
    await shop.cluster.advance(1)
    assert shop.seen() == [("report", "new", "")]


async def test_an_edit_that_changes_nothing_for_runs_proposes_nothing(shop, steps):
    shop.deploy("good", remind={})
    await shop.client.trigger("shop/remind", delay="1h")
    shop.deploy("good", remind={"description": "Reminds.", "cron": "0 0 1 6 *"})
    await shop.cluster.advance(1)
    assert steps == []
    shop.deploy("better", remind={})
    await shop.cluster.advance(1)
    assert [step.last for step in steps] == [True]


async def test_input_that_does_not_fit_is_held_until_a_definition_can_take_it(shop):
    shop.deploy("old", remind={"params": WHO})
    for who in "ann", "bob":
        await shop.client.trigger("shop/remind", params={"who": who}, delay=10)
    shop.deploy("narrow", remind={"params": {"who": {"choices": ["bob"]}}})
    await shop.cluster.advance("1h")
    assert shop.seen() == [("remind", "narrow", "bob")]
    shop.deploy("wide", remind={"params": WHO})
    await shop.cluster.advance(1)
    assert shop.seen() == [("remind", "narrow", "bob"), ("remind", "wide", "ann")]


async def post(shop, first, count):
    names = [first, *map(str, range(count))]
    account = {"account": "acme"}
    await shop.client.trigger_many(
        Trigger("shop/post", params=account, args={"who": who}) for who in names
    )
    return names


@pytest.fixture
async def bank(shop):
    async def handler(ctx, account, version="", who=""):
        await shop.work(ctx, version, who)

    worker = Worker()
    worker.add_handler("post", handler)
    await shop.cluster.serve(worker)
    return shop


async def test_a_changed_key_moves_its_whole_line_behind_a_running_attempt(bank):
    bank.deploy("bad", post=in_order("account", handler="post"))
    names = await post(bank, "lingers", 250)
    await bank.cluster.advance(1)
    bank.deploy("good", post=in_order("customer", handler="post"))
    names += await post(bank, "newer", 0)
    await bank.cluster.advance("5m")
    assert [call.who for call in bank.calls] == ["lingers", *names]
    assert {call.version for call in bank.calls[1:]} == {"good"}


async def test_a_failed_run_also_holds_the_new_key(bank):
    bank.deploy("bad", post=in_order("account", handler="post", max_attempts=1))
    names = await post(bank, "fails", 30)
    await bank.cluster.advance(1)
    bank.deploy("good", post=in_order("customer", handler="post"))
    await bank.cluster.advance("5m")
    assert [call.who for call in bank.calls] == ["fails"]
    assert "already run" not in bank.tocsin("job repair shop/post --yes --no-wait")
    await bank.cluster.advance("1m")
    assert [call.who for call in bank.calls] == ["fails", *names]


async def test_an_old_worker_uses_no_attempt_for_an_hour_after_an_edit(shop):
    job = {"max_attempts": 1, **ALLOW}
    shop.deploy("old", remind=job)
    shop.deploy("new", remind=job | {"args": {"unknown": 1}})
    early = await shop.client.trigger("shop/remind")
    await shop.cluster.advance("59m")
    assert (await shop.client.get_run(early.name)).state == "RETRY_WAIT"
    await shop.cluster.advance("2m")
    assert (await shop.client.get_run(early.name)).state == "FAILED"


async def test_a_run_that_an_old_worker_refuses_goes_to_a_new_one(shop):
    worker, attempts = Worker(slots=1), []
    worker.add_handler("work", lambda ctx, unknown: attempts.append(ctx.attempt))
    shop.deploy("old", remind=ALLOW)
    shop.deploy("new", remind={"max_attempts": 1, "args": {"unknown": 1}, **ALLOW})
    await shop.client.trigger("shop/remind")
    await shop.cluster.advance(0.5)
    await shop.cluster.serve(worker)
    await shop.cluster.advance(1)
    assert attempts == [1]


async def test_a_job_that_is_deleted_during_its_update_can_be_created_again(shop, monkeypatch):
    execute_many, steps = Replica.execute_many, []

    async def stall_after_one_step(self, batch, **options):
        if isinstance(batch[0], FollowEdit):
            steps.append(batch)
            if len(steps) == 2:
                await shop.cluster._embedded.rest(10)
        return await execute_many(self, batch, **options)

    monkeypatch.setattr(Replica, "execute_many", stall_after_one_step)
    shop.deploy("old", remind=ALLOW)
    await shop.client.trigger_many([Trigger("shop/remind", delay="1m")] * 250)
    shop.deploy("new", remind=ALLOW)
    await shop.cluster.advance(1)
    assert len(steps) == 2
    shop.tocsin("job delete shop/remind --cancel-running --yes")
    await shop.cluster.advance(1)
    shop.deploy("again", remind=ALLOW)
    await shop.client.trigger("shop/remind", delay=1)
    shop.deploy("last", remind=ALLOW)
    await shop.cluster.advance("2m")
    assert shop.seen() == [("remind", "last", "")]
