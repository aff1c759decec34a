"""What a team reads about its undone work must not lead it to drop or hide the wrong work."""

from tests.support.nights import nights  # noqa: F401

# ruff: noqa: F811


async def test_a_row_of_several_parts_says_whose_error_it_shows(nights):
    await nights.job("bill", listed=True)
    nights.broken |= {"bill 01T01 acme", "bill 01T01 globex"}
    await nights.to("01T02:00")
    (work,) = await nights.client.list_undone("pay/bill")
    assert work.error in ("acme: card expired", "globex: card expired")


async def test_a_row_does_not_blame_a_dismissed_part(nights):
    await nights.job("bill", listed=True)
    nights.broken |= {"bill 01T01 acme", "bill 01T01 globex"}
    await nights.to("01T02:00")
    (work,) = await nights.client.list_undone("pay/bill")
    blamed = work.reason.partition(":")[0]
    await nights.client.dismiss("pay/bill", part=blamed)
    (work,) = await nights.client.list_undone("pay/bill")
    assert (blamed in work.reason, work.error) == (False, "card expired")


async def test_a_failed_part_can_be_dismissed_before_its_run_has_ended(nights):
    await nights.job("bill", listed=True)
    nights.broken.add("bill 01T01 acme")
    nights.hanging.add("bill 01T01 globex")
    await nights.to("01T01:05")
    assert "dismissed acme" in nights.tocsin("job dismiss pay/bill --part acme")
    # A part that is still running is not listed yet.
    assert "add --run" in nights.tocsin("job dismiss pay/bill --part globex")
    line = "job dismiss pay/bill --part globex --run pay/bill/20270101T010000Z"
    assert "succeeded without globex" in nights.tocsin(line)
