"""Moving a delayed run, or starting it now."""

import json
from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, JOB, NOW, serve
from tocsin import FailedPrecondition, InvalidArgument, Job, NotFound, RunState, Trigger, Worker
from tocsin.testing import Cluster
from tocsin_node.leader import start_deadlines

MINUTE = timedelta(minutes=1)


@pytest.mark.parametrize("parts", [0, 2])
async def test_a_run_starts_once_at_its_new_time(parts):
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        starts = await serve(c)
        fields = {"parts": parts} if parts else {"start_deadline": MINUTE}
        await c.client.apply_job(Job(name=JOB, handler="h", **fields))
        later, sooner, now = [await c.client.trigger(JOB, delay="2h") for _ in range(3)]
        moved = await c.client.reschedule_run(later.name, at=NOW + 3 * HOUR)
        assert (moved.name, moved.due_time) == (later.name, NOW + 3 * HOUR)
        await c.client.reschedule_run(sooner.name, delay="1h")
        await c.client.reschedule_run(now.name, delay=0)
        await c.advance(90 * MINUTE)
        await c.kill_leader()
        await c.advance(2 * HOUR)
        found = [(name.partition("@")[0], round((at - NOW) / MINUTE)) for name, at in starts]
        expected = [(now.name, 0), (sooner.name, 60), (later.name, 180)]
        assert found == [each for each in expected for _ in range(parts or 1)]


async def test_a_due_run_can_be_put_off_and_a_hold_still_applies():
    async with Cluster.embedded(now=NOW) as c:
        await c.client.apply_job(Job(name=JOB, handler="h"))
        run = await c.client.trigger(JOB)
        await c.client.reschedule_run(run.name, delay="1h")
        starts = await serve(c)
        await c.advance(MINUTE)
        await c.client.pause_job(JOB, hold=True)
        assert "held" in (await c.client.reschedule_run(run.name, delay=0)).state_reason
        await c.advance(2 * HOUR)
        assert starts == []


async def test_the_debounce_of_the_guide_triggers_again_once_the_run_has_started():
    worker, calls = Worker(app="shop"), []
    async with Cluster.embedded(now=NOW) as c:

        @worker.job
        async def reindex(shop: int):
            calls.append(round((c.now - NOW) / MINUTE))
            await c.sleep(120)

        await c.serve(worker)
        await worker.sync_async()
        job = reindex.using(c.client, delay="5m")
        run = await job.using(request_id="first").trigger_async(1)
        await c.advance(4 * MINUTE)
        assert (await job.reschedule_async("first", delay="5m")).name == run.name
        for minutes, reason in (6, "RUN_STARTED"), (2, "RUN_FINISHED"):
            await c.advance(minutes * MINUTE)
            with pytest.raises(FailedPrecondition) as caught:
                await job.reschedule_async(run.name, delay="5m")
            assert caught.value.reason == reason
        await job.trigger_async(1)
        await c.advance(HOUR)
        assert calls == [9, 17]
        with pytest.raises(ValueError, match="is not a run of default/reindex"):
            await job.reschedule_async("default/other/manual-first", delay=0)


async def test_bad_requests_change_nothing():
    async with Cluster.embedded(now=NOW) as c:
        await c.client.apply_job(Job(name=JOB, handler="h"))
        run = await c.client.trigger(JOB, delay="1h", request_id="order-7")
        for error, when in [
            (ValueError, {}),
            (ValueError, {"at": NOW, "delay": 1}),
            (ValueError, {"at": NOW.replace(tzinfo=None)}),
            (InvalidArgument, {"delay": "367d"}),
            (InvalidArgument, {"delay": -1}),
            (InvalidArgument, {"at": NOW + timedelta(days=367)}),
            (InvalidArgument, {"delay": 1, "request_id": "order-7"}),
        ]:
            with pytest.raises(error):
                await c.client.reschedule_run(run.name, **when)
        with pytest.raises(NotFound):
            await c.client.reschedule_run(f"{JOB}/manual-other", delay=0)
        assert (await c.client.get_run(run.name)).due_time == NOW + HOUR


@pytest.mark.parametrize("options", [{}, {"delay": "2h"}, {"args": {"order": 7}}])
async def test_a_reused_request_id_names_the_other_run(options):
    async with Cluster.embedded() as c:
        for name in "invoice", "remind":
            await c.client.apply_job(Job(name=name, handler="h"))
        await c.client.trigger("invoice", request_id="order-7")
        with pytest.raises(InvalidArgument, match="default/invoice/manual-order-7"):
            await c.client.trigger("remind", request_id="order-7", **options)


@pytest.mark.parametrize("way", ["function", "delayed", "batch", "args"])
async def test_a_retry_combines_the_triggers_arguments_with_the_jobs_present_ones(way):
    def remind(order_id: int, channel: str, tone: str, lang: str = ""): ...

    async with Cluster.embedded() as c:
        old = Worker(app="shop")
        job = old.job(args={"channel": "fax", "tone": "kind"})(remind).using(c.client)
        await old.sync_async(c.client)
        if way == "args":
            run = await c.client.trigger(job.name, args={"order_id": 7, "tone": "kind"})
        elif way == "batch":
            (run,) = await c.client.trigger_many([Trigger(job.name, job.payload(7, tone="kind"))])
        else:
            job = job.using(delay="1h") if way == "delayed" else job
            run = await job.trigger_async(7, tone="kind")
        new = Worker(app="shop")
        new.job(args={"channel": "mail", "tone": "curt", "lang": "de"})(remind)
        await new.sync_async(c.client)
        await c.client.cancel_runs([run.name])
        await c.client.retry_runs([run.name], current_definition=True)
        retried = await c.client.get_run(run.name)
        assert (retried.state, retried.due_time) == (RunState.PENDING, run.due_time)
        expected = {"order_id": 7, "channel": "mail", "tone": "kind", "lang": "de"}
        assert json.loads(retried.payload) == expected


@pytest.mark.parametrize("moves", range(1, 5))
async def test_a_run_that_is_moved_forward_misses_its_earlier_start_deadline(monkeypatch, moves):
    monkeypatch.setattr(start_deadlines, "BATCH_MAX", 1)  # the timers are compacted sooner
    async with Cluster.embedded(now=NOW) as c:
        await c.client.apply_job(Job(name=JOB, handler="h", start_deadline=MINUTE))
        run = await c.client.trigger(JOB, delay="9h")
        for hours in range(moves, 0, -1):
            await c.client.reschedule_run(run.name, delay=hours * HOUR)
        await c.advance(HOUR + 2 * MINUTE)
        assert (await c.client.get_run(run.name)).state is RunState.CANCELLED
