"""Listed work outlives `keep_runs` and `run_retention`, and is erased once it leaves the list."""

import pytest

from tocsin import Permanent, Worker
from tocsin.errors import NotFound
from tocsin.testing import Cluster

JOB = "default/refund"


class Shop:
    def __init__(self, **options):
        self.worker, self.paid, self.is_broken = Worker(app="shop"), [], True

        @self.worker.job(**options)
        async def refund(order: int):
            if self.is_broken:
                raise Permanent("the bank refuses our certificate")
            self.paid.append(order)

        self._refund = refund

    async def fail(self, cluster, count):
        await cluster.serve(self.worker)
        await self.worker.sync_async()
        runs = [await self._refund.trigger_async(order) for order in range(count)]
        await cluster.advance("1m")
        self.is_broken = False
        return [run.name for run in runs]


async def unerased(cluster):
    warnings = await cluster.client.list_warnings(kinds=["past_retention"])
    return [job for warning in warnings for job in warning.jobs]


@pytest.mark.parametrize(("options", "wait"), [({}, "31d"), ({"keep_runs": 2}, "1h")])
async def test_a_repair_does_all_listed_work_beyond_the_limits_on_history(options, wait):
    shop = Shop(**options)
    async with Cluster.embedded() as cluster:
        await shop.fail(cluster, 5)
        await cluster.advance(wait)
        await cluster.client.repair_undone(JOB)
        await cluster.advance("1m")
        assert sorted(shop.paid) == [0, 1, 2, 3, 4]
        assert await cluster.client.list_undone(JOB) == []
        assert await unerased(cluster) == []


async def test_old_work_is_reported_until_a_dismissal_erases_it():
    async with Cluster.embedded() as cluster:
        first, second = await Shop().fail(cluster, 2)
        await cluster.advance("29d")
        assert await unerased(cluster) == []
        await cluster.advance("2d")
        assert await unerased(cluster) == [JOB]

        await cluster.client.dismiss(JOB, run=second)
        await cluster.advance("1m")
        with pytest.raises(NotFound):
            await cluster.client.get_run(second)
        assert [work.run for work in await cluster.client.list_undone(JOB)] == [first]

        await cluster.client.dismiss(JOB)
        await cluster.advance("1m")
        assert await cluster.runs(JOB) == []
        assert await cluster.client.list_undone(JOB) == []
        assert await unerased(cluster) == []
