"""A job that loses its schedule still owes its times, since no later time can make up for them."""

from tests.apps.test_removed_jobs import HOURLY, shop  # noqa: F401

# ruff: noqa: F811


async def test_each_time_that_fails_after_the_edit_is_listed_and_repaired(shop):
    await shop.deploy(charge=HOURLY | {"overlap": "queue_all"})
    await shop.cluster.advance("160m")
    await shop.deploy(charge={})
    shop.is_broken = True
    await shop.serve("charge")
    await shop.cluster.advance("1m")
    assert await shop.rows() == [("failed", False)] * 3
    shop.is_broken = False
    await shop.client.repair_undone("shop/charge")
    await shop.cluster.advance("1m")
    assert shop.labels("charge") == [1, 2, 3]
