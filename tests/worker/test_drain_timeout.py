"""`drain_timeout`: its values, the kinds of handler that it stops, and polls that return early."""

import asyncio
import threading
from datetime import timedelta

import pytest

from tests.support.async_waiting import until
from tests.support.http_jobs import LOCAL
from tests.support.http_site import reply, site
from tocsin import Job, RetryPolicy, RunState, Worker
from tocsin.errors import ConfigError
from tocsin.testing import Cluster
from tocsin.worker._capture._secrets import Secrets
from tocsin.workers import _http_outcome
from tocsin.workers.http import create_http_worker
from tocsin.workers.http_payload import HttpPayload

__all__ = ["site"]


@pytest.mark.parametrize("value", ["25", "", "-1s", "31d", "9" * 30 + "d", 25, timedelta(-1)])
def test_an_invalid_value_is_refused(value):
    with pytest.raises(ValueError, match=r"drain_timeout is .*such as 25s, from 0s to 30d"):
        Worker(drain_timeout=value)


async def test_an_invalid_variable_is_named(kit, monkeypatch):
    monkeypatch.setenv("TOCSIN_DRAIN_TIMEOUT", "25")
    worker = Worker([(await kit.node()).address])
    worker.add_handler("work", lambda ctx: None)
    with pytest.raises(ConfigError, match="TOCSIN_DRAIN_TIMEOUT is '25'"):
        await worker.serve()


@pytest.mark.parametrize(("argument", "variable"), [("2s", "1h"), (None, "2s")])
async def test_threads_and_async_handlers_finish_or_are_stopped(argument, variable, monkeypatch):
    monkeypatch.setenv("TOCSIN_DRAIN_TIMEOUT", variable)
    started, finish = set(), threading.Event()

    def thread(ctx):
        stopped = threading.Event()
        ctx.on_stop(lambda _: stopped.set())
        started.add(ctx.run)
        stopped.wait()
        ctx.check()

    async def task(ctx):
        started.add(ctx.run)
        await asyncio.Event().wait()

    def quick(ctx):
        started.add(ctx.run)
        finish.wait()

    def crashes(ctx):
        quick(ctx)
        raise KeyError

    async with Cluster.embedded() as cluster:
        worker, runs = Worker(drain_timeout=argument), []
        for each in (thread, task, quick, crashes):
            worker.add_handler(name := each.__name__, each)
            once = RetryPolicy(max_attempts=1)
            job = Job(name=name, handler=name, retry_policy=once, uncounted_drains=1)
            await cluster.client.apply_job(job)
            runs.append((await cluster.client.trigger(name)).name)
        await cluster.serve(worker)
        await until(lambda: len(started) == 4)
        worker.drain()
        finish.set()
        await until(lambda: len(worker._session.running()) == 2)
        await cluster.advance(1.5, while_running=True)
        assert len(worker._session.running()) == 2
        await cluster.advance(1, while_running=True)
        await until(cluster._served[0][2].done)
        found = [await cluster.client.get_run(name) for name in runs]
    assert [(run.state, run.attempts[0].error and run.attempts[0].error.kind) for run in found] == [
        *[(RunState.RETRY_WAIT, "draining")] * 2,
        (RunState.SUCCEEDED, None),
        (RunState.FAILED, "KeyError"),
    ]


async def test_a_poll_returns_early_only_if_another_attempt_can_resume_it(site, monkeypatch):
    waiting, real = set(), _http_outcome._sleep
    monkeypatch.setattr(_http_outcome, "_sleep", lambda c, s: waiting.add(c.job) or real(c, s))
    site.answers["/"] = reply(202, Location="/status")
    untrusted = site.url.replace("127.0.0.1", "localhost").rstrip("/")
    site.answers["/secret"] = reply(202, Location=f"{untrusted}/hunter2")
    site.default = reply(200)
    payload = {"url": site.url, "method": "POST", "poll_until": 200, "poll_interval_s": 300}
    unsaved = payload | {"url": f"{site.url.rstrip('/')}/secret", "secret_headers": {"X": "key"}}
    once, twice = RetryPolicy(max_attempts=1), RetryPolicy(max_attempts=2)
    jobs = {
        "uncounted": (payload, once, 1),
        "counted": (payload, twice, 0),
        "last": (payload, once, 0),
        "refused": (payload, RetryPolicy(max_attempts=2, non_retryable_errors=("draining",)), 1),
        "unsaved": (unsaved, twice, 1),
    }
    monkeypatch.setattr(Secrets, "get", lambda *_: "hunter2")
    async with Cluster.embedded() as cluster:
        client, runs = cluster.client, {}
        for name, (keys, policy, drains) in jobs.items():
            data = HttpPayload(**keys).to_json_bytes()
            fields = {"payload": data, "retry_policy": policy, "uncounted_drains": drains}
            await client.apply_job(Job(name=name, handler="http", **fields))
            runs[name] = (await client.trigger(name)).name

        async def serve(timeout):
            worker = create_http_worker(policy=LOCAL)
            worker.drain_timeout = timeout
            await cluster.serve(worker)
            return worker

        worker = await serve("1m")
        await until(lambda: len(waiting) == len(jobs))
        worker.drain()
        await until(lambda: len(worker._session.running()) == 3)
        await cluster.advance(1, while_running=True)
        assert set(worker._session.running()) == {runs["last"], runs["refused"], runs["unsaved"]}
        # In this order, the racing clock cannot outrun the start of a handler's thread.
        await cluster.advance(30, while_running=True)
        await serve(None)
        for name in ("uncounted", "counted"):
            run = await client.wait_run(runs[name], 30)
            assert (run.state, run.attempts[0].error.kind) == (RunState.SUCCEEDED, "draining")
    assert [method for method, *_ in site.requests].count("POST") == len(jobs)


@pytest.mark.parametrize(("timeout", "stored"), [(None, True), ("1h", False), ("1h", True)])
async def test_a_poll_that_begins_during_a_drain(kit, site, monkeypatch, timeout, stored):
    """It returns at once, but not without the option or while the cluster refuses checkpoints."""
    site.answers["/"], site.default = reply(202, Location="/status"), reply(200)
    node = await kit.node()
    worker = create_http_worker([node.address], policy=LOCAL)
    worker.drain_timeout = timeout
    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    payload = HttpPayload(url=site.url, poll_until=200, poll_interval_s=1).to_json_bytes()
    item = kit.item("a/job/1", 1, "http", payload=payload)
    item.retried_after_drain = True
    stream.assign(item)
    seq = (await stream.frame("checkpoints")).seq
    worker.drain()
    await stream.frame("drain")
    answer = {"items": [{"lease": item.lease}]}
    stream.send(
        checkpoint_acks={"seq": seq, **(answer if stored else {"over_quota": answer["items"]})}
    )
    report = await stream.report("a/job/1", 1)
    assert report.error.kind == ("draining" if timeout and stored else "")
