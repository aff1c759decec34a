"""Work that release 0.8.0 left undone is finished once; see scripts/write_release_billing.py."""

import json
from collections import Counter
from datetime import UTC, datetime

import pytest

from tests.release import billing
from tests.release.test_secured_cluster import output
from tests.release.test_sharded_cluster import Unpacked, assert_whole, start, unpacked
from tests.support.released import V0_8
from tests.support.upgrades import until_schema
from tests.support.waiting import until
from tocsin_node.core.command import SCHEMA

pytestmark = pytest.mark.parametrize("release", [V0_8], ids=str)
# The parts that had not succeeded, what follows them, and the runs that waited.
CONTINUED = ("bill 3 globex", "bill 3 initech", "report 3", "remind good", "mail")
INTERRUPTED = "pay/bill/20270203T010000Z@initech"
ALLOWANCES = ("dueAllowance", "runAllowance", "idleAllowance")


def night(day):
    return datetime(2027, 2, day, 1, tzinfo=UTC)


@pytest.fixture
def cluster(tmp_path, release, monkeypatch):
    yield from unpacked(Unpacked(tmp_path, release.data / "billing.tar.gz"), monkeypatch)


class Team:
    """Compares the handler calls since the recording with those that the test has expected."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.scratch = cluster, client, cluster.scratch
        self.expected = Counter()

    def calls(self):
        return Counter(each["work"] for each in billing.calls(self.scratch.effects_file))

    async def assert_calls(self, *new):
        self.expected.update(new)

        async def is_idle():
            has_called = self.calls() >= self.expected
            return has_called and all([run.end_time async for run in self.client.list_runs("pay")])

        await self.cluster.until(f"the handlers have done {new}", is_idle)
        assert self.calls() == self.expected

    async def continue_work(self):
        """The part that was running loses its lease, and would then wait an hour for its retry."""

        async def has_expired():
            return (await self.client.get_run(INTERRUPTED)).state == "RETRY_WAIT"

        await self.cluster.until("the lease has expired", has_expired)
        await self.client.reschedule_run(INTERRUPTED, delay=0)
        self.scratch.start("worker", [str(billing.WORKER), str(self.scratch.effects_file)])
        await self.assert_calls(*CONTINUED, "event UNBLOCKED pay/mail")

    def assert_keys_are_kept(self):
        keys = {}
        for each in self.scratch.expected["calls"] + billing.calls(self.scratch.effects_file):
            if not each["work"].startswith("event"):
                name = "remind" if each["work"].startswith("remind") else each["work"]
                assert keys.setdefault(name, each["key"]) == each["key"], name


async def assert_history(cluster, client):
    """The allowance, the failures and the dismissal are as the release left them."""
    slow = json.loads(output(cluster, "job", "get", "pay/slow", "-o", "json"))
    for key in ALLOWANCES:
        assert slow[key] == cluster.scratch.expected["slow"][key] != "1800s"
    for job in "pay/bill", "pay/export":
        # Once its lease has expired, the interrupted night is listed too.
        kinds = [row.kind for row in await client.list_undone(job) if row.kind != "retrying"]
        assert kinds == ["failed"]
    assert (await client.get_job("pay/refund")).undone_count == 2


async def deleted_nights(client, job):
    (row,) = (await client.job_grid(job)).rows
    return sum(cell.state == "deleted" for cell in row.cells)


async def finish_old_failures(team):
    cluster, client = team.cluster, team.client
    output(cluster, "job", "repair", "pay/bill", "--from", "2027-02-01", "--yes")
    await team.assert_calls("bill 1 globex", "report 1")
    await client.retry_runs(["pay/refund/manual-a", "pay/refund/manual-b"])
    await team.assert_calls("refund a", "refund b")
    await client.retry_runs(["pay/payout/20270201T010000Z"])
    await team.assert_calls("payout 1")

    await client.apply_job("pay/tidy", handler="work", queue="pay", cron="0 1 * * *")
    for job, last_day in ("sweep", 2), ("tidy", 3):
        days = range(2, last_day + 1)
        assert await deleted_nights(client, f"pay/{job}") == len(days)
        await client.backfill(f"pay/{job}", night(2), night(last_day), again=True)
        await team.assert_calls(*(f"{job} {day}" for day in days))
        assert await deleted_nights(client, f"pay/{job}") == 0


async def test_the_work_opens_whole_and_is_finished_once(cluster):
    scratch = cluster.scratch
    start(cluster)
    async with scratch.client("fixture/admin.cred") as admin:
        await until_schema(cluster, admin, SCHEMA, ["n1"])
        assert_whole(cluster)
        await assert_history(cluster, admin)
        team = Team(cluster, admin)
        await team.continue_work()
        await finish_old_failures(team)
        team.assert_keys_are_kept()


async def test_failures_from_before_the_upgrade_page_only_if_they_did(cluster):
    scratch = cluster.scratch
    start(cluster)
    async with scratch.client("fixture/admin.cred") as admin:
        await until_schema(cluster, admin, SCHEMA, ["n1"])
        team = Team(cluster, admin)
        await team.continue_work()  # Its only event ends the incident that was open.
        rows = await admin.list_undone("pay")
        assert [(row.run, row.parts) for row in rows] == [
            ("pay/backup/20270203T010000Z", ()),
            ("pay/bill/20270201T010000Z", ("globex",)),
            ("pay/export/20270202T010000Z", ()),
            ("pay/payout/20270201T010000Z", ()),
            ("pay/refund/manual-a", ()),
            ("pay/refund/manual-b", ()),
        ]
        assert all(row.before_upgrade for row in rows)
        # What paged as `failing` still pages, so it is not quiet.
        paged = {
            each.split()[0] for each in scratch.expected["paging"] if each.endswith(" failing")
        }
        assert {row.job for row in rows if not row.quiet} == paged

        # A new failure does page, so the leader has looked at the jobs since the switch.
        await admin.apply_job("pay/new", handler="decline", queue="pay")
        await admin.trigger("pay/new")
        await team.assert_calls("event DEAD_LETTER pay/new")

        def series():
            return set(billing.paging_series(scratch.folder / "fixture"))

        until(lambda: "pay/new undone" in series())
        assert series() == {f"{job} undone" for job in (*paged, "pay/new")}
        await team.assert_calls()
