"""A repair starts the next attempt of each run that waits after a failure."""

import pytest
from click.testing import CliRunner

from tests.features.test_in_order import JOB, MINUTE, Bank
from tests.features.test_later import NOW
from tocsin import Snooze, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

ACCOUNTS = "a", "b", "c"


@pytest.fixture
async def bank():
    """Each account has a run in a backoff of an hour, and another run behind it."""
    async with Cluster.embedded(now=NOW, patience=60) as c:
        bank = Bank(c)
        bank.seconds = 0
        await bank.start(retry_initial="1h")
        bank.first = {}
        for account in ACCOUNTS:
            bank.errors[account, 0] = [ConnectionError()]
            bank.first[account], _ = await bank.send(account, 0, 1)
        await c.advance(5)
        yield bank


def calls(bank):
    return [bank.numbers(account) for account in ACCOUNTS]


@pytest.mark.parametrize("parent", [JOB, "default/"])
async def test_every_key_continues_in_order(bank, parent):
    plan = await bank.client.repair_undone(parent)
    await bank.c.advance(5)
    assert (plan.backoff_count, plan.run_count) == (3, 0)
    assert calls(bank) == [[0, 0, 1]] * 3


async def test_a_plan_changes_nothing_and_a_named_run_continues_alone(bank):
    assert (await bank.client.repair_undone(JOB, validate_only=True)).backoff_count == 3
    await bank.client.repair_undone(JOB, run=bank.first["b"].name)
    await bank.c.advance(5)
    assert calls(bank) == [[0], [0, 0, 1], [0]]


async def test_a_period_leaves_triggered_runs(bank):
    await bank.client.apply_job("other", handler="post", cron="0 1 1 1 *")
    assert not (await bank.client.repair_undone("default/", from_time=NOW)).backoff_count


async def test_a_repeated_request_uses_no_further_attempt(bank):
    bank.errors["a", 0] = [ConnectionError()]
    for _ in range(2):
        await bank.client.repair_undone(JOB, request_id="once")
        await bank.c.advance(5)
    assert bank.numbers("a") == [0, 0]


async def test_a_snooze_goes_on(bank):
    bank.errors["d", 0] = [Snooze(3_600)]
    await bank.send("d", 0)
    await bank.c.advance(5)
    await bank.client.repair_undone(JOB)
    await bank.c.advance(5)
    assert bank.numbers("d") == [0]


async def test_it_ends_the_backoff_of_a_retry_that_an_edit_has_made_pending(bank):
    await bank.define(retry_initial="1h", overlap="queue_all", concurrency_key="")
    await bank.c.advance(5)
    assert "PENDING" in [(await bank.client.get_run(run.name)).state for run in bank.first.values()]
    await bank.client.repair_undone(JOB)
    await bank.c.advance(MINUTE)
    assert [numbers.count(0) for numbers in calls(bank)] == [2, 2, 2]


async def test_the_command_says_what_it_does(bank):
    def repair(*options):
        settings = Settings(open_client=lambda _: bank.c.sync_client())
        result = CliRunner().invoke(cli, ["job", "repair", JOB, *options], obj=settings)
        assert result.exit_code == 0, result.output
        return result.output

    assert "would end the backoff of 3 runs" in repair("--dry-run")
    assert "ended the backoff of 3 runs" in repair("--yes")
    await bank.c.advance(5)
    assert calls(bank) == [[0, 0, 1]] * 3


async def test_it_ends_the_backoffs_of_parts():
    worker, attempts = Worker(), []

    @worker.handler("bill")
    async def bill(context):
        attempts.append(context.attempt)
        if context.attempt == 1:
            raise ConnectionError

    async with Cluster.embedded(now=NOW, patience=60) as c:
        await c.serve(worker)
        await c.client.apply_job("bill", handler="bill", parts=2, retry_initial="1h")
        await c.client.trigger("bill")
        await c.advance(5)
        assert (await c.client.repair_undone("bill")).backoff_count == 2
        await c.advance(5)
    assert attempts == [1, 1, 2, 2]
