"""The JavaScript worker with handlers that throw, return nonsense or never end."""

import asyncio
import contextlib
import json
import os
import re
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

UNCERTAIN = "uncaught-error: an uncaught error may belong to another attempt: Error: refused"

HANDLERS = r"""
function connect() { return Object.assign(new Error('refused'), { password: 'hunter2' }); }
const fs = require('node:fs');
const { setTimeout: sleep } = require('node:timers/promises');
const { once } = require('node:events');
const { exit } = process;
const callbacks = []; // as in a pool, they run in the context that opened it
const forever = new Promise(() => {});
const aborted = (signal) => new Promise((done) => signal.addEventListener('abort', done));
const cycle = new Error('again');
cycle.cause = cycle;
module.exports = {
  cause() { throw new TypeError('fetch failed', { cause: new AggregateError([connect()]) }); },
  async disposes() {
    await using db = { async [Symbol.asyncDispose]() { throw new Error('rollback failed'); } };
    throw new Error('card declined');
  },
  long() { throw new Error('é'.repeat(5e6)); },
  cycle() { throw cycle; },
  bare() { throw Object.create(null); },
  nothing() { throw null; },
  surrogate() { throw { name: 7, message: '\ud83d' }; },
  circular: () => cycle,
  callable: () => connect,
  async *generates() {},
  maps: () => ['ada'].map(async () => { await module.exports.bystander(); throw connect(); }),
  huge: () => 'x'.repeat(5e6),
  unawaited() { Promise.reject(connect()); return new Promise((done) => setTimeout(done, 50)); },
  late() { setImmediate(() => setImmediate(() => Promise.reject(connect()))); return 'sent'; },
  later() { module.exports.bystander().then(() => { throw connect(); }); return 'sent'; },
  leaks(_, { log }) {
    const { DB_PASSWORD: password, REGION: region } = process.env;
    log(region, password);
    for (const character of `mysql://u:hunter2@db ${password}`) process.stderr.write(character);
    throw new Error(`${password} for redis://:hunter2@cache`);
  },
  listening() { process.on('unhandledRejection', () => {}); return module.exports.unawaited(); },
  bystander: () => new Promise((done) => process.once('SIGUSR2', done)),
  hang: () => new Promise(() => {}),
  obey: (_, { signal }) => new Promise((_, fail) => { signal.onabort = fail; }),
  async forgetful() { (async () => { throw connect(); })(); },
  callback(_, { signal, log }) {
    log('before');
    setTimeout(() => { throw connect(); });
    return sleep(1e6, null, { signal });
  },
  pipe(_, { log }) { log('before'); fs.createReadStream('missing.csv'); return forever; },
  exits(_, { log }) { log('before'); try { exit(0); log('after'); } catch {} },
  exits_later(_, { signal, log }) {
    log('before');
    sleep(1).then(() => process.exit(3));
    return aborted(signal);
  },
  reporter(input, context) {
    process.on('uncaughtException', () => {
      if (process.listenerCount('uncaughtException') === 1) process.exit(1);
    });
    return module.exports.callback(input, context);
  },
  catching() {
    setTimeout(() => { throw connect(); });
    return new Promise((done) => process.once('uncaughtException', done));
  },
  async polls(_, { signal }) { while (!signal.aborted) await sleep(10); return 'half'; },
  async finishes(_, { signal, finished }) { while (!signal.aborted) await sleep(10); finished(); },
  async unaware(_, { signal }) { if (!signal.aborted) await module.exports.bystander(); },
  listens: (_, { signal }) => aborted(signal),
  sleeps: (_, { signal }) => sleep(1e6, null, { signal }).catch(() => {}),
  derives: (_, { signal }) => module.exports.sleeps(_, { signal: AbortSignal.any([signal]) }),
  async fetches(_, { signal }) {
    const silent = require('node:net').createServer().listen(0, '127.0.0.1');
    await once(silent, 'listening');
    await fetch(`http://127.0.0.1:${silent.address().port}`, { signal }).catch(() => {});
  },
  async reasons(_, { signal }) { while (!signal.reason) await sleep(10); },
  async opens() { setInterval(() => callbacks.shift()?.(), 10); },
  async shares(_, { signal }) { module.exports.opens(); await sleep(1e6, null, { signal }); },
  borrows() { callbacks.push(() => JSON.parse('<html>')); return forever; },
  async catches(_, { signal }) {
    try { for (;;) await sleep(10, signal.throwIfAborted()); } catch {}
  },
  async cleans(_, context) { await module.exports.catches(_, context); context.finished(); },
  ids(input, { log }) { log('%j', input); return [typeof input.id, input]; },
};
"""


class Site:
    def __init__(self, cluster, process, lines):
        self.cluster, self.client = cluster, cluster.client
        self.process, self.lines, self.events = process, lines, []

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

    async def attempt(self, run):
        """The only attempt of a run, once that has ended."""
        await run.wait()
        (attempt,) = (await self.client.get_run(run.name)).attempts
        return attempt

    async def event(self, kind, value):
        while not (found := [each for each in self.events if each.get(kind) == value]):
            self.events.append(await anext(self.lines))
        return found[0]


@contextlib.asynccontextmanager
async def serving(folder, *options, web=False):
    (handlers := folder / "handlers.cjs").write_text(HANDLERS)
    async with asyncio.timeout(PATIENCE_S), web_cluster(folder, web=web) as cluster:
        addresses = dict(endpoints(str(cluster.config.path)).api).values()
        env = {"PATH": os.environ["PATH"], "DB_PASSWORD": "Zq7made0up3", "REGION": "eu-central-1"}
        async with example_worker(addresses, env, "--handlers", handlers, *options) as worker:
            yield Site(cluster, *worker)


async def test_an_error_keeps_its_stack_and_causes_but_no_other_property(tmp_path):
    async with serving(tmp_path) as site:
        run = await (await site.start("cause")).wait()
        (attempt,) = (await site.client.get_run(run.name)).attempts
        assert str(attempt.error) == "TypeError: fetch failed: refused"
        assert "Caused by: Error: refused\n    at connect" in attempt.details.traceback
        assert "hunter2" not in attempt.details.traceback
        assert (await site.event("failed", run.name))["traceback"] == attempt.details.traceback

        attempt = await site.attempt(await site.start("disposes"))
        assert attempt.error.message.endswith(": card declined: rollback failed")
        assert "Caused by: Error: card declined\n    at " in attempt.details.traceback

        run = await (await site.start("long")).wait()
        assert "handlers.cjs" in (await site.client.get_run(run.name)).attempts[0].details.traceback


async def test_any_thrown_value_fails_its_attempt_and_is_retried(tmp_path):
    async with serving(tmp_path) as site:
        for handler in "bare", "cycle", "nothing", "surrogate":
            run = await (await site.start(handler, attempts=2)).wait()
            assert [each.outcome for each in run.attempts] == ["FAILED"] * 2, handler


@pytest.mark.parametrize(
    ("handler", "error"),
    [("unawaited", UNCERTAIN), ("forgetful", UNCERTAIN), ("late", "None")],
)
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


@pytest.mark.parametrize("handler", ["unawaited", "forgetful", "callback"])
async def test_an_uncaught_error_is_an_attempts_own_if_no_other_ran_beside_it(tmp_path, handler):
    async with serving(tmp_path) as site:
        await (await site.start("ids")).wait(check=True)
        assert str((await site.attempt(await site.start(handler))).error) == "Error: refused"


async def test_an_error_in_a_shared_callback_blames_nobody_and_the_drain_ends(tmp_path):
    async with serving(tmp_path, "--drain-timeout=200ms") as site:
        owner, borrower = await site.start("shares"), await site.start("borrows")
        error = (await site.attempt(owner)).error
        assert error.kind == "uncaught-error"
        assert "may belong to another attempt: SyntaxError" in error.message
        assert await site.process.wait() == 1
        error = (await site.attempt(borrower)).error
        assert (error.kind, "uncaught exception" in error.message) == ("draining", True)


async def test_a_failed_handler_is_reported_although_another_ignores_the_deadline(tmp_path):
    async with serving(tmp_path, "--drain-timeout=0s") as site:
        await site.start("hang")
        attempt = await site.attempt(await site.start("pipe"))
        assert (attempt.outcome, "ENOENT" in attempt.error.message) == ("FAILED", True)
        assert await site.process.wait() == 1


@pytest.mark.parametrize("handler", ["late", "later"])
async def test_an_error_after_a_success_is_shown_and_repeats_nothing(tmp_path, handler):
    """`late` fails before its success is acknowledged, and `later` afterwards."""
    async with serving(tmp_path, web=True) as site:
        run = await (await site.start(handler, attempts=3)).wait(check=True)
        if handler == "later":
            site.process.send_signal(signal.SIGUSR2)
        await site.event("warning", f"run {run.name} has succeeded, but an error followed: refused")
        assert await site.process.wait() == 1

        run = await site.client.get_run(run.name)
        (attempt,) = run.attempts
        assert (run.state, run.result_json, run.refused_report_count) == ("SUCCEEDED", "sent", 0)
        assert attempt.details.late_error.startswith("Error: refused\n    at connect")
        web = f"curl -fsS {site.cluster.config.node('n1').web_url}"
        for command, expected in {
            f"tocsin run get {run.name}": "at connect",
            f"tocsin job get {run.job}": f"followed a success; see tocsin run get {run.name}",
            f"{web}/runs/{run.name}": "at connect",
            f"{web}/jobs/{run.job}": f'followed a <a href="/runs/{run.name}">',
        }.items():
            assert expected in (await site.cluster.shell(command))[1].decode()


@pytest.mark.parametrize(
    ("handler", "error", "exit_code"),
    [
        ("callback", "Error: refused", 1),
        ("exits", "ProcessExit: the handler called process.exit(0)", 1),
        ("exits_later", "ProcessExit: the handler called process.exit(3)", 3),
        ("reporter", "Error: refused", 1),
    ],
)
async def test_what_would_end_the_process_fails_one_attempt(tmp_path, handler, error, exit_code):
    async with serving(tmp_path, web=True) as site:
        other = await site.start("bystander")
        obeying = await site.start("obey")
        run = await site.start(handler)
        attempt = await site.attempt(run)
        assert attempt.outcome == "FAILED"
        assert error in attempt.details.traceback
        log = (await site.cluster.read(run.name, follow=True)).decode()
        assert log == f"before\n{attempt.details.traceback}\n"
        assert [each.draining for each in await site.client.list_workers()] == [True]

        site.process.send_signal(signal.SIGUSR2)
        await other.wait(check=True)
        await site.client.cancel_runs([obeying.name])
        assert (await site.attempt(obeying)).outcome == "CANCELLED"
        assert await site.process.wait() == exit_code


async def test_a_failed_handler_that_never_returns_is_reported_as_the_process_ends(tmp_path):
    async with serving(tmp_path, web=True) as site:
        other = await site.start("bystander")
        run = await site.start("pipe")

        async def is_logged():
            return b"ENOENT" in await site.cluster.read(run.name)

        await until(is_logged, every_s=0.2)
        await asyncio.sleep(5)  # its time to clean up
        assert (await site.client.get_run(run.name)).state == "LEASED"  # It may still be working.
        site.process.send_signal(signal.SIGUSR2)
        await other.wait(check=True)
        attempt = await site.attempt(run)
        assert (attempt.outcome, "ENOENT" in attempt.details.traceback) == ("FAILED", True)
        log = (await site.cluster.read(run.name, follow=True)).decode()
        assert log == f"before\n{attempt.details.traceback}\n"
        assert await site.process.wait() == 1


async def test_a_failed_handler_that_outlasts_its_timeout_keeps_its_stack(tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin_node.leader.leases.RENEWAL_GRACE_MS", 1_000)
    async with serving(tmp_path) as site:
        await site.start("bystander")
        attempt = await site.attempt(await site.start("pipe", attempt_timeout=timedelta(seconds=1)))
        assert (attempt.error.kind, "ENOENT" in attempt.details.traceback) == ("stuck", True)


async def test_a_closed_output_drains_the_worker(tmp_path):
    async with serving(tmp_path) as site:
        other = await site.start("bystander")
        site.process._transport.get_pipe_transport(1).close()
        await site.client.apply_job(handler="bare", max_attempts=1)
        await site.client.trigger("bare")

        async def is_draining():
            return any(each.draining for each in await site.client.list_workers())

        await until(is_draining, every_s=0.05)
        site.process.send_signal(signal.SIGUSR2)
        await other.wait(check=True)
        assert await site.process.wait() == 1


@pytest.mark.parametrize("handler", ["listening", "catching"])
async def test_an_application_can_handle_stray_errors_itself(tmp_path, handler):
    async with serving(tmp_path) as site:
        for _ in range(2):
            await (await site.start(handler)).wait(check=True)


@pytest.mark.parametrize(
    ("cause", "ending"),
    [("drain", "draining"), ("timeout", "timed-out"), ("cancellation", "CANCELLED")],
)
async def test_only_a_handler_that_saw_the_stop_and_gave_up_fails(tmp_path, cause, ending):
    seeing = "polls", "reasons", "catches", "listens", "sleeps", "derives", "fetches"
    job = {"attempt_timeout": timedelta(seconds=1)} if cause == "timeout" else {}
    async with serving(tmp_path, "--drain-timeout=0s", "--slots=10", web=True) as site:
        others = [await site.start(each, **job) for each in ("unaware", "finishes", "cleans")]
        gave_up = [await site.start(each, **job) for each in seeing]
        if cause == "drain":
            site.process.terminate()
        elif cause == "cancellation":
            for run in others + gave_up:
                await site.client.cancel_runs([run.name])
        for run in gave_up:
            attempt = await site.attempt(run)
            assert (attempt.error.kind if attempt.error else attempt.outcome) == ending, run.job
            assert not attempt.error or "finished()" in attempt.error.message
        site.process.send_signal(signal.SIGUSR2)
        for run in others:
            attempt = await site.attempt(run)
            assert (attempt.outcome, attempt.details.signalled_by) == ("SUCCEEDED", cause)
        _, shown, _ = await site.cluster.shell(f"tocsin run get {run.name}")
        assert re.search(rf"(?m)^signalled_by:? +{cause}$", shown.decode())
        _, shown, _ = await site.cluster.shell(f"tocsin run list {run.job}")
        assert f"asked to stop ({cause})" in shown.decode()
        page = f"{site.cluster.config.node('n1').web_url}/runs/{run.name}"
        _, shown, _ = await site.cluster.shell(f"curl -fsS {page}")
        assert f"asked to stop ({cause})" in shown.decode()


async def test_an_ordinary_success_has_no_details(tmp_path):
    async with serving(tmp_path) as site:
        assert (await site.attempt(await site.start("ids"))).details is None


async def test_a_large_id_keeps_its_digits_in_the_result_and_the_log(tmp_path):
    async with serving(tmp_path, web=True) as site:
        arguments = {"id": 1234567890123456789}
        run = await (await site.start("ids", args=arguments)).wait(check=True)
        assert run.result_json == ["bigint", arguments]
        assert json.loads(await site.cluster.read(run.name, follow=True)) == arguments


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


async def test_work_whose_result_cannot_be_stored_succeeds_without_it(tmp_path):
    reasons = {"circular": "is not JSON", "callable": "type function", "huge": "5000002 bytes"}
    async with serving(tmp_path, web=True) as site:
        for handler, reason in reasons.items():
            attempt = await site.attempt(run := await site.start(handler, attempts=2))
            assert (attempt.outcome, attempt.error) == ("SUCCEEDED", None)
            assert reason in attempt.details.result_error
        page = f"{site.cluster.config.node('n1').web_url}/runs/{run.name}"
        _, shown, _ = await site.cluster.shell(f"curl -fsS {page}")
        assert re.search(f"result was not stored: .*{reason}", shown.decode())


async def test_returning_unfinished_work_fails_the_run(tmp_path):
    async with serving(tmp_path) as site:
        for handler in "generates", "maps":
            attempt = await site.attempt(await site.start(handler, attempts=2))
            assert (attempt.outcome, attempt.error.kind) == ("FAILED", "result-invalid")


async def test_secrets_are_masked_in_the_log_and_the_error(tmp_path):
    async with serving(tmp_path, web=True) as site:
        run = await site.start("leaks")
        attempt = await site.attempt(run)
        assert attempt.error.message == "*** for redis://:***@cache"
        assert attempt.details.traceback.startswith("Error: *** for redis://:***@cache\n")
        log = (await site.cluster.read(run.name, follow=True)).decode()
        assert log == f"eu-central-1 ***\nmysql://u:***@db ***{attempt.details.traceback}\n"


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


async def test_a_worker_can_outlast_its_stuck_slots(tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin_node.leader.leases.RENEWAL_GRACE_MS", 1_000)
    async with serving(tmp_path, "--slots=1", "--max-stuck=never") as site:
        await site.start("hang", attempt_timeout=timedelta(seconds=1))

        async def is_listed():
            return [(w.stuck, w.draining) for w in await site.client.list_workers()] == [(1, False)]

        await until(is_listed, every_s=0.2)
        site.process.terminate()
        assert await site.process.wait() == 0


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
