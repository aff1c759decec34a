"""A pause of the test process leaves the leader of an in-process cluster in place."""

import time

from tests.support.api import config, create, running


async def test_the_leader_outlasts_pauses_of_the_whole_process(tmp_path):
    async with running(config(tmp_path, 3)) as cluster:
        leader = await cluster.leader()
        engine = cluster.servers[leader].group.engine
        term = engine.term
        for number in range(4):
            time.sleep(1)  # noqa: ASYNC251 - longer than any election timeout
            await create(cluster.stubs[leader], f"job{number}")
        assert (await cluster.leader(), engine.term) == (leader, term)
