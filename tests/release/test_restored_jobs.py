"""`tocsin backup restore-jobs` brings back the jobs in each release's backups."""

import json
import tarfile
import time

import pytest

from tests.release.printed import assert_same_jobs, jobs_of
from tests.release.test_secured_cluster import output
from tests.release.test_stored_data import final_jobs
from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.released import RELEASES, V0_3, V0_5, V0_6, V0_9, each_release, shifted_clock
from tocsin_node.shards.backup import namespace as saved_namespace
from tocsin_node.verify.scratch import Scratch

# scripts/write_release_data.py stores these without admission, which no release would pass.
# Each has the first release in whose backup it is invalid.
INVALID = {"downstream": V0_3, "unhurried": V0_5, "overlap-in_order": V0_9}
INVALID |= dict.fromkeys(("streaks", "successes", "summaries"), V0_6)
BACKUPS = [
    *((each, "secured", "billing") for each in RELEASES[1:]),
    *((each, "sharded", "away") for each in RELEASES[2:]),
    *((each, "archived", "default") for each in RELEASES[4:]),
    (V0_9, "shop", "pay"),
]


@pytest.fixture
def cluster(tmp_path):
    """A node, not yet started, that has the same defaults for jobs as the recorded clusters."""
    scratch = Scratch(tmp_path, ["n1"], "raft: {segment: 4MiB, disk_reserve: 1MiB}\n")
    try:
        yield ProcessCluster(scratch)
    finally:
        scratch.stop()


def start_after(cluster, backup_time):
    """A recording may have run ahead of the real clock, by which certificates must be valid."""
    scratch = cluster.scratch
    cluster.start()
    if (shift_s := round(backup_time.timestamp() + 60 - time.time())) > 0:
        scratch.stop()
        scratch.environment["n1"] = {"PYTHONPATH": str(shifted_clock(scratch.folder, shift_s))}
        cluster.start()


def restore_jobs(cluster, backup, namespace, *options):
    """Returns what the step refused."""
    done = cluster.tocsin(
        *("--timeout", f"{PATIENCE_S:g}s", "backup", "restore-jobs", str(backup)),
        *("--namespace", namespace, "--yes", "-o", "json", *options),
    )
    assert done.stdout, done.stderr
    refused = json.loads(done.stdout)["refused"]
    assert done.returncode == bool(refused)
    return refused


@each_release
def test_every_valid_job_of_a_state_with_every_record_comes_back(release, cluster):
    saved = {name for name in final_jobs(release) if name.startswith("second/")}
    invalid = saved & {
        f"second/{name}" for name, first in INVALID.items() if release.schema >= first.schema
    }
    cluster.start()
    refused = restore_jobs(cluster, release.data / "backup.snapshot", "second")
    assert refused.keys() == invalid, refused
    assert set(output(cluster, "job", "list", "-o", "name").split()) == saved - invalid


@pytest.mark.parametrize(("release", "archive", "namespace"), BACKUPS, ids=str)
def test_jobs_come_back_as_the_release_exported_them(
    release, archive, namespace, cluster, tmp_path
):
    backup = "last-held.tocsin" if archive == "archived" else "backup.tocsin"
    with tarfile.open(release.data / f"{archive}.tar.gz") as tar:
        (tmp_path / backup).write_bytes(tar.extractfile(backup).read())
        expected = json.load(tar.extractfile("expected.json"))
    exported = jobs_of(expected.get("held", expected)["jobs"])
    wanted = [job for job in exported if job["job"].startswith(f"{namespace}/")]
    assert wanted
    start_after(cluster, saved_namespace.read(tmp_path / backup, namespace).time)
    for step in (), ("--timers",), ("--resume",):
        assert restore_jobs(cluster, tmp_path / backup, namespace, *step) == {}
    assert_same_jobs(output(cluster, "job", "export"), wanted, release)
