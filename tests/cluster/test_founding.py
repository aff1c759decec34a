"""A cluster from `tocsin cluster init` is founded once."""

import asyncio
from dataclasses import replace
from datetime import datetime

import pytest

from tests.cluster.test_membership import address
from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.folders import lose_folder
from tocsin import AsyncClient, Job
from tocsin_node.clock import HostClock
from tocsin_node.config import ConfigError, load
from tocsin_node.raft.errors import StartRefused
from tocsin_node.raft.storage.datadir import DataDir
from tocsin_node.recovery import founding
from tocsin_node.security import provision
from tocsin_node.verify.scratch import Scratch

NODES = ("n1", "n2", "n3")
DAY_MS = 86_400_000
EARLIER = "2026-01-31T12:00:00Z"


@pytest.fixture
def prod(tmp_path):
    provision.init(tmp_path / "prod", [f"{node}={address()}" for node in NODES])
    return tmp_path / "prod"


async def test_the_founders_cannot_found_again_without_the_flag(prod):
    scratch = Scratch(prod.parent, NODES, None)
    scratch.config_of = lambda node: prod / node / "cluster.yaml"

    async def create_job():
        async with AsyncClient(credentials=prod / "admin.cred", timeout=PATIENCE_S) as admin:
            await admin.create_job(Job(name="once", handler="h"))

    async def all_ready():
        return all(" ready: " in scratch.tail(node, 100) for node in NODES)

    try:
        for node in NODES:
            scratch.start_node(node)
        await create_job()
        await ProcessCluster(scratch).until("all founders are ready", all_ready)
        for node in NODES:
            scratch.kill(node)
            lose_folder(prod / node / "data")
        for node in NODES:
            scratch.start_node(node)
        for node in NODES:
            assert await asyncio.to_thread(scratch.processes[node].wait, PATIENCE_S) == 1
            assert "already founded" in scratch.tail(node, 1)
            assert not (prod / node / "data").exists()
        for node in NODES:
            scratch.start_node(node, "--new-cluster")
        await create_job()
    finally:
        scratch.stop()


def deadline_ms(config):
    return int(datetime.fromisoformat(config.raft.found_before).timestamp()) * 1000


def test_founding_ends_after_a_week_even_if_nothing_can_be_recorded(prod):
    config = load(prod / "n1/cluster.yaml")
    assert 6.9 < (deadline_ms(config) - HostClock().wall_ms()) / DAY_MS <= 7
    founding.check(config, "n1", now_ms=deadline_ms(config) - 1)
    with pytest.raises(StartRefused, match=r"--rejoin.*--new-cluster"):
        founding.check(config, "n1", now_ms=deadline_ms(config))


@pytest.mark.parametrize("unwritable", ["n1.founded.tmp", "data/n1.founded.tmp"])
def test_one_writable_place_is_enough_for_the_record(prod, unwritable):
    config = load(prod / "n1/cluster.yaml")
    (prod / "n1/data").mkdir()
    (prod / "n1" / unwritable).mkdir()
    founding.record(config, "n1")
    with pytest.raises(StartRefused, match="already founded"):
        founding.check(config, "n1", now_ms=0)

    # The files of a later `cluster init` may be copied over these.
    later = config.raft.model_copy(update={"found_before": "2999-01-01T00:00:00Z"})
    founding.check(replace(config, raft=later), "n1", now_ms=0)


def test_only_a_folder_that_never_took_part_is_checked(prod):
    config = load(prod / "n1/cluster.yaml")
    folder = DataDir.claim(
        config.node_data_dir("n1"), cluster_id="prod", node_id="n1", members=NODES
    )
    folder.release()
    with pytest.raises(StartRefused):
        founding.check(config, "n1", now_ms=deadline_ms(config))
    folder.confirm()
    founding.check(config, "n1", now_ms=deadline_ms(config))


def test_a_file_without_the_key_has_no_deadline_and_gets_no_record(prod):
    config = founding.waived(load(prod / "n1/cluster.yaml"))
    founding.record(config, "n1")
    founding.check(config, "n1", now_ms=2**60)
    assert list(prod.rglob("*.founded")) == []


def test_moving_a_cluster_does_not_extend_the_deadline(prod):
    source = prod / "n1/cluster.yaml"
    source.write_text(source.read_text().replace(load(source).raft.found_before, EARLIER))
    moved = provision.init(prod.parent / "new", [f"{n}=a.example" for n in NODES], source=source)
    assert moved.raft.found_before == EARLIER


@pytest.mark.parametrize("text", ["soon", "2026-01-31", "2026-01-31T12:00:00", "[1]"])
def test_the_deadline_needs_a_time_and_an_offset(prod, text):
    with pytest.raises(ConfigError, match="2026-01-31T12:00:00Z"):
        load(prod / "n1/cluster.yaml", {"TOCSIN_RAFT__FOUND_BEFORE": text})
