"""What a release stored in an earlier form keeps its meaning.

Each test stores the data with that release's node, and then starts the current code on the folder.
"""

import pytest

from tests.cluster.test_log_faults import talking
from tests.support.cluster import PATIENCE_S, SETTINGS
from tests.support.released import V0_4, V0_5, V0_6, MixedCluster, python
from tests.support.stored_logs import small_logs
from tests.support.upgrades import until_schema
from tests.support.web_cluster import with_web
from tocsin_node.core.command import SCHEMA
from tocsin_node.verify.scratch import Scratch

PAUSE = """
import sys, tocsin
worker = tocsin.Worker(sys.argv[1], app="shop")
worker.job(name="kept", handler="kept")(lambda: None)
with tocsin.Client(sys.argv[1], timeout=60) as client:
    client.apply_job("person", handler="h")
    client.pause_job("person", "database upgrade")
    client.pause_queue("q", "incident")
    client.apply_job("creation", handler="h", start_paused=True)
    client.apply_job("sync", handler="h", labels={"tocsin.app": "shop"})
    client.trigger("sync")
    worker.sync()
    client.apply_job(tocsin.Job(
        name="failures",
        handler="shell",
        payload=b'{"command": "false"}',
        queue="shell",
        retry_policy=tocsin.RetryPolicy(max_attempts=1),
        pause_after_failures=1,
    ))
    client.trigger("failures").wait(60)
"""
# Under bash, each script would print nothing, or the word `bash`.
SCRIPTS = {
    V0_5: "#!/bin/bash -e\nfalse\necho $0",
    V0_6: "#!./bash\necho ${BASH_VERSION:+bash} $0",
}
APPLY = """
import sys, tocsin
with tocsin.Client(sys.argv[1], timeout=60) as client:
    client.apply_job("script", command=sys.argv[2], cwd="/bin", max_attempts=1)
    client.trigger("script", request_id="before")
"""
PRINT = """
import sys, tocsin
worker = tocsin.Worker(sys.argv[1], max_runs=3)
worker.add_handler("print", lambda context: print(context.run))
with tocsin.Client(sys.argv[1], timeout=60) as client:
    client.apply_job("print", handler="print")
    for number in range(3):
        client.trigger("print", request_id=str(number))
worker.run()
"""


@pytest.fixture
async def cluster(tmp_path, release, released):
    """One node of the release, which uses its newest schema."""
    scratch = Scratch(tmp_path, ["n1"], SETTINGS)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    cluster = MixedCluster(scratch, released)
    try:
        cluster.start_node("n1", released=True)
        async with cluster.client() as client:
            await until_schema(cluster, client, release.schema, ["n1"])
        yield cluster
    finally:
        scratch.stop()


async def upgrade(cluster, client):
    client.timeout = PATIENCE_S
    cluster.start_node("n1", released=False)
    await until_schema(cluster, client, SCHEMA, ["n1"])


@pytest.mark.parametrize("release", [V0_4], ids=str)
async def test_a_pause_that_has_only_a_note_keeps_its_cause(cluster, released):
    scratch, config = cluster.scratch, str(cluster.scratch.config)
    scratch.environment["worker"] = released
    scratch.start("worker", ["-m", "tocsin", "-c", config, "worker", "shell", "--queue=shell"])
    python(released, "-c", PAUSE, config)
    async with cluster.client() as client:
        await upgrade(cluster, client)
        for name in "person", "creation", "sync", "failures":
            assert (await client.get_job(name)).paused_by == name.upper()
        assert (await client.get_queue("q")).paused_by == "PERSON"


@pytest.mark.parametrize("release", SCRIPTS, ids=str)
async def test_a_script_whose_first_line_was_ignored_still_runs_in_sh(cluster, release, released):
    python(released, "-c", APPLY, cluster.scratch.config, SCRIPTS[release])
    async with cluster.client() as client:
        await upgrade(cluster, client)
        await client.update_job("script", priority=1)
        cluster.scratch.start_worker("worker", slots=1)
        for name in "default/script/manual-before", (await client.trigger("script")).name:
            ended = await client.wait_run(name, timeout=PATIENCE_S)
            assert ended.result_json["output"] == "/bin/sh\n"


@pytest.mark.parametrize("release", [V0_6], ids=str)
async def test_logs_in_folders_stay_readable_beside_logs_in_rows(cluster, released):
    folder = cluster.scratch.folder / "data/n1/logs"
    python(released, "-c", PRINT, cluster.scratch.config)
    runs = [f"default/print/manual-{number}" for number in range(3)]
    lines = {run: f"{run}\n".encode() for run in runs}

    async def are_stored():
        return {path.read_bytes() for path in folder.glob("*/0")} == set(lines.values())

    await cluster.until("each log has a folder", are_stored)
    async with cluster.client() as client:
        await upgrade(cluster, client)
    async with talking(cluster) as talk:
        await talk.run(1)
        talk.lines |= lines
        await talk.until_readable()
        for run in runs:
            assert not any([chunk.excerpt async for chunk in talk.client.read_log(run)])

        async def has_row():
            return [log.data for log in small_logs(folder).values()] == [b"<line 0>\n"]

        await cluster.until("the new log has a row", has_row)
