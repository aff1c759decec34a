"""Concurrency keys that end in a placeholder, and `overlap: in_order`."""

from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, NOW
from tocsin import InvalidArgument, Job, Notify, Permanent, Trigger, Worker
from tocsin.testing import Cluster

JOB, KEY = "default/post", "account-{{param.account}}"
SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
PARAMS = {"account": {}, "number": {"type": "integer", "default": 0}}


class Bank:
    """Records the calls of a handler that takes a second, and raises what `errors` lists."""

    def __init__(self, cluster):
        self.c, self.client = cluster, cluster.client
        self.calls, self.errors, self.running, self.most = [], {}, [], {}
        self.events, self.seconds = [], 1

    async def start(self, slots=8, **fields):
        worker = Worker(slots=slots)

        @worker.handler("post", raw=True)
        async def post(context, payload):
            account, number = context.params["account"], context.params["number"]
            self.calls.append((account, number, (self.c.now - NOW) // SECOND))
            self.running.append(account)
            self.most[account] = max(self.most.get(account, 0), self.running.count(account))
            try:
                await self.c.sleep(self.seconds)
            finally:
                self.running.remove(account)
            if errors := self.errors.get((account, number)):
                raise errors.pop()

        @worker.handler("page", raw=True)
        async def page(context, payload):
            self.events.append(context.event)

        await self.c.serve(worker)
        events = Notify(("BLOCKED", "UNBLOCKED"))
        await self.client.apply_job(Job(name="page", handler="page", notify=events))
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

    async def send_despite_pause(self, account, number):
        params = {"account": account, "number": number}
        return await self.client.trigger(JOB, params=params, ignore_pause=True)

    def numbers(self, account):
        return [number for each, number, _ in self.calls if each == account]

    def first_second(self, account):
        return next(second for each, _, second in self.calls if each == account)


@pytest.fixture
async def bank():
    async with Cluster.embedded(now=NOW) as c:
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


async def test_each_part_has_a_key_that_triggered_work_shares(bank):
    await bank.start()
    nightly = {"overlap": "allow", "concurrency_key": "account-{{part}}"}
    params = {"account": {"default": "nightly"}, "number": PARAMS["number"]}
    await bank.define("nightly", parts=["acme", "globex"], params=params, **nightly)
    await bank.client.trigger("nightly")
    await bank.c.advance(SECOND / 2)
    await bank.send("acme", 0)
    await bank.send("initech", 0)
    await bank.c.advance(MINUTE)
    assert bank.most["nightly"] == 2
    assert (bank.first_second("initech"), bank.first_second("acme")) == (0, 1)


async def test_a_dead_letter_lets_its_key_continue_and_its_repair_says_so(bank):
    await bank.start(hold_key=False)
    bank.errors = {("acme", 0): [Permanent("closed")], ("globex", 1): [Permanent("closed")]}
    overtaken, _, last = await bank.send("acme", 0, 1, 2)
    _, newest = await bank.send("globex", 0, 1)
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 1, 2]
    listed = {work.run for work in await bank.client.list_undone(JOB)}
    assert listed == {overtaken.name, newest.name}
    (note,) = (await bank.client.repair_undone(JOB)).notes
    assert note.startswith(f"{overtaken.name}: later runs")
    assert last.name in note
    await bank.c.advance(MINUTE)
    assert (bank.numbers("acme"), bank.numbers("globex")) == ([0, 1, 2, 0], [0, 1, 1])


async def test_a_repair_does_not_take_evicted_runs_for_none(bank):
    await bank.start(keep_runs=2, hold_key=False)
    bank.errors["acme", 0] = [Permanent("closed")]
    await bank.send("acme", 0, 1)
    await bank.send("globex", 0, 1, 2, 3)
    await bank.c.advance(MINUTE)
    (note,) = (await bank.client.repair_undone(JOB, validate_only=True)).notes
    assert "may have already run" in note


@pytest.mark.slow
@pytest.mark.parametrize("follower", [JOB, "default/refund"])
@pytest.mark.parametrize("others_succeed", [True, False])
async def test_a_stuck_key_is_reported_once_with_advice_for_its_first_run(
    bank, follower, others_succeed
):
    await bank.start(max_attempts=1_000, retry_max="5m")
    await bank.define(follower, max_attempts=1_000, retry_max="5m")
    bank.errors["acme", 0] = [ConnectionError() for _ in range(1_000)]
    (first,) = await bank.send("acme", 0)
    await bank.send("acme", *range(1, 110), job=follower)
    for number in range(9):
        for job in {JOB, follower} if others_succeed else ():
            await bank.send("globex", number, job=job)
        await bank.c.advance(10 * MINUTE)
        assert bank.events or number < 3
    (event,) = bank.events
    assert event.incident.blocked_by == first.name
    (row,) = await bank.client.list_undone()
    assert (row.run, row.quiet) == (first.name, False)
    assert row.fix == event.incident.fix == f"tocsin job repair {JOB} --run {first.name}"
    bank.errors.clear()
    await bank.client.repair_undone(JOB, run=first.name)
    await bank.c.advance(HOUR)
    assert bank.numbers("acme")[-110:] == list(range(110))
    assert [each.kind for each in bank.events] == ["BLOCKED", "UNBLOCKED"]
    assert await bank.client.list_undone() == []


@pytest.mark.slow
async def test_a_long_line_that_moves_is_not_reported(bank):
    await bank.start()
    bank.seconds = 60
    await bank.send("acme", *range(120))
    for number in range(13):
        await bank.send("globex", number)
        await bank.c.advance(10 * MINUTE)
    assert (bank.numbers("acme"), bank.events) == (list(range(120)), [])


async def test_a_trigger_during_a_hold_waits_for_the_held_runs_of_another_job(bank):
    await bank.start()
    await bank.define("refund")
    await bank.send("acme", 0, delay="5s")
    await bank.client.pause_job(JOB, hold=True)
    await bank.c.advance(MINUTE)
    await bank.send("acme", 1, job="refund")
    await bank.send_despite_pause("acme", 2)
    await bank.send_despite_pause("globex", 0)
    await bank.c.advance(MINUTE)
    assert (bank.numbers("acme"), bank.numbers("globex")) == ([], [0])
    await bank.client.resume_job(JOB)
    await bank.c.advance(MINUTE)
    assert bank.numbers("acme") == [0, 1, 2]


async def test_after_an_edit_waiting_runs_take_their_order_from_their_triggers(bank):
    await bank.start(overlap="allow", concurrency_key="")
    await bank.send("acme", *range(20), delay="1m")
    assert (await bank.define()).job.warnings == ()
    await bank.c.advance(HOUR)
    assert (bank.numbers("acme"), bank.most) == (list(range(20)), {"acme": 1})


async def test_a_new_default_takes_only_the_runs_that_had_the_old_one(bank):
    def default(account):
        return {**PARAMS, "account": {"default": account}}

    await bank.start(params=default("acme"))
    bank.errors["acme", 0] = [ConnectionError()]
    await bank.send("acme", 0)
    await bank.client.trigger(JOB, params={"number": 1})
    await bank.send("acme", 2)
    await bank.c.advance(5 * SECOND)
    await bank.define(params=default("globex"))
    await bank.c.advance(5 * SECOND)
    assert (bank.numbers("acme"), bank.numbers("globex")) == ([0], [1])
    await bank.c.advance(HOUR)
    assert bank.numbers("acme") == [0, 0, 2]


async def test_a_raised_limit_applies_to_the_waiting_runs_of_each_key(bank):
    await bank.start(overlap="allow")
    bank.seconds = 600
    await bank.send("acme", 0, 1, 2)
    await bank.c.advance(SECOND)
    waiting = [run async for run in bank.client.list_runs(JOB, filter="state=PENDING")]
    reason = (await bank.client.get_run(waiting[0].name)).state_reason
    assert reason.startswith("concurrency key 'account-{{...}}'")  # Viewers may not read values.
    await bank.define(overlap="allow", max_per_key=3)
    await bank.c.advance(SECOND)
    assert bank.most == {"acme": 3}
    await bank.c.advance(HOUR)


@pytest.mark.parametrize(("limit", "policy"), [(1, "IN_ORDER"), (2, "ALLOW")])
async def test_a_key_implies_the_policy_that_an_older_client_sends_as_default(bank, limit, policy):
    await bank.client.apply_job(
        JOB, handler="post", params=PARAMS, concurrency_key=KEY, max_per_key=limit
    )
    edited = await bank.client.update_job(JOB, overlap_policy="DEFAULT", priority=9)
    assert edited.job.overlap_policy == policy


async def test_a_policy_that_ignores_the_keys_gets_a_warning(bank):
    (warning,) = (await bank.define(overlap="queue_all")).job.warnings
    assert "one run at a time, whatever their concurrency keys" in warning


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


async def test_a_declared_function_takes_its_key_from_an_argument(bank):
    worker, calls = Worker(app="bank"), []

    @worker.job(params=["account"], concurrency_key=KEY, overlap="in_order")
    async def post(account: str, cents: int):
        await bank.c.sleep(cents)
        calls.append((account, cents))

    await bank.c.serve(worker)
    await worker.sync_async()
    for account, cents in ("acme", 500), ("acme", 200), ("globex", 70):
        await post.trigger_async(account, cents)
    await bank.c.advance(20 * MINUTE)
    assert calls == [("globex", 70), ("acme", 500), ("acme", 200)]


@pytest.mark.parametrize("has_failover", [False, True])
async def test_a_retry_that_passed_a_held_parent_and_lost_its_turn_stops_nothing(
    bank, has_failover
):
    parts, worker = [], Worker()

    @worker.handler
    async def split(context):
        assert context.attempt > 1
        parts.append(context.part)

    await bank.c.serve(worker)
    await bank.start()
    await bank.client.apply_job(JOB, handler="split", parts=2, overlap="skip", retry_initial="1m")
    await bank.client.trigger(JOB)
    await bank.c.advance(5)
    await bank.client.pause_job(JOB, hold=True)
    await bank.define(hold_key=False)
    bank.errors = {("a", 1): [Permanent("no")], ("a", 2): [RuntimeError("not yet")]}
    failed = await bank.send_despite_pause("a", 1)
    await bank.send_despite_pause("a", 2)
    await bank.c.advance(5)
    assert bank.numbers("a") == [1, 2]

    await bank.client.resume_job(JOB)
    await bank.client.retry_runs([failed.name])
    if has_failover:
        await bank.c.kill_leader()
    await bank.c.advance("10m")
    assert len(parts) == 2
    assert bank.numbers("a") == [1, 2, 1, 2]
