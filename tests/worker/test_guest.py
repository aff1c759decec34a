"""Hooks, what attempts inherit, secrets and recycling."""

import asyncio
import contextvars
import decimal
import json
import threading

import pytest

from tests.worker import guest_handlers as handlers
from tocsin import ConfigError, Job, RetryPolicy, RunState, Worker
from tocsin._platform.process import resident_bytes
from tocsin.testing import Cluster
from tocsin.worker._capture._secrets import revealed
from tocsin.worker._link import _recycling

HOW = ["thread", "async", "process"]
SECRET = "hunter2\\and'more"


@pytest.fixture
async def cluster():
    async with Cluster.embedded(patience=60) as cluster:
        yield cluster


@pytest.fixture
def secrets(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "key").write_text(f"{SECRET}\n")
    yield tmp_path
    revealed.__init__()


async def trigger(cluster, name, **arguments):
    once = RetryPolicy(max_attempts=1)
    job = Job(name=name, handler="work", payload=Job.json(**arguments), retry_policy=once)
    await cluster.client.apply_job(job)
    return (await cluster.client.trigger(name)).name


async def run(cluster, name="a/job", **arguments):
    name = await trigger(cluster, name, **arguments)
    await cluster.advance(1)
    return await cluster.client.get_run(name)


@pytest.mark.parametrize("how", HOW)
async def test_hooks_surround_each_attempt_where_it_runs(cluster, how, tmp_path, monkeypatch):
    monkeypatch.setenv("HOOK_FILE", str(tmp_path / "calls"))
    worker = Worker()
    handlers.add(worker, how, handlers.hooked)
    assert worker.before_attempt(handlers.first) is handlers.first
    worker.before_attempt(handlers.second)
    worker.after_attempt(handlers.last)
    worker.after_attempt(handlers.cleanup)
    await cluster.serve(worker)
    whole = ["first", "second", "handler", "cleanup"]
    for raises, state, expected in [
        ("after", RunState.SUCCEEDED, [*whole, "last None"]),
        ("handler", RunState.FAILED, [*whole, "last OSError('handler')"]),
        ("before", RunState.FAILED, ["first", "cleanup", "last OSError('before')"]),
    ]:
        assert (await run(cluster, f"a/{raises}")).state is state
        calls = json.loads((tmp_path / "calls").read_text())
        assert [name for name, _ in calls] == expected
        assert len({tuple(place) for _, place in calls}) == 1


async def test_unusable_hooks_are_rejected(cluster):
    worker = Worker()
    with pytest.raises(TypeError, match=r"function of \(context, error\)"):
        worker.after_attempt(handlers.first)
    handlers.add(worker, "process", handlers.hooked)
    worker.before_attempt(lambda ctx: None)
    with pytest.raises(ValueError, match="top level"):
        await cluster.serve(worker)


@pytest.mark.parametrize("fails", ["handler", "hook"])
async def test_what_a_failure_leaves_on_its_thread_reaches_no_other_attempt(cluster, fails):
    local, found, worker = threading.local(), [], Worker(slots=1)

    def use_connection(ctx, error=None):
        found.append(hasattr(local, "broken"))
        local.broken = True
        raise ConnectionError("the connection is closed")

    worker.add_handler("work", use_connection if fails == "handler" else lambda ctx: None)
    if fails == "hook":
        worker.after_attempt(use_connection)
    await cluster.serve(worker)
    for _ in range(5):
        await run(cluster)
    assert found == [False] * 5


@pytest.mark.parametrize("how", ["thread", "async"])
@pytest.mark.parametrize("precision", [28, 50])
async def test_attempts_start_from_a_copy_of_the_workers_context(cluster, how, precision):
    variable, worker = contextvars.ContextVar("variable", default="unset"), Worker()

    def work(ctx):
        found = [variable.get(), decimal.getcontext().prec]
        variable.set("leaked")
        decimal.getcontext().prec = 3
        return found

    handlers.add(worker, how, work)
    variable.set("at start")
    with decimal.localcontext(prec=precision):
        await cluster.serve(worker)
        variable.set("later")
        for _ in range(2):
            assert (await run(cluster)).result_json == ["at start", precision]
        assert decimal.getcontext().prec == precision


@pytest.mark.parametrize("how", HOW)
async def test_a_secret_that_was_read_is_masked(cluster, how, secrets, capfd):
    worker = Worker(secrets_dir=secrets)
    handlers.add(worker, how, handlers.leaks)
    await cluster.serve(worker)
    (attempt,) = (await run(cluster, f"a/{how}")).attempts
    assert attempt.error.message == '"***"'
    assert attempt.details.traceback.endswith('KeyError: "***"\n')
    assert ("printed ***" in attempt.details.output) == (how == "process")
    assert "hunter2" not in f"{attempt}{capfd.readouterr()}"


async def test_a_handler_reads_only_the_secrets_of_its_namespace(cluster, secrets):
    worker = Worker(secrets_dir=secrets)
    worker.add_handler("work", lambda ctx, key: ctx.secret(key) == SECRET)
    await cluster.serve(worker)
    assert (await run(cluster, "a/job", key="key")).result_json is True
    for key, kind in [("key", "secret-missing"), ("../a/key", "secret-invalid")]:
        assert (await run(cluster, "b/job", key=key)).attempts[0].error.kind == kind


async def test_a_missing_secrets_folder_is_reported_at_the_start(cluster, tmp_path):
    worker = Worker(secrets_dir=tmp_path / "missing")
    worker.add_handler("work", handlers.leaks)
    with pytest.raises(ConfigError, match="is not a folder"):
        await cluster.serve(worker)


@pytest.mark.parametrize(
    "limits", [{"max_runs": 3}, {"max_memory": "50MiB", "slots": 1}], ids=["runs", "memory"]
)
async def test_a_worker_drains_at_its_limit_and_loses_no_run(cluster, limits, monkeypatch):
    calls, worker, successor = [], Worker(**limits), Worker(worker_id="successor")
    monkeypatch.setattr(_recycling, "resident_bytes", lambda: len(calls) * 20 * 1024**2)
    worker.add_handler("work", lambda ctx: calls.append(ctx.run))
    successor.add_handler("work", lambda ctx: None)
    names = [await trigger(cluster, f"a/job-{number}") for number in range(6)]
    await cluster.serve(worker)
    await cluster.advance(5)
    await asyncio.wait_for(asyncio.wrap_future(cluster._served[0][2]), 30)
    assert len(calls) == 3
    await cluster.serve(successor)
    await cluster.advance(5)
    assert {(await cluster.client.get_run(name)).state for name in names} == {RunState.SUCCEEDED}


def test_resident_memory_counts_what_a_handler_keeps():
    kept = b"x" * 64 * 1024**2
    assert len(kept) < resident_bytes() < 1024**4


@pytest.mark.parametrize(
    "limit",
    [{"max_runs": 0}, {"max_runs": "3"}, {"max_memory": 512}, {"max_memory": "lots"}],
    ids=str,
)
def test_invalid_limits_are_rejected(limit):
    with pytest.raises(ValueError, match=f"{next(iter(limit))} is"):
        Worker(**limit)
