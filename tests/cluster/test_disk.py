"""Real nodes with a damaged journal or too little disk space."""

import shutil

import pytest

from tests.support.cluster import ProcessCluster
from tocsin import ApiError, Job
from tocsin_node.verify.scratch import Scratch


@pytest.mark.parametrize("to_zero", [False, True])
async def test_a_job_survives_the_truncation_of_one_of_its_two_copies(three, to_zero):
    scratch = three.scratch
    data = scratch.folder / "data" / "n2"
    async with three.client() as client:

        async def wait_for_jobs(node_id, count):
            async def caught_up():
                try:
                    status = await client.cluster_status(node_id)
                except ApiError:
                    return False
                return status.job_count == count and not status.rejoining

            await three.until(f"{node_id} votes and has {count} jobs", caught_up)

        async def n2_exited():
            return "n2" in scratch.dead()

        await three.leader(client)
        await client.create_job(Job(name="first", handler="nobody"))
        for node_id in scratch.node_ids:
            await wait_for_jobs(node_id, 1)
        scratch.kill("n3")
        [segment] = data.glob("journal/*.seg")
        before = segment.read_bytes().rstrip(b"\0")
        await client.create_job(Job(name="precious", handler="nobody"))
        scratch.kill("n1")
        scratch.kill("n2")
        segment.write_bytes(b"" if to_zero else before)

        scratch.start_node("n2")
        scratch.start_node("n3")
        await three.until("n2 refuses to start", n2_exited)
        assert scratch.dead()["n2"] != 0
        assert f"error: journal file {segment} is damaged" in scratch.tail("n2", 1)
        assert "tocsin node --node n2 --rejoin" in scratch.tail("n2", 1)

        data.rename(data.with_name("n2-damaged"))
        scratch.start_node("n2", "--rejoin")
        scratch.start_node("n1")
        await wait_for_jobs("n2", 2)
        scratch.kill("n1")
        await three.leader(client)
        assert (await client.get_job("precious")).name == "default/precious"


async def test_writes_stop_below_the_configured_free_space(tmp_path):
    if shutil.disk_usage(tmp_path).free >= 2**40:
        pytest.skip("this disk has more free space than raft.disk_min_free can ask for")
    cluster = ProcessCluster(Scratch(tmp_path, ["n1"], "raft: {disk_min_free: 1024GiB}\n"))
    try:
        cluster.start()
        async with cluster.client() as client:
            await cluster.leader(client)
            with pytest.raises(
                ApiError, match=r"below 1048576 MiB \(raft.disk_min_free\)"
            ) as error:
                await client.create_job(Job(name="refused", handler="nobody"))
        assert error.value.reason == "DISK_FULL"
    finally:
        cluster.scratch.stop()
