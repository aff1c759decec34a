"""A client and a worker in another language, made from nothing but the protos."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.docs.pages import block
from tests.support.cluster import running
from tests.support.javascript import (
    PACKAGES,
    PATIENCE_S,
    ROOT,
    SOURCE,
    example_worker,
    needs_node,
    program,
)
from tests.support.released import PREVIOUS, extract
from tocsin import Job, RetryPolicy
from tocsin._transport.cluster_file import endpoints

HERE = Path(__file__).parent

pytestmark = needs_node


def test_the_manual_shows_the_code_that_is_tested() -> None:
    assert block("reference/api.md", "createSsl") in (HERE / "client.js").read_text()


@pytest.mark.parametrize("secured", [False, True])
async def test_a_javascript_client_follows_the_leader_and_misses_no_run(
    tmp_path: Path, secured: bool
) -> None:
    with running(tmp_path, 3, secured=secured) as cluster:
        async with cluster.client() as client, asyncio.timeout(PATIENCE_S):
            leader = await cluster.leader(client)
            cluster.scratch.start_worker("w1", slots=4)
            addresses = dict(endpoints(str(cluster.scratch.config)).api)
            folders = f"{ROOT / 'proto'},{HERE}"
            env = cluster.scratch.client_environment()
            env["NODE_PATH"] = str(PACKAGES)
            command = HERE / "client.js", ",".join(addresses.values()), folders
            async with program(env, *command) as (process, lines):
                assert (await anext(lines))["leader"] == addresses[leader]
                assert (await anext(lines))["created"] == "default/from-javascript"
                seen = await _runs(lines, 3)

                cluster.scratch.kill(leader)
                successor = await cluster.leader(client)
                assert (await anext(_leaders(lines, seen))) == addresses[successor]
                seen += await _runs(lines, 3)

                assert process.stdin is not None
                process.stdin.close()
                last = [line async for line in lines][-1]
                assert last == {"deleted": "default/from-javascript"}
                assert await process.wait() == 0
    times = sorted({_time(name) for name in seen})
    assert times == [times[0] + timedelta(seconds=n) for n in range(len(times))], seen


async def test_a_javascript_worker_runs_jobs_through_a_failover_and_drains(tmp_path):
    await _run_jobs_through_a_failover(tmp_path, SOURCE)


async def test_the_released_worker_still_works(tmp_path):
    package = "examples/javascript/tocsin-worker"
    extract(tmp_path, PREVIOUS.commit, folders=(package,))
    await _run_jobs_through_a_failover(tmp_path / "cluster", tmp_path / package / "src")


async def _run_jobs_through_a_failover(tmp_path, source):
    with running(tmp_path, 3, secured=True) as cluster:
        addresses = dict(endpoints(str(cluster.scratch.config)).api).values()
        env = cluster.scratch.client_environment()
        async with (
            asyncio.timeout(PATIENCE_S),
            cluster.client() as client,
            example_worker(addresses, env, source=source) as (process, lines),
        ):
            leader = await cluster.leader(client)
            retry = RetryPolicy(max_attempts=2, initial_backoff=timedelta(milliseconds=1))
            await client.apply_job(handler="greet", retry_policy=retry, overlap_policy="ALLOW")

            async def start(**arguments):
                run = await client.trigger("greet", payload=Job.json(**arguments))
                await anext(line async for line in lines if line.get("started") == run.name)
                return run

            run = await (await start(name="Ada")).wait(check=True)
            assert run.result_json == {"greeting": "Hello, Ada"}
            run = await (await start()).wait()
            assert [str(each.error) for each in run.attempts] == ["TypeError: name is required"] * 2

            long = await start(name="Ada", wait_ms=600_000)
            cluster.scratch.kill(leader)
            await anext(line async for line in lines if "leader" in line)
            await client.cancel_runs([long.name])
            assert [each.outcome for each in (await long.wait()).attempts] == ["CANCELLED"]

            once = RetryPolicy(max_attempts=1)
            await client.update_job(
                "greet", attempt_timeout=timedelta(seconds=1), retry_policy=once
            )
            run = await (await start(name="Ada", wait_ms=600_000)).wait()
            assert run.attempts[-1].error.kind == "timed-out"

            await client.update_job("greet", attempt_timeout=timedelta(hours=1))
            long = await start(name="Ada", wait_ms=600_000)
            (worker,) = await client.list_workers()
            await client.drain_worker(worker.worker_id, deadline=timedelta(seconds=0.5))
            assert (await long.wait()).attempts[-1].error.kind == "draining"
            assert await process.wait() == 0


async def _runs(lines: AsyncIterator[dict[str, str]], count: int) -> list[str]:
    """The next runs that succeeded."""
    found: list[str] = []
    async for line in lines:
        if "run" in line:
            found.append(line["run"])
        if len(found) >= count:
            break
    return found


async def _leaders(lines: AsyncIterator[dict[str, str]], seen: list[str]) -> AsyncIterator[str]:
    """Leaders as they are found; runs on the way are put to those that were seen."""
    async for line in lines:
        if "run" in line:
            seen.append(line["run"])
        if "leader" in line:
            yield line["leader"]


def _time(run: str) -> datetime:
    return datetime.strptime(run.rpartition("/")[2], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
