"""A trigger's key can be an integer, such as a primary key. It stands for its digits."""

import pytest

from tocsin import Trigger, Worker
from tocsin.testing import Cluster


async def test_an_integer_and_its_digits_are_one_key():
    worker, sent = Worker(app="shop"), []

    @worker.job
    async def remind(text: str = ""):
        sent.append(text)

    async with Cluster.embedded() as cluster:
        client = cluster.client
        await cluster.serve(worker)
        await worker.sync_async()
        for key, text in (0, "replaced"), ("0", "zero"), (7, "cancelled"), (8, "cancelled"):
            await remind.using(key=key, delay="1h").trigger_async(text)
        await client.trigger_many(
            [Trigger("remind", key=key, delay=60, args={"text": repr(key)}) for key in ("9", 9)]
        )
        assert (await remind.get_async(0)).key == "0"
        assert await remind.cancel_async(7) == await client.cancel_by_key("remind", [8, 6]) == 1
        await cluster.advance("2h")
    assert sent == ["9", "zero"]


@pytest.mark.parametrize("key", [True, 1.0, b"7"])
def test_other_values_are_refused(key):
    @Worker(app="shop").job
    def remind(): ...

    with pytest.raises(TypeError, match="or an integer"):
        remind.using(key=key)
