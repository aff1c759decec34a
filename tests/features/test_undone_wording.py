"""What a team reads about its undone work must not lead it to drop or hide the wrong work."""

import json

import pytest

from tests.support.nights import nights  # noqa: F401
from tocsin import Worker
from tocsin.errors import SyncError

# ruff: noqa: F811

LEAVES = "pay/bill is deleted with undone work"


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


async def test_a_dismissal_before_the_run_has_ended_says_to_try_again(nights):
    await nights.job("bill", listed=True)
    nights.broken.add("bill 01T01 acme")
    nights.hanging.add("bill 01T01 globex")
    await nights.to("01T01:05")
    assert "has ended or is stuck" in nights.tocsin("job dismiss pay/bill --part acme")


async def test_a_sync_that_would_hide_undone_work_warns_and_can_refuse(nights):
    def application(name):
        worker = Worker(app="billing", namespace="pay")
        worker._use_client(nights.cluster.sync_client())
        options = {"name": name, "handler": "work", "cron": "0 1 * * *", "max_attempts": 1}
        worker.job(**options)(lambda: None)
        return worker

    await application("bill").sync_async()
    nights.broken.add("bill 01T01")
    await nights.to("01T02:00")
    with pytest.raises(SyncError, match=f"(?s){LEAVES}.*work only after"):
        await application("charge").sync_async(fail_on_warning=True)
    assert await nights.listed() == ["bill 01T01: failed"]
    synced = await application("charge").sync_async()
    assert any(LEAVES in warning for warning in synced.warnings)


async def test_a_prune_that_would_hide_undone_work_can_refuse(nights, tmp_path):
    await nights.job("bill")
    nights.broken.add("bill 01T01")
    await nights.to("01T02:00")
    (tmp_path / "jobs.json").write_text(json.dumps({"job": "pay/other", "handler": "work"}))
    prune = f"job apply -f {tmp_path}/jobs.json --prune --namespace pay --yes --fail-on-warning"
    assert LEAVES in nights.tocsin(prune, 1)
    assert await nights.listed() == ["bill 01T01: failed"]
