"""Concurrency keys that end in a placeholder, and `overlap: in_order`."""

from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, NOW
from tocsin import InvalidArgument, Permanent, Trigger, Worker
from tocsin.testing import Cluster

JOB, KEY = "default/post", "account-{{param.account}}"
SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
PARAMS = {"account": {}, "number": {"type": "integer", "default": 0}}


class Bank:
    """Records the calls of a handler that takes a second, and raises what `errors` lists."""

    def __init__(self, cluster):
        self.c, self.client = cluster, cluster.client
        self.calls, self.errors, self.running, self.most = [], {}, [], {}

    async def start(self, slots=8, **fields):
        worker = Worker(slots=slots)

        @worker.handler("post", raw=True)
        async def post(context, payload):
            account, number = context.params["account"], context.params["number"]
            self.calls.append((account, number, (self.c.now - NOW) // SECOND))
            self.running.append(account)
            self.most[account] = max(self.most.get(account, 0), self.running.count(account))
            try:
                await self.c.sleep(1)
            finally:
                self.running.remove(account)
            if errors := self.errors.get((account, number)):
                raise errors.pop()

        await self.c.serve(worker)
        return await self.define(**fields)

    async def define(self, name=JOB, **fields):
        usual = {"overlap": "in_order", "concurrency_key": KEY, "params": PARAMS}
        retries = {"max_attempts": 9, "retry_initial": "1m"}
        return await self.client.apply_job(name, handler="post", **(usual | retries | fields))

    async def send(self, account, *numbers, job=JOB, **options):
        triggers = [
            Trigger(job, params={"account": account, "number": number}, **options)
            for number in numbers
        ]
        return list(await self.client.trigger_many(triggers))

    def numbers(self, account):
        return [number for each, number, _ in self.calls if each == account]

    def first_second(self, account):
        return next(second for each, _, second in self.calls if each == account)


@pytest.fixture
async def bank():
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        yield Bank(c)


async def test_a_retry_keeps_its_place_and_holds_up_no_other_key(bank):
    await bank.start()
    bank.errors["acme", 1] = [ConnectionError(), ConnectionError()]
    runs = await bank.send("acme", *range(12))
    await bank.send("globex", 0, 1)
    await bank.c.advance(10 * SECOND)
    assert (bank.numbers("acme"), bank.numbers("globex")) == ([0, 1], [0, 1])
    behind = await bank.client.get_run(runs[5].name)
    assert runs[1].name in behind.state_reason
    await bank.c.kill_leader()
    await bank.c.advance(HOUR)
    assert bank.numbers("acme") == [0, 1, 1, *range(1, 12)]
    assert bank.most == {"acme": 1, "globex": 1}


async def test_a_limit_applies_to_each_value_and_keys_take_turns(bank):
    await bank.start(slots=4, overlap="allow", max_per_key=2)
    for account in "abc":
        await bank.send(account, *range(40))
    await bank.c.advance(3 * SECOND)
    await bank.send("new", 0)
    await bank.c.advance(2 * MINUTE)
    assert bank.first_second("new") <= 5
    assert bank.most == {"a": 2, "b": 2, "c": 2, "new": 1}
    assert len(bank.calls) == 121


async def test_a_dead_letter_lets_its_key_continue(bank):
    await bank.start()
    bank.errors["acme", 0] = [Permanent("no such account")]
    await bank.send("acme", 0, 1, 2)
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 1, 2]


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"concurrency_key": ""}, "A trigger's key gives no order"),
        ({"concurrency_key": "account"}, "ends in a parameter"),
        ({"concurrency_key": "account-{{key}}"}, "it names a timer"),
        ({"concurrency_key": "{{param.account}}"}, "a prefix"),
        ({"concurrency_key": "account-{account}"}, "such as account-{{param.account}}"),
        ({"concurrency_key": "a-{{param.account}}-{{param.number}}"}, "and then one"),
        ({"concurrency_key": "a-{{param.acount}}"}, "no parameter acount; it has account, number"),
        ({"params": {"account": {"type": "date"}}}, "string or integer"),
        ({"max_per_key": 2}, "use overlap allow"),
        ({"parts": 3}, "in_order cannot have parts"),
        ({"overlap": "allow", "concurrency_key": "a-{{part}}"}, "needs parts or each_host"),
    ],
)
async def test_a_wrong_definition_is_refused_with_its_remedy(bank, fields, words):
    with pytest.raises(InvalidArgument) as refusal:
        await bank.define(**fields)
    assert words in str(refusal.value)
