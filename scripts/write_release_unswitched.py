"""Records the folders of clusters that ran a release, but never switched to its schema.

One was founded by two of its three nodes, and served at schema 1. The other held the previous
schema. Each has a finished run, a failed run, a run in its backoff and a waiting run.
"""

import json
import tarfile
import time
from pathlib import Path

from tests.support.cluster import SETTINGS
from tests.support.released import MixedCluster, Release, python
from tocsin_node.verify.scratch import Scratch

NODES = ("n1", "n2", "n3")
PROGRAM = """
import sys, threading, time, tocsin
from tocsin.errors import Permanent

config, schema = sys.argv[1], int(sys.argv[2])
worker = tocsin.Worker(config)

@worker.handler("work")
def work(ctx):
    if ctx.job == "default/failed":
        raise Permanent("declined")
    if ctx.job == "default/retrying":
        raise ConnectionError

with tocsin.Client(config, timeout=60) as client:
    client.apply_job("done", handler="work")
    while client.node_diagnostics("n1").schema != schema:
        time.sleep(0.1)
    client.apply_job("failed", handler="work")
    client.apply_job("retrying", handler="work", retry_initial="1h", retry_max="1h")
    client.apply_job("waiting", handler="work", queue="idle")
    jobs = "done", "failed", "retrying", "waiting"
    runs = [client.trigger(job, request_id=job) for job in jobs]

    def drain_when_settled():
        states = "SUCCEEDED", "FAILED", "RETRY_WAIT", "PENDING"
        while tuple(client.get_run(run.name).state.name for run in runs) != states:
            time.sleep(0.1)
        worker.drain()

    threading.Thread(target=drain_when_settled).start()
    worker.run()
    assert client.node_diagnostics("n1").schema == schema
"""


def write_unswitched(release: Release, released: dict[str, str], folder: Path) -> None:
    write(release.data / "two-of-three.tar.gz", released, folder / "two", NODES[:2], schema=1)
    held = release.schema - 1
    holding = released | {"TOCSIN_HOLD_SCHEMA": str(held)}
    write(release.data / "held.tar.gz", holding, folder / "held", NODES, schema=held)


def write(
    archive: Path, released: dict[str, str], folder: Path, nodes: tuple[str, ...], *, schema: int
) -> None:
    scratch = Scratch(folder, NODES, SETTINGS)
    cluster = MixedCluster(scratch, released)

    def tocsin(*arguments: str) -> str:
        return python(released, "-m", "tocsin", "-c", scratch.config, *arguments)

    try:
        for node in nodes:
            cluster.start_node(node, released=True)
        python(released, "-c", PROGRAM, scratch.config, str(schema))
        expected = {
            "schema": schema,
            "jobs": tocsin("job", "export"),
            "runs": json.loads(tocsin("run", "list", "-o", "json")),
            "time": time.time(),
        }
        for node in nodes:
            scratch.kill(node)
    finally:
        scratch.stop()
    (folder / "expected.json").write_text(json.dumps(expected))
    with tarfile.open(archive, "w:gz") as tar:
        for name in "data", "expected.json":
            tar.add(folder / name, name)
