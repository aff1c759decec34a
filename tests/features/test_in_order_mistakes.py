"""Commands and mistakes that could break the order of a key, or lose one of its runs."""

import asyncio

import pytest

from tests.features.test_in_order import JOB, KEY, MINUTE, PARAMS, SECOND, Bank
from tests.features.test_later import HOUR, NOW
from tocsin import InvalidArgument, Permanent, Trigger, Worker
from tocsin.errors import Snooze
from tocsin.testing import Cluster
from tocsin_node.core.command import FollowEdit
from tocsin_node.replica import Replica

NEW_KEY = "acct-{{param.account}}"


@pytest.fixture
async def bank():
    async with Cluster.embedded(now=NOW) as c:
        yield Bank(c)


@pytest.mark.parametrize("first_is", ["retrying", "running"])
async def test_a_move_to_another_key_does_not_divide_a_line(bank, first_is):
    await bank.start()
    if first_is == "retrying":
        bank.errors["acme", 0] = [ConnectionError()]
    else:
        bank.seconds = 30
    await bank.send("acme", 0, 1, 2)
    await bank.c.advance(5 * SECOND)
    await bank.define(concurrency_key=NEW_KEY)
    await bank.c.advance(5 * MINUTE)
    assert bank.numbers("acme") == [0] * (first_is == "retrying") + [0, 1, 2]
    assert bank.most == {"acme": 1}


async def test_a_retry_with_another_key_joins_its_line_there(bank):
    await bank.start()
    bank.errors["acme", 0] = [ConnectionError()]
    _, second = await bank.send("acme", 0, 1)
    await bank.c.advance(5 * SECOND)
    await bank.client.cancel_runs([second.name])
    await bank.define(concurrency_key=NEW_KEY)
    await bank.c.advance(SECOND)
    await bank.client.retry_runs([second.name], current_definition=True)
    await bank.c.advance(2 * MINUTE)  # The backoff is a minute, with jitter.
    assert bank.numbers("acme") == [0, 0, 1]


async def test_a_repair_restarts_a_stuck_run_in_its_old_line(bank):
    await bank.start(max_attempts=1_000, retry_max="5m")
    bank.errors["acme", 0] = [ConnectionError() for _ in range(1_000)]
    first, _ = await bank.send("acme", 0, 1)
    await bank.c.advance(40 * MINUTE)
    await bank.define(concurrency_key=NEW_KEY)
    bank.errors["acme", 0] = [ConnectionError()]
    bank.calls.clear()
    await bank.client.repair_undone(JOB, run=first.name)
    await bank.c.advance(10 * MINUTE)
    assert (bank.numbers("acme"), bank.most) == ([0, 0, 1], {"acme": 1})


async def test_runs_that_join_a_line_in_several_batches_join_in_order(bank, monkeypatch):
    monkeypatch.setattr("tocsin_node.leader.updates.STEP_RUNS", 1)
    execute_many = Replica.execute_many

    async def slowly(replica, batch, **options):
        if isinstance(batch[0], FollowEdit):
            await asyncio.sleep(0.1)
        return await execute_many(replica, batch, **options)

    monkeypatch.setattr(Replica, "execute_many", slowly)
    await bank.start(overlap="allow", concurrency_key="", queue="unserved")
    for number in reversed(range(8)):
        await bank.send("acme", number, delay=(number + 1) * MINUTE)
    await bank.c.advance(10 * MINUTE)
    await bank.define()
    await bank.send("acme", 8)
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == list(range(9))


async def test_a_trigger_key_without_a_time_is_refused(bank):
    await bank.start()
    with pytest.raises(InvalidArgument, match=r"timer.*concurrency_key.*request_id"):
        await bank.client.trigger(JOB, params={"account": "acme"}, key="acme")
    batch = await bank.client.trigger_many(
        [Trigger(JOB, params={"account": "acme", "number": n}, key="acme") for n in range(5)],
        check=False,
    )
    assert len(batch.refused) == 5
    await bank.send("acme", 5, key="a", keep_existing=True)
    await bank.send("acme", 6, key="b", keep_unfinished=True)
    await bank.send("acme", 7, key="c", delay="5s")
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [5, 6, 7]


async def test_a_timer_is_replaced_only_until_it_is_due(bank):
    await bank.start()
    bank.errors["acme", 0] = [ConnectionError()]
    await bank.send("acme", 0)
    await bank.send("acme", 1, 2, key="fee", delay="5s")
    await bank.c.advance(10 * SECOND)
    await bank.send("acme", 3, key="fee", delay="5s")
    await bank.c.advance(HOUR)
    assert bank.numbers("acme") == [0, 0, 2, 3]


async def test_a_retry_warns_if_later_runs_of_its_key_have_run(bank):
    await bank.start(
        hold_key=False,
    )
    bank.errors = {("acme", 0): [Permanent("closed")], ("globex", 1): [Permanent("closed")]}
    overtaken, last = await bank.send("acme", 0, 1)
    _, newest = await bank.send("globex", 0, 1)
    await bank.c.advance(MINUTE)
    late, timely = await bank.client.retry_runs([overtaken.name, newest.name], check=False)
    assert f"have already run, such as {last.name}" in late.warning
    assert timely.warning == ""
    await bank.c.advance(MINUTE)
    assert (bank.numbers("acme"), bank.numbers("globex")) == ([0, 1, 0], [0, 1, 1])


async def test_a_prefix_that_has_another_limit_in_another_job_gets_a_warning(bank):
    await bank.start()
    wide = {"overlap": "allow", "max_per_key": 3}
    assert not (await bank.define("other/refund", **wide)).job.warnings
    (warning,) = (await bank.define("refund", **wide)).job.warnings
    assert JOB in warning
    assert "the lowest, 1, applies" in warning
    await bank.send("acme", 0, 1, 2, job="refund")
    await bank.c.advance(MINUTE)
    assert bank.most == {"acme": 1}
    await bank.client.delete_job(JOB)
    assert not (await bank.define("refund", overlap="allow", max_per_key=2)).job.warnings


async def test_a_fixed_key_that_names_a_parameter_gets_a_warning(bank):
    (warning,) = (await bank.define(overlap="allow", concurrency_key="account")).job.warnings
    assert KEY in warning


async def test_a_placeholder_in_a_trigger_key_gets_a_warning(bank, caplog):
    await bank.client.apply_job(JOB, handler="post", params=PARAMS, overlap="allow")
    (run,) = await bank.send("acme", 0, key=KEY)
    assert run.key == KEY
    assert "concurrency_key" in caplog.text


def test_a_job_with_a_key_is_pointed_to_concurrency_key():
    with pytest.raises((TypeError, ValueError), match=r"did you mean concurrency_key\?"):
        Worker(app="bank").job(key=KEY)(lambda account: None)


async def test_a_snoozed_run_keeps_its_place_through_an_edit(bank):
    await bank.start()
    bank.errors["acme", 0] = [Snooze("1m")]
    await bank.send("acme", 0, 1)
    await bank.c.advance(5 * SECOND)
    assert (await bank.define(attempt_timeout="7m")).job.warnings == ()
    await bank.c.advance(5 * MINUTE)
    assert bank.numbers("acme") == [0, 0, 1]
