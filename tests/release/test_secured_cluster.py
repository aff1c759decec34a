"""What a secured cluster of a release left on disk: members, access rules, credentials and logs.

The cluster was founded by n1, n2 and n3. Then n4 was added and n1 removed.
"""

import json
import re
import shutil
import subprocess

import pytest
import yaml

from tests.release.printed import assert_same_jobs, jobs_of
from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.released import RELEASES, V0_2, newest_release_in_ci
from tocsin import AsyncClient, NotAllowed
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

each_secured_release = pytest.mark.parametrize("release", RELEASES[1:], ids=str)
ADDRESS = re.compile(r"127\.1\.\d+\.\d+:\d+")


class Unpacked(Scratch):
    """The archived folders, moved to free ports as the network page describes."""

    def __init__(self, folder, release):
        super().__init__(folder, ["n2", "n3", "n4"], None)
        self.release = release
        # -m gives the files the current time, or the run logs would expire.
        archive = release.data / "secured.tar.gz"
        subprocess.run(["tar", "-xmf", archive, "--no-same-owner", "-C", folder], check=True)
        self.credentials = folder / "fixture/admin.cred"
        self.expected = json.loads((folder / "expected.json").read_text())
        shutil.copy(self.config_of("n4"), self.config)
        addresses = ADDRESS.findall(self.config.read_text())
        ports = dict(zip(addresses, free_ports(len(addresses)), strict=True))
        for node_id in ("n1", "n2", "n3"):
            shutil.copy(self.config, self.config_of(node_id))
        for file in (*folder.rglob("cluster.yaml"), *folder.rglob("*.cred")):
            file.write_text(ADDRESS.sub(lambda old: f"127.0.0.1:{ports[old[0]]}", file.read_text()))

    def config_of(self, node_id):
        return self.folder / "fixture" / node_id / "cluster.yaml"

    def client(self, credentials):
        return AsyncClient(credentials=self.folder / credentials, timeout=PATIENCE_S)


@pytest.fixture
def cluster(tmp_path, release):
    scratch = Unpacked(tmp_path, release)
    try:
        yield ProcessCluster(scratch)
    finally:
        scratch.stop()


def output(cluster, *arguments):
    done = cluster.tocsin("--timeout", f"{PATIENCE_S:g}s", *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def events(text):
    return [json.loads(line) for line in text.splitlines()]


async def assert_data_and_access(cluster):
    scratch, expected = cluster.scratch, cluster.scratch.expected
    exported = output(cluster, "job", "export", "billing/report")
    assert_same_jobs(exported, jobs_of(expected["jobs"]), scratch.release)
    assert output(cluster, "access", "export") == (scratch.folder / "access.yaml").read_text()
    found = events(output(cluster, "access", "log", "--after", "0", "-o", "json"))
    before = events(expected["access_log"])
    assert len(found) >= len(before) > 10
    for old, new in zip(before, found, strict=False):
        assert old.items() <= new.items()
    async with scratch.client("billing-editor.cred") as editor:
        assert (await editor.get_run(expected["run"])).attempts[0].error.kind == "exit-code-1"
        with pytest.raises(NotAllowed):
            await editor.get_job("default/large")
    async with scratch.client("revoked.cred") as revoked:
        with pytest.raises(NotAllowed, match="revoked"):
            await revoked.get_job("billing/report")


@each_secured_release
async def test_the_folders_keep_their_members_access_rules_and_logs(cluster):
    scratch = cluster.scratch
    cluster.start()
    await assert_data_and_access(cluster)
    assert output(cluster, "cluster", "member", "list", "-o", "name").split() == ["n2", "n3", "n4"]

    async with scratch.client("billing-editor.cred") as editor:

        async def the_log_is_whole():  # The excerpt stands in while the web processes start.
            chunks = [chunk async for chunk in editor.read_log(scratch.expected["run"], attempt=1)]
            return b"".join(map(bytes, chunks)).split() == [b"%d" % n for n in range(1, 20_001)]

        await cluster.until("the log is whole", the_log_is_whole)

    scratch.start_node("n1")
    scratch.processes["n1"].wait(PATIENCE_S)
    assert "removed" in scratch.tail("n1")


def restore_n2(cluster, *flags):
    scratch = cluster.scratch
    document = yaml.safe_load(scratch.config.read_text())
    document["nodes"] = [node for node in document["nodes"] if node["id"] == "n2"]
    scratch.config_of("n2").write_text(yaml.safe_dump(document))
    shutil.rmtree(scratch.config_of("n2").with_name("data"))
    backup = scratch.folder / "backup.tocsin"
    output(cluster, "restore", backup, "-c", scratch.config_of("n2"), *flags)
    scratch.start_node("n2")


@each_secured_release
async def test_the_backup_restores_with_its_access_rules(cluster):
    scratch = cluster.scratch
    restore_n2(cluster, "--no-paused")
    async with scratch.client("billing-editor.cred") as editor:
        with pytest.raises(NotAllowed, match="suspended"):
            await editor.get_job("billing/report")
    output(cluster, "access", "apply", "-f", scratch.folder / "access.yaml")
    await assert_data_and_access(cluster)


@newest_release_in_ci(RELEASES[1:], also=[V0_2])
async def test_a_worker_of_the_release_waits_through_a_paused_restore(cluster, release, released):
    scratch = cluster.scratch
    restore_n2(cluster)
    scratch.environment["worker"] = released | {
        "TOCSIN_CREDENTIALS": str(scratch.folder / "billing-worker.cred")
    }
    scratch.start("worker", ["-m", "tocsin", "worker", "shell", "--queue", "billing"])

    async def logs(text):
        assert "worker" not in scratch.dead(), scratch.tail("worker")
        return text in scratch.tail("worker", 100)

    # That of 0.2.0 warns after 10 s without a session, and would exit after two final errors.
    warning = "waiting: token" if release.schema >= 6 else "no leader for"
    await cluster.until("the worker waits", lambda: logs(warning))
    output(cluster, "token", "reactivate", "--suspended", "--yes")
    await cluster.until("the worker connects", lambda: logs("connected to"))
    assert "billing" in output(cluster, "cluster", "resume", "--yes", "-o", "name").split()
    await assert_data_and_access(cluster)
