"""A node or worker imports nothing while it serves, and all work with every import lazy."""

import os
import urllib.request

import pytest

from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tests.support.web_cluster import with_web
from tocsin import Cron, Job
from tocsin_node.config import load
from tocsin_node.verify.scratch import Scratch

# Records each import from the moment that a file exists, in the processes that started before.
SITE = """
import os, sys
late = {late!r}
class Recorder:
    def find_spec(name, path, target=None):
        if os.path.exists(late):
            with open(late, "a") as file:
                print(*sys.orig_argv[1:6], "imports", name, file=file)
if not os.path.exists(late) and "tocsin_node.archive" not in sys.orig_argv:
    sys.meta_path.insert(0, Recorder)
"""

APPLICATION = """
import datetime, logging, tocsin
worker = tocsin.Worker(app="shop", queues=["python"])

@worker.job
def mail(to: str, day: datetime.date):
    logging.warning("sending to %s", to)
    return {"day": day}

@worker.job
def order(context: tocsin.Context):
    context.save_checkpoint(b"1")
    return mail.trigger("ada", datetime.date(2027, 1, 9)).name

@worker.job(max_attempts=1)
async def fail():
    raise tocsin.Permanent("no such customer")

@worker.job(executor="process")
def apart():
    print("in a process")
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(APPLICATION)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS + "archive: {enabled: true}\n")
    scratch.config.write_text(with_web(scratch.config.read_text()))
    yield ProcessCluster(scratch)
    scratch.stop()


def get(url):
    with urllib.request.urlopen(url, timeout=PATIENCE_S) as response:  # noqa: S310
        return response.read().decode()


async def start(cluster, client):
    scratch = cluster.scratch
    cluster.start()
    await cluster.leader(client)
    synced = cluster.tocsin("job", "sync", "shop:worker")
    assert synced.returncode == 0, synced.stderr
    worker = ["-m", "tocsin", "-c", str(scratch.config), "worker"]
    scratch.start("application", [*worker, "run", "shop:worker"])
    scratch.start("built-in", [*worker, "all", "shell", "http", "--allow-network", "127.0.0.1/32"])

    async def all_serve():
        try:
            for node in load(scratch.config).nodes:
                get(f"{node.web_url}/healthz")
        except OSError:
            return False
        return len(await client.list_workers()) == 3

    await cluster.until("the web processes and the workers serve", all_serve)


async def use(cluster, client):
    web = load(cluster.scratch.config).nodes[0].web_url
    command, request = Job.json(command="echo hello"), Job.json(url=f"{web}/healthz")
    nightly = [Cron("0 3 * * *", "Asia/Tokyo")]
    await client.apply_job(Job(name="greet", handler="shell", payload=command, schedules=nightly))
    await client.apply_job(Job(name="probe", handler="http", payload=request))
    ended = {}
    for name in "order", "fail", "apart", "greet", "probe":
        ended[name] = await (await client.trigger(name)).wait(timeout=PATIENCE_S)
    states = {name: run.state for name, run in ended.items()}
    assert states == dict.fromkeys(ended, "SUCCEEDED") | {"fail": "FAILED"}
    mail = await client.wait_run(ended["order"].result_json, timeout=PATIENCE_S)
    assert mail.result_json == {"day": "2027-01-09"}
    assert "sending to ada" in cluster.tocsin("logs", "--follow", mail.name).stdout
    for path in "/jobs", "/jobs/default/fail", f"/runs/{ended['fail'].name}":
        assert "fail" in get(web + path)


async def test_nothing_is_imported_while_serving(cluster, tmp_path):
    late = tmp_path / "late"
    (tmp_path / "sitecustomize.py").write_text(SITE.format(late=str(late)))
    async with cluster.client() as client:
        await start(cluster, client)
        late.touch()
        await use(cluster, client)
    imported = late.read_text()
    assert not imported, imported


async def test_everything_works_with_all_imports_lazy(cluster, monkeypatch):
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    async with cluster.client() as client:
        await start(cluster, client)
        await use(cluster, client)
