"""The JavaScript worker with handlers that throw, return nonsense or never end."""

import asyncio
import contextlib
import os
import signal
from datetime import timedelta

import grpc
import pytest

from tests.support.async_waiting import until
from tests.support.javascript import PATIENCE_S, example_worker, needs_node
from tests.support.web_cluster import web_cluster
from tocsin import RetryPolicy
from tocsin._transport.cluster_file import endpoints

pytestmark = needs_node

HANDLERS = r"""
function connect() { return Object.assign(new Error('refused'), { password: 'hunter2' }); }
const cycle = new Error('again');
cycle.cause = cycle;
module.exports = {
  cause() { throw new TypeError('fetch failed', { cause: new AggregateError([connect()]) }); },
  long() { throw new Error('é'.repeat(5e6)); },
  cycle() { throw cycle; },
  bare() { throw Object.create(null); },
  nothing() { throw null; },
  surrogate() { throw { name: 7, message: '\ud83d' }; },
  bigint: () => ({ count: 1n }),
  circular: () => cycle,
  callable: () => connect,
  huge: () => 'x'.repeat(5e6),
  unawaited() { Promise.reject(connect()); return new Promise((done) => setTimeout(done, 50)); },
  late() { setTimeout(() => Promise.reject(connect())); },
  listening() { process.on('unhandledRejection', () => {}); return module.exports.unawaited(); },
  bystander: () => new Promise((done) => process.once('SIGUSR2', done)),
  hang: () => new Promise(() => {}),
  obey: (_, { signal }) => new Promise((_, fail) => { signal.onabort = fail; }),
};
"""


class Site:
    def __init__(self, client, process, lines):
        self.client, self.process, self.lines, self.events = client, process, lines, []

    async def start(self, handler, attempts=1, **job):
        retry = RetryPolicy(max_attempts=attempts, initial_backoff=timedelta(milliseconds=1))
        await self.client.apply_job(
            handler=handler,
            retry_policy=retry,
            overlap_policy="ALLOW",
            lease_duration=timedelta(seconds=5),
            **job,
        )
        run = await self.client.trigger(handler)
        await self.event("started", run.name)
        return run

    async def event(self, kind, value):
        while not (found := [each for each in self.events if each.get(kind) == value]):
            self.events.append(await anext(self.lines))
        return found[0]


@contextlib.asynccontextmanager
async def serving(folder, *options):
    (handlers := folder / "handlers.cjs").write_text(HANDLERS)
    async with asyncio.timeout(PATIENCE_S), web_cluster(folder, web=False) as cluster:
        addresses = dict(endpoints(str(cluster.config.path)).api).values()
        env = {"PATH": os.environ["PATH"]}
        async with example_worker(addresses, env, "--handlers", handlers, *options) as worker:
            yield Site(cluster.client, *worker)


async def test_an_error_keeps_its_stack_and_causes_but_no_other_property(tmp_path):
    async with serving(tmp_path) as site:
        run = await (await site.start("cause")).wait()
        (attempt,) = (await site.client.get_run(run.name)).attempts
        assert str(attempt.error) == "TypeError: fetch failed: refused"
        assert "Caused by: Error: refused\n    at connect" in attempt.details.traceback
        assert "hunter2" not in attempt.details.traceback
        assert (await site.event("failed", run.name))["traceback"] == attempt.details.traceback

        run = await (await site.start("long")).wait()
        assert "handlers.cjs" in (await site.client.get_run(run.name)).attempts[0].details.traceback


async def test_any_thrown_value_fails_its_attempt_and_is_retried(tmp_path):
    async with serving(tmp_path) as site:
        for handler in "bare", "cycle", "nothing", "surrogate":
            run = await (await site.start(handler, attempts=2)).wait()
            assert [each.outcome for each in run.attempts] == ["FAILED"] * 2, handler


@pytest.mark.parametrize(("handler", "error"), [("unawaited", "Error: refused"), ("late", "None")])
async def test_an_unhandled_rejection_lets_other_attempts_finish(tmp_path, handler, error):
    async with serving(tmp_path) as site:
        other = await site.start("bystander")
        run = await (await site.start(handler)).wait()
        assert str(run.attempts[0].error) == error
        assert "at connect" in (await site.event("unhandled", run.name))["traceback"]
        assert "hunter2" not in str(site.events)
        site.process.send_signal(signal.SIGUSR2)
        await other.wait(check=True)
        assert await site.process.wait() == 1


async def test_an_application_can_handle_rejections_itself(tmp_path):
    async with serving(tmp_path) as site:
        for _ in range(2):
            await (await site.start("listening")).wait(check=True)


async def test_a_refused_worker_prints_the_reason_without_a_stack(capfd):
    server = grpc.aio.server()  # It has no services.
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with example_worker([address], {"PATH": os.environ["PATH"]}) as (process, _):
            assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 1
    finally:
        await server.stop(None)
    printed = capfd.readouterr().err
    assert "grpc-js" not in printed
    assert "error: 12 UNIMPLEMENTED" in printed


async def test_work_whose_result_cannot_be_stored_is_not_repeated(tmp_path):
    kinds = dict.fromkeys(("bigint", "circular", "callable"), "result-invalid")
    async with serving(tmp_path) as site:
        for handler, kind in (kinds | {"huge": "result-too-large"}).items():
            run = await (await site.start(handler, attempts=2)).wait()
            assert [each.error.kind for each in run.attempts] == [kind], handler


@pytest.mark.parametrize("end", ["every slot", "SIGTERM"])
async def test_a_stuck_handler_is_reported_and_does_not_keep_the_worker(tmp_path, monkeypatch, end):
    monkeypatch.setattr("tocsin_node.leader.leases.RENEWAL_GRACE_MS", 1_000)
    async with serving(tmp_path, "--slots=2") as site:
        run = await (await site.start("hang", attempt_timeout=timedelta(seconds=1))).wait()
        assert str(run.attempts[0].error).startswith("stuck: the attempt timed out, but")

        async def is_listed():
            return [(w.stuck, w.draining) for w in await site.client.list_workers()] == [(1, False)]

        await until(is_listed, every_s=0.2)
        if end == "SIGTERM":
            site.process.terminate()
        else:
            await site.start("hang", attempt_timeout=timedelta(seconds=1))
        assert await site.process.wait() == (0 if end == "SIGTERM" else 1)


@pytest.mark.parametrize("options", [["--drain-timeout=500ms"], []])
async def test_a_drain_timeout_or_second_signal_ends_every_handler(tmp_path, options):
    async with serving(tmp_path, *options) as site:
        runs = [await site.start(handler) for handler in ("obey", "hang")]
        site.process.terminate()
        await site.event("draining", "SIGTERM")
        if not options:
            await asyncio.sleep(0.2)  # Closer signals count as one.
            site.process.send_signal(signal.SIGINT)
        assert await site.process.wait() == 0
        attempts = [(await run.wait()).attempts[0] for run in runs]
        assert [(each.outcome, each.error.kind) for each in attempts] == [
            ("FAILED", "draining"),
            ("LEASE_EXPIRED", "draining"),
        ]
