"""The repair of a period during an upgrade, when the leader or the client may be of 0.10.0."""

import pytest

from tests.features.test_stored_repairs import tocsin
from tests.release.single_node import single_node
from tests.support.old_schemas import held_at
from tests.support.pipeline import Pipeline, day
from tests.support.released import python
from tocsin import FailedPrecondition
from tocsin.testing import Cluster

OLD_CLIENT = """
import datetime, sys, tocsin
try:
    tocsin.Client(sys.argv[1]).repair("a", datetime.datetime.now(datetime.UTC))
except tocsin.errors.Unimplemented as error:
    print(error)
"""


@pytest.fixture
async def held(release):
    with held_at(release.schema):
        async with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster:
            pipeline = Pipeline(cluster)
            await pipeline.serve()
            yield pipeline


async def follow_the_advice(p):
    p.ran.clear()
    (problem,) = (await p.client.get_job("b")).problems
    tocsin(p, problem.advice.command.removeprefix("tocsin "))
    await p.cluster.advance(30)


async def test_a_held_cluster_refuses_a_period_until_it_is_finalized(held):
    await held.job("a", "0 1 * * *")
    held.broken.add("a 01 01:00")
    await held.to("02 12:00")
    held.broken.clear()
    with pytest.raises(FailedPrecondition, match="from_time") as refused:
        await held.client.repair_undone("a", from_time=day(1))
    assert "upgrade finalize" in refused.value.hint
    await held.client.finalize_upgrade()
    await held.client.repair_undone("a", from_time=day(1))
    await held.cluster.advance(30)
    assert held.of("a") == ["02 01:00", "01 01:00"]


async def test_the_advice_of_a_held_cluster_runs_a_skipped_time(held):
    await held.job("a", "0 1 * * *")
    await held.job("b", "0 2 * * *", "a")
    await held.client.pause_job("a", hold=False)
    await held.to("01 03:00")
    await held.client.resume_job("a", skip=True)
    await follow_the_advice(held)
    assert held.ran == ["a 01 01:00", "b 01 02:00"]


async def test_the_advice_of_a_held_cluster_retries_an_unlisted_failure(held):
    await held.job("a", "0 1,2 * * *", latest_only=True)
    await held.job("b", "0 3 * * *", "a")
    held.broken.add("a 01 01:00")
    await held.to("01 04:00")
    held.broken.clear()
    await follow_the_advice(held)
    assert held.ran == ["a 01 01:00", "b 01 03:00"]


def test_the_released_client_is_told_that_its_call_is_gone(released, tmp_path):
    with single_node(tmp_path) as cluster:
        cluster.start()
        printed = python(released, "-c", OLD_CLIENT, cluster.scratch.config)
    assert "another release than the client; upgrade" in printed
