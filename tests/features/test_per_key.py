"""`overlap: per_key`."""

from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, NOW
from tocsin import After, InvalidArgument, Job, Notify, Snooze, Worker
from tocsin.client import _triggered
from tocsin.testing import Cluster

JOB, MINUTE = "default/push", timedelta(minutes=1)


class Target:
    """What a job writes to. A write takes a minute, and fails if it began while this was down."""

    def __init__(self, cluster):
        self.c, self.is_down, self.writes = cluster, False, []
        self.error = ConnectionError

    async def start(self, overlap="per_key", **fields):
        worker = Worker(slots=8)

        @worker.handler("push", raw=True)
        async def push(context, payload):
            was_down = self.is_down
            await self.c.sleep(60)
            if was_down:
                raise self.error
            self.writes.append((payload.decode(), round((self.c.now - NOW) / MINUTE)))

        await self.c.serve(worker)
        await self.define(overlap, **fields)

    async def define(self, overlap, **fields):
        fields = {"max_attempts": 9, "retry_initial": "10m", **fields}
        await self.c.client.apply_job(JOB, handler="push", overlap=overlap, **fields)

    async def send(self, text, key="v1", **options):
        run = await self.c.client.trigger(JOB, payload=text.encode(), key=key, **options)
        await self.c.advance(timedelta(seconds=1))
        return run

    async def fail_once(self, key="v1", minutes=2):
        self.is_down = True
        run = await self.send("old", key)
        await self.c.advance(minutes * MINUTE)
        self.is_down = False
        return run

    async def written(self):
        await self.c.advance(HOUR)
        return [text for text, _ in self.writes]


@pytest.fixture
async def target():
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        yield Target(c)


@pytest.mark.parametrize("keep_existing", [False, True])
@pytest.mark.parametrize(("minutes", "attempts"), [(2, 9), (0, 9), (0, 1)])
async def test_a_new_input_supersedes_a_failing_one(target, keep_existing, minutes, attempts):
    await target.start(max_attempts=attempts)
    client = target.c.client
    await client.apply_job(Job(name="next", handler="x", after=[After(JOB, "ANY")]))
    await client.apply_job(Job(name="page", handler="x", notify=Notify(jobs=[JOB])))
    old = await target.fail_once(minutes=minutes)
    new = await target.send("new", keep_existing=keep_existing)
    await target.c.kill_leader()
    assert await target.written() == ["new"]
    assert new.idempotency_key != old.idempotency_key
    old = await client.get_run(old.name)
    assert (old.state, old.superseded, len(old.attempts)) == ("CANCELLED", True, 1)
    assert [run.upstream async for run in client.list_runs("default/next")] == [new.name]
    assert [run async for run in client.list_runs("default/page")] == []
    (refused,) = await client.retry_runs([old.name], check=False)
    assert refused.reason == "RUN_SUPERSEDED"


@pytest.mark.parametrize("minutes", [0, 2])
async def test_a_new_input_supersedes_one_that_snoozes(target, minutes):
    target.error = Snooze("10m")
    await target.start()
    await target.fail_once(minutes=minutes)
    await target.send("new")
    assert await target.written() == ["new"]


async def test_keys_run_side_by_side_and_each_takes_turns(target):
    await target.start()
    await target.c.client.apply_job(Job(name="next", handler="x", after=[JOB]))
    for text in "a1", "b1", "-1", "a2", "-2", "a3", "-3":
        run = await target.send(text, text[0].strip("-") or None)
    assert "without a key take turns" in (await target.c.client.get_run(run.name)).state_reason
    await target.written()
    assert dict(target.writes) == {"a1": 1, "b1": 1, "-1": 1, "a3": 2, "-2": 2, "-3": 3}
    assert (await target.c.client.get_job("next")).active_run_count == 6


async def test_a_run_without_a_key_keeps_its_turn_through_a_retry(target):
    await target.start()
    await target.fail_once(None)
    await target.send("second", None)
    await target.send("keyed")
    assert await target.written() == ["keyed", "old", "second"]


async def test_a_trigger_during_a_hold_passes_a_held_retry(target):
    await target.start()
    await target.fail_once(None)
    await target.c.client.pause_job(JOB, hold=True)
    await target.send("test", None, ignore_pause=True)
    assert await target.written() == ["test"]
    await target.c.client.resume_job(JOB)
    assert await target.written() == ["test", "old"]


async def test_an_edit_to_per_key_ends_the_retries_that_allow_has_left(target):
    await target.start("allow")
    await target.fail_once()
    await target.fail_once()
    await target.define("per_key")
    await target.send("new")
    assert await target.written() == ["new"]


async def test_with_allow_the_client_warns_once_of_a_waiting_retry(target, caplog):
    _triggered._warn_of_retry.cache_clear()
    await target.start("allow")
    assert not (await target.fail_once()).overtakes_retry
    assert not (await target.send("other", "v2")).overtakes_retry
    for _ in range(2):
        assert (await target.send("new")).overtakes_retry
    assert caplog.text.count("set overlap: per_key") == 1
    assert await target.written() == ["other", "new", "new", "old"]


async def test_parts_are_refused(target):
    with pytest.raises(InvalidArgument, match="per_key cannot have parts"):
        await target.define("per_key", parts=2)
