"""A key's runs start in their original order in a repair, across jobs and during an edit."""

import pytest

from tests.features.test_held_keys import set_limits
from tests.features.test_in_order import JOB, MINUTE, PARAMS, Bank
from tests.features.test_later import HOUR, NOW
from tocsin import AttemptFailed, Permanent, Trigger, Worker
from tocsin.testing import Cluster
from tocsin_node.core.command import TriggerJob
from tocsin_node.replica import Replica
from tocsin_node.service.jobs import _repair_undone

REFUND = "default/refund"
HOURLY = {"cron": "0 * * * *", "params": PARAMS | {"account": {"default": "house"}}}


@pytest.fixture
async def bank():
    async with Cluster.embedded(now=NOW, patience=60) as c:
        bank = Bank(c)
        bank.seconds = 0
        yield bank


@pytest.mark.parametrize("command_runs", [2, 100])
async def test_a_repair_keeps_the_order_of_jobs_that_share_a_key(bank, monkeypatch, command_runs):
    monkeypatch.setattr(_repair_undone, "COMMAND_RUNS", command_runs)
    await bank.start(hold_key=False)
    await bank.define(REFUND, hold_key=False)
    jobs_by_account = {"a": [REFUND, JOB, REFUND], "b": [JOB, REFUND, JOB], "c": [REFUND, JOB, JOB]}
    for account, jobs in jobs_by_account.items():
        for number, job in enumerate(jobs):
            bank.errors[account, number] = [Permanent("down")]
            await bank.send(account, number, job=job)
    await bank.c.advance(MINUTE)
    bank.calls.clear()
    await bank.client.repair_undone("default/")
    await bank.c.advance(MINUTE)
    assert [bank.numbers(account) for account in "abc"] == [[0, 1, 2]] * 3


class Hours:
    """Records the hours that an hourly job has done."""

    def __init__(self, bank):
        self.bank, self.done, self.is_down = bank, [], True

    async def start(self, **fields):
        worker = Worker()

        @worker.handler("post", raw=True)
        async def post(context, payload):
            if self.is_down:
                raise Permanent("down")
            self.done.append(context.nominal_time)

        await self.bank.c.serve(worker)
        await self.bank.define(hold_key=False, **HOURLY, **fields)


@pytest.mark.parametrize("count", [19, 30])
@pytest.mark.parametrize("by_period", [False, True])
async def test_a_repair_runs_evicted_times_before_later_ones(bank, monkeypatch, count, by_period):
    set_limits(monkeypatch, finished_runs=20)
    hours = Hours(bank)
    await hours.start()
    await bank.c.advance(count * HOUR + MINUTE)
    assert len(await bank.c.runs(JOB)) == min(count, 20)
    hours.is_down = False
    if by_period:
        await bank.client.repair_undone(JOB, from_time=NOW)
    else:
        await bank.client.repair_undone(JOB)
    await bank.c.advance(10 * MINUTE)
    assert len(hours.done) == count
    assert hours.done == sorted(set(hours.done))


async def test_a_repair_runs_skipped_times_before_later_failed_ones(bank):
    await bank.define(hold_key=False, start_deadline="1m", **HOURLY)
    await bank.c.advance(15 * HOUR + 2 * MINUTE)
    hours = Hours(bank)
    await hours.start(start_deadline="1m")
    await bank.c.advance(3 * HOUR)
    hours.is_down = False
    await bank.client.repair_undone(JOB)
    await bank.c.advance(10 * MINUTE)
    assert len(hours.done) == 18
    assert hours.done == sorted(set(hours.done))


async def test_an_edit_of_one_job_does_not_reorder_a_batch(bank, monkeypatch):
    await bank.start()
    await bank.define(REFUND)
    execute_many, edits = Replica.execute_many, [True]

    async def after_an_edit(replica, batch, **options):
        trigger_count = sum(isinstance(each, TriggerJob) for each in batch)
        if trigger_count == 3 and edits and edits.pop():
            await bank.define(REFUND, priority=7)
        return await execute_many(replica, batch, **options)

    monkeypatch.setattr(Replica, "execute_many", after_an_edit)
    triggers = [
        Trigger(job, params={"account": "acme", "number": number})
        for number, job in enumerate([JOB, REFUND, JOB])
    ]
    assert not (await bank.client.trigger_many(triggers)).refused
    await bank.c.advance(MINUTE)
    assert not edits
    assert bank.numbers("acme") == [0, 1, 2]


async def work(bank, hours, accounts):
    for _ in range(4 * hours):
        for account in accounts:
            await bank.send(account, 0)
        await bank.c.advance(15 * MINUTE)


@pytest.mark.slow
async def test_further_stuck_keys_are_reported_together_and_once(bank):
    await bank.start(max_attempts=1_000)
    further = [f"further-{number}" for number in range(5)]
    bank.errors["acme", 0] = [ConnectionError()] * 100
    await work(bank, 3, ["acme", "healthy"])
    assert [event.kind for event in bank.events] == ["BLOCKED"]
    bank.errors |= {(account, 0): [ConnectionError()] * 100 for account in further}
    await work(bank, 5, ["acme", "healthy", *further])
    first, second = bank.events
    assert second.incident.blocked_by != first.incident.blocked_by
    assert second.incident.message.startswith("5 more keys are stuck")
    bank.errors.clear()
    await work(bank, 2, ["healthy"])
    assert [event.kind for event in bank.events] == ["BLOCKED"] * 2 + ["UNBLOCKED"] * 2


@pytest.mark.slow
async def test_an_outage_that_stops_all_keys_reports_no_further_key(bank):
    await bank.start(max_attempts=1_000)
    accounts = [f"account-{number}" for number in range(4)]
    for number in range(4):
        bank.errors[accounts[number], 0] = [ConnectionError()] * 100
        await work(bank, 1, accounts[: number + 1])
    bank.errors.clear()
    await work(bank, 3, accounts)
    assert len({event.incident.blocked_by for event in bank.events}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fails_again", [False, True])
async def test_an_incident_lasts_until_the_last_key_of_an_outage_is_retried(bank, fails_again):
    await bank.start(max_attempts=1_000)
    await work(bank, 1, ["healthy"])
    bank.errors["first", 0] = [AttemptFailed("down", retry_after=160 * MINUTE)]
    bank.errors["last", 0] = [AttemptFailed("down", retry_after=200 * MINUTE)] * (1 + fails_again)
    accounts = ["first", "last"]
    for account in accounts:
        await bank.send(account, 0)  # It holds up later work from the start.
    await work(bank, 3, accounts)
    assert (len(bank.numbers("first")), len(bank.numbers("last"))) == (14, 1)
    assert [event.kind for event in bank.events] == ["BLOCKED"]
    await work(bank, 2, accounts)
    assert bank.events[-1].kind == ("BLOCKED" if fails_again else "UNBLOCKED")
    if not fails_again:
        assert len(bank.events) == 2
