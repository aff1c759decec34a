"""`tocsin doctor` on clusters and hosts with known faults."""

import json
import socket
from datetime import timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.support.cluster import PATIENCE_S, ProcessCluster, running
from tocsin import Client, Job, Unavailable
from tocsin.cli import cli
from tocsin.cli.doctor import _checks
from tocsin.diagnostics import StateDigest
from tocsin_node import config
from tocsin_node.core.snapshot import capture
from tocsin_node.core.store.state import State
from tocsin_node.monitoring import host_checks
from tocsin_node.raft.storage import backup
from tocsin_node.recovery import restore
from tocsin_node.runtime.listening import listen
from tocsin_node.verify.scratch import Scratch


def problems(scratch, *arguments):
    """Findings other than `ok`, without those that depend on the test machine's disk speed."""
    options = ["-c", str(scratch.config), "--credentials", str(scratch.credentials or "")]
    result = CliRunner().invoke(cli, ["doctor", "-o", "json", *options, *arguments])
    assert result.stdout, (result.stderr, result.exception)
    report = json.loads(result.stdout)
    assert result.exit_code == (0 if report["healthy"] else 8)
    found = [each for each in report["findings"] if each["level"] != "ok"]
    assert all(each["fix"] for each in found)
    assert report["healthy"] == all(each["level"] == "warning" for each in found)
    return {"{level} {check} {subject}".format(**each) for each in found if each["check"] != "sync"}


async def test_faults_of_a_running_cluster(tmp_path):
    with running(tmp_path, 3, secured=True) as cluster:
        scratch = cluster.scratch

        async def expect(*findings):
            async def reported():
                print(found := problems(scratch))
                return found == set(findings)

            await cluster.until(f"doctor reports {findings}", reported)

        await expect("warning backups cluster")
        async with cluster.client() as client:
            client.timeout = PATIENCE_S
            await client.backup(tmp_path / "backup")
            await expect()
            await client.create_job(Job(name="j", handler="h"))
            await expect("warning queues default")
            await client.trigger("j")
            await expect("failed queues default")
            scratch.start_worker("w", slots=1)
            await expect("warning blocked default")  # The shell worker does not offer the handler.
            await client.delete_job("j", cancel_active_runs=True)
            await expect()
            await client.pause_queue("default")
            await expect("warning blocked default")
            await client.resume_queue("default")

            # A file with both the certificate and the key must not reveal the key.
            file = tmp_path / "certs/n1.crt"
            certificate = file.read_text()
            file.write_text("damaged")
            await expect("failed certificates n1")
            file.write_text(certificate + file.with_suffix(".key").read_text())
            await expect()
            assert (await client.node_diagnostics("n1")).certificate == certificate
        scratch.kill("n3")
        await expect("failed ports n3", "failed links n1", "failed links n2")
        scratch.kill("n2")
        await expect(
            "failed ports n2", "failed ports n3", "failed links n1", "failed quorum cluster"
        )


def test_faults_of_a_host(tmp_path, monkeypatch):
    scratch = Scratch(tmp_path, ["n1"], "", secured=True)
    assert problems(scratch, "--node", "n1") == set()
    assert not (tmp_path / "data").exists()
    (tmp_path / "certs/n1.key").unlink()
    monkeypatch.setattr(host_checks.DISK, "free_bytes", lambda path: 2**20)
    with listen(config.load(scratch.config, {}).node("n1").raft_address):
        found = problems(scratch, "--node", "n1")
    assert found == {"failed certificates n1", "failed ports n1", "failed space n1"}


def test_a_name_that_does_not_resolve(tmp_path, monkeypatch):
    def unknown(*arguments, **options):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    scratch = Scratch(tmp_path, ["n1"], "")
    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert problems(scratch) == {"failed names n1", "skipped quorum cluster"}


@pytest.mark.parametrize(("sync_ms", "level"), [(2, "ok"), (60, "warning"), (700, "failed")])
def test_sync_latency(tmp_path, monkeypatch, sync_ms, level):
    syncs = []
    monkeypatch.setattr(host_checks.DISK, "datasync", syncs.append)
    monkeypatch.setattr(host_checks.HostClock, "elapsed_ms", lambda self: len(syncs) * sync_ms)
    probe = host_checks.probe_disk(config.load(Scratch(tmp_path, ["n1"], "").config, {}), "n1")
    assert probe.sync_latency == timedelta(milliseconds=sync_ms)
    assert next(_checks.disk("n1", probe)).level == level


def test_a_shard_reports_a_missing_link_only_to_a_member_that_is_up():
    shard = SimpleNamespace(
        id=1,
        state="ACTIVE",
        error="",
        leader_id="n1",
        unreachable_ids=("n2",),
        raft_addresses={"n2": "127.0.0.1:7131"},
    )
    assert [each.level for each in _checks.shard(shard, {"n1", "n2"})] == ["failed"]
    assert [each.level for each in _checks.shard(shard, {"n1"})] == ["ok"]


def test_clock_skew():
    members = [SimpleNamespace(id="n", clock_skew=timedelta(seconds=s)) for s in (0.1, 0.6, -2)]
    levels = [each.level for each in _checks.clocks(members, timedelta(seconds=1))]
    assert levels == ["ok", "warning", "failed"]


def test_a_refused_connection_is_not_reported_as_a_timeout(tmp_path):
    with (
        Client(str(Scratch(tmp_path, ["n1"], "").config)) as client,
        pytest.raises(Unavailable, match=r"GetStatus failed; n1 "),
    ):
        client.cluster_status("n1")


async def test_replicas_with_different_states_are_found(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], "")
    settings = config.load(scratch.config, {})
    store = backup.SnapshotStore(tmp_path, cluster_id=settings.cluster_id)
    for node, release in (("n1", "a"), ("n2", "a"), ("n3", "b")):
        state = State()
        state.zones["Europe/Nowhere"] = release
        store.write(backup.Base(50, 3), capture(state).chunks(), path=tmp_path / "b")
        folder = restore.make(
            settings, node, restore.plan(settings, tmp_path / "b", at=99, incarnation="i")
        )
        # Older releases do not record which backup they restored.
        identity = json.loads((folder / "identity.json").read_text())
        del identity["backup"]
        (folder / "identity.json").write_text(json.dumps(identity))

    async def reported():
        print(found := problems(scratch))
        return {each for each in found if "states" in each} == {"failed states n3"}

    try:
        for node in scratch.node_ids:
            scratch.start_node(node)
        await ProcessCluster(scratch).until("doctor reports n3", reported)
    finally:
        scratch.stop()


@pytest.mark.parametrize(
    ("answers", "levels"),
    [
        ([(7, 1, "a"), (7, 1, "b"), None], "failed failed warning"),
        ([(7, 1, "a"), (7, 1, "b"), (7, 1, "b")], "failed ok ok"),
        ([(7, 1, "a"), (7, 1, "a"), (6, 1, "b"), (7, 2, "b")], "ok ok warning warning"),
        ([(7, 1, "a"), (7, 1, "")], "warning warning"),
    ],
)
def test_only_states_of_one_entry_and_format_are_compared(answers, levels):
    found = {
        f"n{number}": each and StateDigest(index=each[0], format=each[1], digest=each[2])
        for number, each in enumerate(answers)
    }
    assert " ".join(each.level for each in _checks.states(found["n0"], found)) == levels


def test_a_founder_that_would_refuse_its_empty_directory(tmp_path):
    scratch = Scratch(tmp_path, ["n1"], "raft: {found_before: '2020-01-01T00:00:00Z'}\n")
    assert problems(scratch, "--node", "n1") == {"failed data n1"}
