"""What a cluster does with listed parts: repairs, alerts, holds, older workers and refusals."""

from datetime import UTC, datetime

import pytest

from tocsin import After, Cron, Job, Notify, Permanent, Snooze, Worker, _parts
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster

pytestmark = pytest.mark.slow

START = datetime(2027, 3, 1, 0, 59, tzinfo=UTC)
YEARLY = [Cron("0 1 1 3 *")]
LISTED = ["_list"]
LISTS = Job.json(command="true", parts_command="true")


class Billing:
    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.customers, self.broken = ["a", "b", "c"], set()
        self.seconds = {}  # that a part takes
        self.stuck = set()
        self.calls, self.keys = [], set()

    async def handle(self, ctx, payload):
        name = ctx.part or ctx.job.partition("/")[2]
        self.calls.append(name)
        self.keys.add(ctx.idempotency_key)
        await self.cluster.sleep(self.seconds.get(name, 1))
        if name in self.stuck:
            raise Snooze(1_200)
        if name in self.broken:
            raise Permanent("declined")

    async def list_parts(self, ctx):
        await self.handle(ctx, b"")
        return self.customers

    async def serve(self):
        worker = Worker(slots=8)
        worker.add_handler("h", self.handle, raw=True, parts=self.list_parts)
        await self.cluster.serve(worker)

    async def job(self, name, **options):
        await self.client.apply_job(Job(name=name, handler="h", **options))

    async def subscribe(self, *events):
        await self.client.apply_job(Job(name="ops", handler="none", notify=Notify(events)))

    async def events(self):
        return [run.event for run in await self.cluster.runs("ops")]

    async def advance(self, duration="2m"):
        """Returns what was called meanwhile."""
        await self.cluster.advance(duration)
        calls, self.calls = sorted(self.calls), []
        return calls

    async def repair(self, job):
        """Fixes the cause first. Returns the plan."""
        self.broken = set()
        return await self.client.repair_undone(job, from_time=START)


@pytest.fixture
async def unserved():
    async with Cluster.embedded(now=START) as cluster:
        yield Billing(cluster)


@pytest.fixture
async def b(unserved):
    await unserved.serve()
    return unserved


async def test_the_alert_names_the_failed_parts_and_a_repair_runs_only_those(b):
    await b.job("bill", parts=LISTED, schedules=YEARLY)
    await b.job("report", after=["bill"])
    await b.subscribe("DEAD_LETTER")
    b.broken, b.seconds = {"a", "c"}, {"c": 2}
    assert await b.advance() == ["_list", "a", "b", "c"]
    (event,) = await b.events()
    assert list(event.failed_parts) == ["a", "c"]
    assert "1 of 3 parts succeeded, 2 failed (a, c)" in event.error_message
    b.customers = ["d"]
    assert not (await b.repair("bill")).notes
    assert await b.advance() == ["a", "c", "report"]
    assert len(b.keys) == 5


@pytest.mark.parametrize("parts", [LISTED, ["a", "b", "c"]])
async def test_a_plan_warns_of_a_follower_of_any_end_and_refuses_other_parts(b, parts):
    await b.job("load", schedules=YEARLY)
    await b.job("bill", parts=parts, after=[After("load", "ANY")])
    await b.job("mail", parts=parts, schedules=YEARLY)
    b.broken = {"load", "c"}
    await b.advance()
    await b.job("mail", parts=["a", "c"], schedules=YEARLY)
    before, b.keys = b.keys, set()
    assert "runs again" in (await b.repair("load")).notes[0]
    assert "a" in await b.advance()
    assert not any("@" in key for key in before & b.keys)
    assert [step.action for step in (await b.repair("mail")).steps] == ["refuse"]
    assert await b.advance() == []


@pytest.mark.parametrize("when", [{"schedules": YEARLY}, {"after": ["load"]}])
async def test_a_repair_runs_only_the_failed_part_once_the_list_is_erased(b, when):
    await b.job("load", schedules=YEARLY)
    await b.job("bill", parts=LISTED, **when)
    b.broken = {"c"}
    await b.advance("40d")
    await b.job("other")  # Only a log entry erases.
    assert (await b.cluster.runs("bill"))[0].erased
    b.broken = set()
    assert (await b.repair("bill")).run_count == 1
    assert await b.advance() == ["c"]


async def test_tolerance_never_excuses_the_listing(b):
    await b.job("bill", parts=LISTED, schedules=YEARLY, tolerate=5)
    await b.subscribe("DEAD_LETTER", "SUCCEEDED")
    b.broken = {"_list"}
    assert await b.advance() == ["_list"]
    (event,) = await b.events()
    assert event.error_message.startswith("no parts were listed")
    assert event.error_message.endswith("declined")


@pytest.mark.parametrize("remedy", ["fix the source", "lower min_parts"])
async def test_a_list_below_min_parts_is_retried_and_then_reported(b, remedy):
    await b.job("bill", parts=LISTED, schedules=YEARLY, min_parts=4)
    await b.job("report", after=["bill"])
    await b.subscribe("DEAD_LETTER")
    assert await b.advance("10m") == ["_list"] * 3
    (event,) = await b.events()
    assert "found 3 parts, but min_parts is 4" in event.error_message
    if remedy == "fix the source":
        b.customers.append("d")
        await b.client.repair_undone("bill")
    else:
        await b.job("bill", parts=LISTED, schedules=YEARLY, min_parts=3)
        await b.client.retry_runs([event.run], current_definition=True)
    assert await b.advance() == ["_list", *b.customers, "report"]


async def test_listings_that_succeed_do_not_hide_parts_that_never_end(b):
    await b.job("bill", parts=LISTED, schedules=[Cron("*/10 * * * *")], overlap_policy="ALLOW")
    b.customers = ["a"]
    await b.advance("45m")
    await b.subscribe("BLOCKED", "UNBLOCKED", "SUCCEEDED")
    b.stuck = {"a"}
    assert (await b.advance("1h")).count("_list") == 6
    assert [event.kind for event in await b.events()] == ["BLOCKED"]


async def test_only_skips_the_listing_and_the_report(b):
    await b.job("bill", parts=LISTED, min_parts=3)
    await b.job("report", after=["bill"])
    run = await b.client.trigger("bill", only=["z", "y"])
    assert await b.advance() == ["y", "z"]
    assert (await run.wait()).state_reason == "partial run: 2 of 2 parts succeeded"
    for name in "_list", "a@b":
        with pytest.raises(InvalidArgument, match="only"):
            await b.client.trigger("bill", only=[name])


async def test_skipping_held_work_includes_parts_that_are_being_listed(b):
    await b.job("bill", parts=LISTED, schedules=YEARLY)
    b.seconds = {"_list": 10}
    await b.advance(62)
    await b.client.pause_job("bill", hold=True)
    await b.client.resume_job("bill", skip=True)
    assert await b.advance() == []
    assert (await b.cluster.runs("bill"))[0].state == "CANCELLED"


async def test_an_older_worker_gets_no_child_and_the_job_says_why(unserved, monkeypatch):
    b = unserved
    with monkeypatch.context() as older:
        older.setattr(_parts, "FEATURE", "unknown")
        await b.serve()
    await b.job("bill", parts=LISTED, overlap_policy="ALLOW")
    run = await b.client.trigger("bill")
    await b.client.trigger("bill", only=["z"])
    assert await b.advance() == []
    why = "can list its parts; they may have older code"
    assert why in (await b.client.get_run(f"{run.name}@_list")).state_reason
    assert why in (await b.client.get_run(run.name)).state_reason
    assert why in str(await b.client.get_job("bill"))
    await b.serve()
    assert await b.advance() == ["_list", "a", "b", "c", "z"]


async def test_definitions_and_triggers_that_cannot_list_are_refused(unserved):
    client = unserved.client
    listed = {"handler": "shell", "parts": LISTED, "payload": LISTS}
    plain = {"handler": "shell", "payload": Job.json(command="true")}
    await client.apply_jobs([Job(name="listed", **listed), Job(name="plain", **plain)])
    for fields, words in [
        (listed | {"parts": ["a", "_list"]}, "the only name"),
        (listed | {"each_host": True}, "either parts or each_host"),
        (listed | {"min_parts": 10_001}, "0 to 10000"),
        (plain | {"min_parts": 1}, "only with listed parts"),
        (plain | {"parts": 4, "min_parts": 1}, "only with listed parts"),
        (listed | {"overlap_policy": "PER_KEY"}, "per_key"),
        (listed | {"handler": "kubernetes"}, "cannot list"),
        (listed | {"handler": "celery"}, "cannot list"),
        (listed | {"handler": "http"}, "need parts_url"),
        (listed | plain, "need parts_command"),
        (plain | {"payload": LISTS}, "only with listed parts"),
    ]:
        with pytest.raises(InvalidArgument, match=words):
            await client.create_job(Job(name="bad", **fields))
        (result,) = await client.apply_jobs([Job(name="bad", **fields)], check=False)
        assert words in str(result)
    for job, payload in ("listed", plain["payload"]), ("plain", LISTS):
        with pytest.raises(InvalidArgument, match="parts_command"):
            await client.trigger(job, payload=payload)
