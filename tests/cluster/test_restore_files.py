"""A restore is bound to its backup file."""

import json
import shutil
import time

import pytest
from click.testing import CliRunner

from tests.support.cluster import PATIENCE_S
from tests.support.raft import new_cluster
from tocsin.cli import cli
from tocsin_node.config import load
from tocsin_node.core.snapshot import capture
from tocsin_node.core.store.state import State
from tocsin_node.raft.storage import backup
from tocsin_node.verify.scratch import Scratch

__all__ = ["new_cluster"]


@pytest.fixture
def restore(tmp_path):
    """Runs `tocsin restore` for one node; the files `sunday` and `monday` exist."""
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], "")
    store = backup.SnapshotStore(tmp_path, cluster_id=load(scratch.config).cluster_id)
    for time_ms, name in enumerate(("sunday", "monday")):
        state = State()
        state.time_ms = time_ms
        store.write(backup.Base(50, 3), capture(state).chunks(), path=tmp_path / name)

    def run(file, node, *flags):
        common = ["-c", str(scratch.config), "-o", "json", "--node", node]
        return CliRunner().invoke(cli, ["restore", str(tmp_path / file), *common, *flags])

    run.scratch = scratch
    return run


def test_the_printed_values_fit_only_the_same_backup(restore, tmp_path):
    made = json.loads(restore("monday", "n1").stdout)
    same = ("--at", made["firstIndex"], "--incarnation", made["incarnation"])
    wrong = restore("sunday", "n3", *same)
    assert wrong.exit_code == 1
    assert "is not the backup" in wrong.stderr
    assert not (tmp_path / "data/n3").exists()
    shutil.copy(tmp_path / "monday", tmp_path / "renamed")
    assert json.loads(restore("renamed", "n3", *same).stdout)["incarnation"] == made["incarnation"]


def test_a_file_of_another_kind_is_not_called_a_damaged_backup(restore, tmp_path):
    (tmp_path / "access.yaml").write_text("namespaces: {}\n")
    refused = restore("access.yaml", "n1")
    assert refused.exit_code == 1
    assert "is not a Tocsin backup" in refused.stderr


def test_a_restore_names_the_members_that_it_sets(restore):
    assert "the members will be n1, n2, n3" in restore("monday", "n1", "-o", "table").stderr


@pytest.mark.parametrize(("flags", "is_paused"), [([], True), (["--no-paused"], False)])
def test_a_restore_is_paused_by_default_and_other_hosts_follow_the_first(restore, flags, is_paused):
    first = json.loads(restore("monday", "n1", *flags).stdout)
    same = "--at", first["firstIndex"], "--incarnation", first["incarnation"]
    second = json.loads(restore("monday", "n2", *same).stdout)
    assert (first["paused"], second["incarnation"]) == (is_paused, first["incarnation"])
    assert restore("monday", "n3", *same, "--no-paused").exit_code == (2 if is_paused else 0)


def test_safe_mode_cannot_start_without_the_pause(restore):
    assert restore("monday", "n1", "--safe-mode", "--no-paused").exit_code == 2


def test_a_restore_without_the_pause_says_how_to_start_again(restore):
    restore("monday", "n1", "--no-paused")
    refused = restore("monday", "n1")
    assert refused.exit_code == 1
    assert "another restore of this backup, which never started" in refused.stderr


@pytest.mark.parametrize("name", ["drill", "9ae09e32a4774f1796edd95179642dca"])
def test_an_incarnation_from_an_operator_or_an_older_release_is_kept(restore, name):
    made = restore("monday", "n1", "--at", "99", "--incarnation", name)
    assert json.loads(made.stdout)["incarnation"] == name


async def test_peers_refuse_another_file_under_the_same_incarnation(new_cluster, tmp_path):
    cluster = new_cluster(3)
    cluster.folder.mkdir()
    store = backup.SnapshotStore(tmp_path, cluster_id="tocsin")
    for node_id, day in (("n1", b"mon"), ("n2", b"mon"), ("n3", b"sun")):
        store.write(backup.Base(50, 3), [b"\x91\x92\xa1k\xa3" + day], path=tmp_path / "b")
        backup.restore(
            tmp_path / "b", cluster.folder / node_id, cluster_id="tocsin", node_id=node_id,
            at=60, incarnation="chosen",
        )  # fmt: skip
    await cluster.start()
    leader, stranger = await cluster.leader(), cluster.members["n3"]
    await leader.engine.propose(b"later=v")

    def fault():
        return leader.engine.peer_status()[-1].replication_fault

    await cluster.until(lambda: fault() or "later" in stranger.values)
    assert stranger.values == {"k": "sun"}
    assert "different backup file" in fault()

    # After a rejoin it belongs to the leader's restore.
    await cluster.stop("n3")
    shutil.rmtree(cluster.folder / "n3")
    back = cluster.members["n3"] = cluster.make("n3", rejoin=True)
    await back.engine.start()
    await cluster.until(lambda: back.engine.has_vote and back.values == leader.values)
    assert fault() == ""
    assert back.engine._parts.folder.backup == leader.engine._parts.folder.backup


def test_a_repeated_restore_keeps_its_values_until_the_node_has_started(restore, tmp_path):
    first = restore("monday", "n1", "--paused")
    made = json.loads(first.stdout)
    assert made["paused"]
    assert restore("monday", "n1", "--paused").stdout == first.stdout
    for other in (["sunday", "n1", "--paused"], ["monday", "n1", "--no-paused"]):
        assert "is not empty" in restore(*other).stderr

    same = ("--at", made["firstIndex"], "--incarnation", made["incarnation"])
    assert "is not the backup" in restore("sunday", "n2", *same).stderr
    for _ in range(2):
        assert json.loads(restore("monday", "n2", *same).stdout)["paused"]

    cluster_id = load(tmp_path / "cluster.yaml").cluster_id
    backup.DataDir.claim(tmp_path / "data/n1", cluster_id=cluster_id, node_id="n1").release()
    assert "is not empty" in restore("monday", "n1", "--paused").stderr


def test_status_and_doctor_name_separate_restores(restore, tmp_path):
    for node in ("n1", "n2", "n3"):
        assert restore("monday", node).exit_code == 0
    scratch = restore.scratch

    def tocsin(*words):
        return CliRunner().invoke(cli, [*words, "-c", str(scratch.config)])

    def refusals(printed):
        statuses = [each["status"] for each in json.loads(printed or "{}").get("nodes", ())]
        members = [member for status in statuses if status for member in status["members"]]
        return sum(bool(each.get("replicationFault")) for each in members)

    try:
        for node in scratch.node_ids:
            scratch.start_node(node)
        deadline = time.monotonic() + PATIENCE_S
        while refusals(tocsin("cluster", "status", "-o", "json").stdout) < 6:
            assert time.monotonic() < deadline
            time.sleep(0.2)
        status = tocsin("cluster", "status")
        assert status.exit_code == 5
        assert "different backup restore" in status.stderr
        assert "no quorum: the nodes refuse each other" in status.stdout
        findings = json.loads(tocsin("doctor", "-o", "json").stdout)["findings"]
    finally:
        scratch.stop()
    links = [each for each in findings if each["check"] == "links"]
    assert links
    assert all("different backup restore" in each["message"] for each in links), links
    assert all("one --incarnation" in each["fix"] for each in links)
