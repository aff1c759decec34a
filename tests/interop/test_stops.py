"""Each reaction of a JavaScript handler to each stop ends as the manual's table says."""

import asyncio
import json
import os
import signal
from datetime import timedelta

import pytest

from tests.support.javascript import PATIENCE_S, example_worker, needs_node, next_event
from tests.support.stop_table import STOPS, ending_of, outcomes
from tests.support.web_cluster import web_cluster
from tocsin import Job, RetryPolicy
from tocsin._transport.cluster_file import endpoints

pytestmark = needs_node

HANDLERS = """
const { existsSync } = require('node:fs');
const { setTimeout: sleep } = require('node:timers/promises');

exports.work = async ({ reaction, over }, { signal, finished }) => {
  if (reaction === 'keeps running') await new Promise(() => {});
  while (!existsSync(over)) {
    if (reaction === 'dies') signal.throwIfAborted();
    else if (reaction !== 'finishes without noticing' && signal.aborted) break;
    await sleep(10);
  }
  if (reaction === 'says that it finished') finished();
};
"""


def job(reaction, stop, over):
    return Job(
        name=reaction.replace(" ", "-"),
        handler="work",
        payload=json.dumps({"reaction": reaction, "over": str(over)}).encode(),
        attempt_timeout=timedelta(seconds=2 if stop == "timeout" else 3600),
        lease_duration=timedelta(seconds=5),
        retry_policy=RetryPolicy(max_attempts=1),
    )


@pytest.mark.parametrize("stop", STOPS)
async def test_a_stopped_attempt_ends_as_documented(tmp_path, monkeypatch, stop):
    monkeypatch.setattr("tocsin_node.leader.leases.RENEWAL_GRACE_MS", 3_000)
    expected = {
        reaction: outcome
        for (kind, reaction, cause), outcome in outcomes().items()
        if (kind, cause) == ("javascript handler", stop)
    }
    (handlers := tmp_path / "handlers.cjs").write_text(HANDLERS)
    options = "--handlers", handlers, "--drain-timeout=100ms", "--slots=8"
    async with asyncio.timeout(PATIENCE_S), web_cluster(tmp_path, web=False) as cluster:
        client, runs = cluster.client, {}
        addresses = dict(endpoints(str(cluster.config.path)).api).values()
        env = {"PATH": os.environ["PATH"]}
        async with example_worker(addresses, env, *options) as (process, lines):
            # The handler that dies is stopped last, so its end shows that all have been stopped.
            for reaction in sorted(expected, key="dies".__eq__):
                await client.apply_job(own := job(reaction, stop, tmp_path / "over"))
                runs[reaction] = await client.trigger(own.name)
                await next_event(lines, "started")
            if stop == "drain":
                process.terminate()
            elif stop == "cancellation":
                for run in runs.values():
                    await client.cancel_runs([run.name])
            elif stop == "lost lease":
                process.send_signal(signal.SIGSTOP)
                try:
                    for run in runs.values():
                        await run.wait()
                finally:
                    process.send_signal(signal.SIGCONT)
            await runs["dies"].wait()
            (tmp_path / "over").touch()
            ended = {reaction: await run.wait() for reaction, run in runs.items()}
    assert {reaction: ending_of(run) for reaction, run in ended.items()} == expected
    for run in ended.values():
        if run.state == "SUCCEEDED":
            assert run.attempts[0].details.signalled_by == stop
