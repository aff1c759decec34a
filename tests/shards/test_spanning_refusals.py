"""Calls that span shards refuse what one shard would refuse, with the same details."""

import pytest

from tests.support.api import refusal
from tests.support.shards import sharded
from tests.support.spanning import Watch, fill, user


@pytest.fixture
async def caller(tmp_path):
    async with sharded(tmp_path) as cluster:
        await cluster.place("a", 0)
        await cluster.place("b", 1)
        await fill(user(cluster), "ab", jobs=1)
        yield user(cluster)


@pytest.mark.parametrize("method", ["CancelRuns", "RetryRuns"])
async def test_a_sweep_with_a_reused_request_id_changes_no_shard(caller, method):
    nothing = "queue=none"
    await caller.call(method, parent="b", filter=nothing, request_id="one")
    await caller.call(method, filter=nothing, request_id="all")
    for reuse in {"request_id": "one"}, {"request_id": "all", "parent": "b"}:
        assert (await caller.error("CancelRuns", filter="*", **reuse)).reason == "REQUEST_ID_REUSED"
    await caller.call(method, parent="b", filter=nothing, request_id="one")
    await caller.call(method, filter=nothing, request_id="all")
    assert len((await caller.call("ListRuns", filter="state=PENDING")).runs) == 2


async def test_a_compacted_watch_names_a_revision_that_all_shards_can_resume_from(caller):
    watch = await Watch(caller).catch_up()
    watch.call.cancel()
    for name in "a/j0", "b/j0":
        await caller.call("DeleteJob", name=name, cancel_active_runs=True)
    refused = await refusal(Watch(caller, watch.revision).catch_up())
    assert refused.reason == "REVISION_COMPACTED"
    _, runs = await fill(caller, "ab", jobs=1)
    resumed = await Watch(caller, int(refused.detail["oldest_revision"])).catch_up()
    resumed.call.cancel()
    assert resumed.runs.keys() == set(runs)
