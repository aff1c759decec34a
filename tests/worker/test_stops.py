"""Each kind of worker, way to be stopped and reaction ends as the manual's table says.

`tests/kubernetes/test_worker.py` checks the rows for pods, which need a control plane, and
`tests/interop/test_stops.py` those for JavaScript, which need a cluster with sockets.
"""

import asyncio
import itertools
import json
import re
from datetime import timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.support.async_waiting import until
from tests.support.http_jobs import LOCAL
from tests.support.http_site import site
from tests.support.stop_table import STOPS, ending_of, outcomes
from tests.worker.stopped_handlers import awaiting, on_thread, plain
from tocsin import Job, RetryPolicy, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster
from tocsin.workers.celery import create_celery_worker
from tocsin.workers.http import create_http_worker
from tocsin.workers.notify import create_notify_worker
from tocsin.workers.shell import create_shell_worker

__all__ = ["site"]

TABLE = outcomes()
TRAPS = {
    "dies": "-",
    "keeps running": "''",
    "returns early": "'exit 0'",
    "says that it finished": "'exit 0'",
}
UNAWARE = "finishes without noticing"


def worker_and_payload(kind, reaction, folder, site):
    def hang(*_, **__):
        plain(None, "keeps running", folder)
        return SimpleNamespace(id="task") if kind == "sending to celery" else None

    site.default = hang
    grace = 0.1 if reaction == "keeps running" else 60
    if "command" in kind:
        line = f"trap {TRAPS[reaction]} TERM; : > started; until [ -e over ]; do sleep 0.05; done"
        env = {"TOCSIN_FINISHES_ON_DRAIN": "true"} if "finished" in reaction else {}
        payload = {"command": line, "cwd": folder, "env": env, "kill_grace_s": grace}
        return create_shell_worker(), payload
    if kind == "http request":
        return create_http_worker(policy=LOCAL), {"url": site.url}
    if kind == "webhook":
        worker = create_notify_worker(queues=["default"], policy=LOCAL)
        return worker, {"webhook": {"url": site.url}}
    if kind == "sending to celery":
        return create_celery_worker(SimpleNamespace(tasks={}, send_task=hang), None), {"task": "t"}
    function, executor = {
        "async handler": (awaiting, "thread"),
        "asyncio.to_thread": (on_thread, "thread"),
        "thread handler": (plain, "thread"),
        "process handler": (plain, "process"),
    }[kind]
    worker = Worker()
    worker.add_handler("work", function, executor=executor, grace=timedelta(seconds=grace))
    return worker, {"reaction": reaction, "folder": folder}


def test_the_table_has_every_reaction_of_work_that_can_react():
    kinds = "command", "async handler", "thread handler", "process handler", "javascript handler"
    assert set(itertools.product(kinds, TRAPS, STOPS)) <= TABLE.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "reaction", "stop"),
    [key for key in TABLE if key[0] not in ("pod", "javascript handler")],
)
async def test_a_stopped_attempt_ends_as_documented(tmp_path, site, kind, reaction, stop):
    worker, payload = worker_and_payload(kind, reaction, str(tmp_path), site)
    worker.drain_timeout = "1s"
    job = Job(
        name="job",
        handler=min(worker._handlers),
        payload=json.dumps(payload).encode(),
        attempt_timeout=timedelta(seconds=30 if stop == "timeout" else 3600),
        lease_duration=timedelta(seconds=6),
        retry_policy=RetryPolicy(max_attempts=1),
    )
    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job(job)
        name = (await cluster.client.trigger("job")).name
        try:
            await until((tmp_path / "started").exists)
            if stop == "drain":
                worker.drain()
            elif stop == "cancellation":
                await cluster.client.cancel_runs([name])
            elif stop == "lost lease":
                await cluster.expire_lease(name)
            await cluster.advance(31 if stop == "timeout" else 4, while_running=True)
            if reaction == UNAWARE:
                (tmp_path / "over").touch()
            if TABLE[kind, reaction, "timeout"] != "stuck":
                await until(lambda: not worker._session.running())
            await cluster.advance(60, while_running=True)
            outcome = ending_of(await cluster.client.get_run(name))
        finally:
            (tmp_path / "over").touch()
        assert outcome == TABLE[kind, reaction, stop]
        if outcome == "succeeded":
            settings = Settings(open_client=lambda _: cluster.sync_client())
            shown = await asyncio.to_thread(
                CliRunner().invoke, cli, ["run", "get", name], obj=settings
            )
            assert re.search(f"(?m)^signalled_by +{stop}$", shown.stdout)
