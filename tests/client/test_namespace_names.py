"""Every method that takes a namespace also takes it as `NAMESPACE/`."""

import pytest

from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster


async def test_a_namespace_may_end_in_a_slash():
    async with Cluster.embedded() as cluster:
        client = cluster.client
        for name in "pay/bill", "shop/mail":
            await client.apply_job(name, handler="work")
            await client.trigger(name)
        assert await client.reconcile_runs("pay/") == await client.reconcile_runs("pay")
        assert [job.name async for job in client.list_jobs("pay/")] == ["pay/bill"]
        assert [run.job async for run in client.list_runs("pay/")] == ["pay/bill"]
        assert [each async for each in client.list_calendars("pay/")] == []
        await client.list_problems("pay/")
        with pytest.raises(InvalidArgument):
            await client.cancel_matching("state=PENDING", "/")
        await client.cancel_matching("state=PENDING", "pay/")
        states = {run.job: run.state async for run in client.list_runs()}
        assert states == {"pay/bill": "CANCELLED", "shop/mail": "PENDING"}
