"""What a sharded cluster of a release left on disk opens whole, and its work continues.

See `scripts/write_release_shards.py` for the content. Sessions and history expire, so every clock
is set to two hours after the recording.
"""

import json
import re
import shutil
import subprocess
import time
from collections import Counter

import pytest
from scripts.write_release_cluster import address

from tests.release.printed import assert_kept, assert_same_jobs, jobs_of
from tests.release.test_secured_cluster import events, output
from tests.support.cluster import PATIENCE_S
from tests.support.issuer import issuer
from tests.support.released import RELEASES, release_of, shifted_clock, until_shards_use
from tests.support.shard_processes import ShardedCluster
from tocsin import AsyncClient, NotAllowed
from tocsin.shards import MoveState
from tocsin_node.core.command import SCHEMA
from tocsin_node.verify.scratch import Scratch

__all__ = ["issuer"]

pytestmark = pytest.mark.parametrize("release", RELEASES[2:], ids=str)
TEAMS = ("stays", "away", "moving")
DOWNTIME_S = 7_200
ADDRESS = re.compile(r"127\.1\.\d+\.\d+:(\d+)")


class Unpacked(Scratch):
    """The archived node, moved to a loopback host of its own and to a running issuer."""

    def __init__(self, folder, archive, issuer=None):
        super().__init__(folder, ["n1"], None)
        self.release = release_of(archive)
        subprocess.run(["tar", "-xmf", archive, "--no-same-owner", "-C", folder], check=True)
        self.credentials, self.config = folder / "fixture/admin.cred", self.config_of("n1")
        self.expected = json.loads((folder / "expected.json").read_text())
        host, port = address().split(":")
        offset = int(port) - int(ADDRESS.search(self.config.read_text())[1])
        for file in (*folder.rglob("cluster.yaml"), *folder.rglob("*.cred")):
            text = file.read_text()
            if issuer is not None:
                text = text.replace(self.expected["issuer"], issuer.url)
            file.write_text(ADDRESS.sub(lambda old: f"{host}:{int(old[1]) + offset}", text))
        self.shift_s = round(self.expected["time"] + DOWNTIME_S - time.time())
        self.clock = shifted_clock(folder, self.shift_s)

    def config_of(self, node_id):
        return self.folder / "fixture" / node_id / "cluster.yaml"

    def client_environment(self):
        variables = {"PYTHONPATH": self.clock, "EFFECTS": self.effects_file}
        return super().client_environment() | {key: str(each) for key, each in variables.items()}

    def client(self, credentials):
        return AsyncClient(credentials=self.folder / credentials, timeout=PATIENCE_S)


@pytest.fixture
def cluster(tmp_path, release, issuer, monkeypatch):
    yield from unpacked(Unpacked(tmp_path, release.data / "sharded.tar.gz", issuer), monkeypatch)


def unpacked(scratch, monkeypatch):
    shift_s = scratch.shift_s
    monkeypatch.setattr(time, "time_ns", lambda real=time.time_ns: real() + shift_s * 10**9)
    try:
        yield ShardedCluster(scratch)
    finally:
        scratch.stop()


def start(cluster):
    cluster.scratch.start("n1", ["-m", "tocsin_node", "--node", "n1", "-c", cluster.scratch.config])
    cluster.until_listening("n1")


def assert_whole(cluster, expected=None, ignored=()):
    """Call it before a worker runs. Whether and why a run waits depends on the time."""
    expected = expected or cluster.scratch.expected
    exported = output(cluster, "job", "export")
    assert_same_jobs(exported, jobs_of(expected["jobs"]), cluster.scratch.release)
    runs = json.loads(output(cluster, "run", "list", "--limit=0", "-o", "json"))
    found = {run["name"]: run for run in runs}
    assert found.keys() == {run["name"] for run in expected["runs"]}
    recorded = [run for run in expected["runs"] if run["name"] not in ignored]
    assert_kept([found[run["name"]] for run in recorded], recorded, {"stateReason", "deferred"})


async def assert_work_continues(cluster, admin):
    """Starts a worker. Each unfinished run runs once, unless it is held or still delayed."""
    scratch = cluster.scratch
    queues = [f"--queue={team}{kind}" for team in TEAMS for kind in ("", "-idle")]
    scratch.start("worker", ["-m", "tocsin", "worker", "shell", "--pass-env=EFFECTS", *queues])

    async def only_waiting(*jobs):
        left = [run.job async for run in admin.list_runs() if run.state.name != "SUCCEEDED"]
        return sorted(left) == sorted(f"{team}/{job}" for team in TEAMS for job in jobs)

    def ran(*lines):
        wanted = [f"{team}/{line}".split() for team in TEAMS for line in lines]
        found = [line.split() for line in scratch.effects_file.read_text().splitlines()]
        assert sorted(found) == sorted(wanted)
        return found

    await cluster.until("all that is due has run", lambda: only_waiting("held", "delayed"))
    order = ran("upstream", "needing", "parts 1", "delayed soon")
    for team in TEAMS:
        assert order.index([f"{team}/upstream"]) < order.index([f"{team}/needing"])
        await admin.resume_job(f"{team}/held")
    await cluster.until("the held runs have run", lambda: only_waiting("delayed"))
    ran("upstream", "needing", "parts 1", "delayed soon", "held")


async def test_the_folders_open_and_the_move_the_work_and_the_export_continue(cluster, issuer):
    scratch = cluster.scratch
    start(cluster)
    async with scratch.client("fixture/admin.cred") as admin:
        move = await admin.wait_for_move((await admin.list_moves())[0], timeout=PATIENCE_S)
        assert (move.namespaces, move.state) == (("moving",), MoveState.DONE)
        assert await admin.locate_namespaces(TEAMS) == {"stays": 0, "away": 1, "moving": 1}
        await until_shards_use(cluster, admin, SCHEMA, (0, 1))
        assert_whole(cluster)
        await assert_work_continues(cluster, admin)
        ended = [run.name async for page in admin.export_runs() for run in page.runs]
        assert (await admin.sign_in(issuer.token(groups=["team-away"]))).secret

    cursor = scratch.folder / "runs.cursor"
    resumed = [
        run["name"] for run in events(output(cluster, "run", "export", "--cursor-file", cursor))
    ]
    assert {f"{team}/done/manual-unexported" for team in TEAMS} < set(resumed)
    assert Counter(resumed + scratch.expected["exported"]) == Counter(ended)

    async with scratch.client("session.cred") as ann:
        for team in "away", "moving":
            await (await ann.trigger(f"{team}/done")).wait(PATIENCE_S, check=True)
        with pytest.raises(NotAllowed):
            await ann.get_job("stays/done")
    assert not scratch.dead()


async def test_the_backup_restores_every_shard_and_the_work_continues(cluster):
    scratch = cluster.scratch
    shutil.rmtree(scratch.config.with_name("data"))
    output(cluster, "restore", scratch.folder / "backup.tocsin", "--no-paused")
    start(cluster)
    async with scratch.client("fixture/admin.cred") as admin:
        assert await admin.locate_namespaces(TEAMS) == {"stays": 0, "away": 1, "moving": 0}
        assert_whole(cluster)
        await until_shards_use(cluster, admin, SCHEMA, (0, 1))
        await assert_work_continues(cluster, admin)
    async with scratch.client("session.cred") as ann:
        with pytest.raises(NotAllowed):  # A restore ends all sessions.
            await ann.get_job("away/done")
