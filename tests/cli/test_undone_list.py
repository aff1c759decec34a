"""The list of undone work in `job list`, `job get`, `doctor` and the overview."""

import json
import re

import pytest

from tests.support.nights import nights  # noqa: F401
from tocsin.v1 import overview_pb2

# ruff: noqa: F811


async def lose_two_customers(nights):
    await nights.job("bill", listed=True, overlap="allow")
    nights.broken.add("bill 01T01 globex")
    nights.hanging.add("bill 02T01 initech")
    await nights.to("03T02:00")


async def test_the_list_has_each_row_with_the_command_that_finishes_them(nights):
    await lose_two_customers(nights)
    header, failed, stuck, note = nights.tocsin("job list pay/ --undone").splitlines()
    assert header.split() == ["JOB", "WORK", "PARTS", "WHY"]
    assert failed == "pay/bill  2027-01-01 01:00:00Z  globex   failed: card expired"
    assert stuck.startswith("pay/bill  2027-01-02 01:00:00Z  initech  stuck for 1d")
    nights.broken.clear()
    nights.hanging.clear()
    nights.tocsin(note.partition("tocsin ")[2] + " --yes --no-wait")
    await nights.to("03T03:00")
    assert len(nights.done) == len(set(nights.done)) == 9
    assert nights.tocsin("job list pay/ --undone") == "no undone work\n"


async def test_a_later_success_hides_a_failed_night_nowhere(nights):
    await nights.job("bill", listed=True)
    await nights.job("healthy")
    nights.broken.add("bill 01T01 globex")
    await nights.to("02T02:00")
    assert re.search(r"SUCCEEDED +1 undone", nights.tocsin("job list"))
    assert nights.tocsin("job list --filter problem=undone -o name") == "pay/bill\n"
    shown = nights.tocsin("job get pay/bill")
    assert "2027-01-01 01:00:00Z globex: failed: card expired" in shown
    assert "no (because it has listed parts)" in shown
    assert json.loads(nights.tocsin("job get pay/bill -o json"))["undoneCount"] == "1"
    (row,) = json.loads(nights.tocsin("job list pay/bill --undone -o json"))
    assert (row["kind"], row["parts"]) == ("failed", ["globex"])
    assert row["fix"] in nights.tocsin("doctor --team", code=8)
    nights.tocsin("job dismiss pay/bill")
    await nights.cluster.advance(60)
    nights.tocsin("doctor --team")


async def test_a_quiet_row_fails_no_check(nights):
    await nights.job("bill", listed=True, tolerate=1)
    nights.broken.add("bill 01T01 globex")
    await nights.to("01T02:00")
    assert "(quiet)" in nights.tocsin("job list --undone")
    nights.tocsin("doctor --team")


@pytest.mark.parametrize("keys", [{}, {"misfire": "all", "overlap": "queue_all"}])
async def test_repairing_an_older_night_does_not_end_the_newer_ones_failure(nights, keys):
    await nights.job("export", **keys)
    nights.broken |= {"export 01T01", "export 02T01"}
    await nights.to("02T02:00")
    nights.broken.clear()
    await nights.client.retry_runs(["pay/export/20270101T010000Z"])
    await nights.to("02T03:00")
    assert nights.done == ["export 01T01"]
    assert nights.tocsin("job list --filter result=FAILED -o name") == "pay/export\n"
    assert "FAILED" in nights.tocsin("job list pay/")
    assert "pay/export has 1 item of undone work" in nights.tocsin("doctor --team", code=8)
    request = overview_pb2.SearchJobsRequest(filter="problem=undone")
    found = await nights.client._pool.call(lambda s: s.overview.SearchJobs, request, within=10)
    assert [match.job.undone_count for match in found.matches] == [1]
    await nights.to("03T02:00")
    assert nights.tocsin("job list --filter result=SUCCEEDED -o name") == "pay/export\n"


async def test_the_option_and_the_job_file_keep_false(nights):
    nights.tocsin("job create pay/a --handler work --no-latest-only")
    assert "latest_only: false" in nights.tocsin("job export pay/a")
    nights.tocsin("job update pay/a --priority 7")
    assert (await nights.client.get_job("pay/a")).latest_only is False
    nights.tocsin("job update pay/a --unset latest_only")
    assert (await nights.client.get_job("pay/a")).latest_only is None


async def test_bad_input_is_refused(nights):
    assert "cannot be used together" in nights.tocsin("job list --undone --filter paused=true", 2)
    assert "no job in namespace typo" in nights.tocsin("job list typo/ --undone", code=3)
    assert "no job" in nights.tocsin("job list pay/typo --undone", code=3)
