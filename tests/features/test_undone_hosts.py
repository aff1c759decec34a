"""Both verbs on a job that runs on each host, judged by the calls on the hosts."""

import pytest

from tests.support.billing import Billing
from tocsin import Context, Permanent, Snooze, Worker
from tocsin.testing import Cluster

pytestmark = pytest.mark.slow

HOSTS = ["web1", "web2", "web3"]
JOB = "pay/bill"
COVERED = "covers the times that it missed"
MERGING = {"latest_only": None, "misfire": "all", "overlap": "queue_one"}


class Fleet(Billing):
    """Work is an (hour, host) pair."""

    async def start(self, **keys):
        for host in HOSTS:
            await self.join(host)
        keys = {"cron": "0 * * * *", "latest_only": False, "lease": "10m"} | keys
        await self.client.apply_job(JOB, handler="rotate", each_host=True, **keys)
        await self.client.apply_job("pay/report", handler="report", after=[JOB])

    async def join(self, host):
        async def rotate(ctx: Context):
            work = ctx.nominal_time.hour, host
            self.keys[work].add(ctx.idempotency_key)
            if work in self.failing:
                raise Permanent("disk full")
            if work in self.hanging:
                raise Snooze(600)
            self.charges[work] += 1

        async def report(ctx: Context):
            self.reports.append(ctx.nominal_time.hour)

        worker = Worker(host=host, worker_id=host)
        worker.add_handler("rotate", rotate)
        worker.add_handler("report", report)
        await self.cluster.serve(worker)

    async def leave(self, host):
        await self.client.drain_worker(host)
        await self.cluster.advance(10)

    async def hosts_listed(self):
        rows = await self.client.list_undone("pay")
        return [(work.nominal_time.hour, work.kind, *work.parts) for work in rows]

    def assert_ran_once(self, hours, but=()):
        self.assert_charged_once(hours, but=but, customers=HOSTS)


@pytest.fixture
async def fleet():
    async with Cluster.embedded(now="2027-01-01T00:59:00Z") as cluster:
        yield Fleet(cluster)


async def fail_and_evict(fleet, is_evicted):
    """Fails web2 at 01:00, and web3 at 02:00, which can evict the first run."""
    fleet.failing = {(1, "web2"), (2, "web3")}
    await fleet.start(**{"keep_runs": 1} if is_evicted else {})
    await fleet.until(3)
    assert await fleet.is_kept(1) != is_evicted
    assert await fleet.hosts_listed() == [(1, "failed", "web2"), (2, "failed", "web3")]
    fleet.heal()


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_a_repair_runs_only_the_hosts_that_failed(fleet, is_evicted):
    await fail_and_evict(fleet, is_evicted)
    await fleet.join("web4")  # It gets no earlier time.
    assert is_evicted or COVERED not in await fleet.repair(f"{JOB} --dry-run")
    await fleet.repair()
    fleet.assert_ran_once([1, 2, 3])
    assert (sorted(fleet.reports), await fleet.listed()) == ([1, 2, 3], [])


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_a_dismissed_host_lets_its_run_succeed_and_is_not_repaired(fleet, is_evicted):
    await fail_and_evict(fleet, is_evicted)
    fleet.tocsin(f"job dismiss {JOB} --part web2")
    await fleet.cluster.advance(5)
    assert sorted(fleet.reports) == [1, 3]
    await fleet.repair()
    fleet.assert_ran_once([1, 2, 3], but=[(1, "web2")])
    assert (sorted(fleet.reports), await fleet.listed()) == ([1, 2, 3], [])


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_a_host_that_has_left_stays_listed_until_it_is_dismissed(fleet, is_evicted):
    await fail_and_evict(fleet, is_evicted)
    await fleet.leave("web2")
    await fleet.client.remove_host("web2")
    assert "left the roster" in await fleet.repair(code=10)
    (row,) = await fleet.client.list_undone("pay")
    assert (row.parts, sorted(fleet.reports)) == (("web2",), [2, 3])
    assert "left the roster" in row.fix
    fleet.tocsin(f"job dismiss {JOB} --part web2")
    await fleet.cluster.advance(5)
    fleet.assert_ran_once([1, 2, 3], but=[(1, "web2")])
    assert (sorted(fleet.reports), await fleet.listed()) == ([1, 2, 3], [])


async def test_an_absent_host_stays_listed_until_it_returns(fleet):
    await fleet.start()
    await fleet.leave("web2")
    await fleet.until(1, 15)
    assert COVERED not in await fleet.repair()
    await fleet.until(1, 30)
    assert await fleet.hosts_listed() == [(1, "failed", "web2")]
    await fleet.join("web2")
    await fleet.repair()
    fleet.assert_ran_once([1])
    assert (fleet.reports, await fleet.listed()) == ([1], [])


@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_a_plan_warns_that_a_returning_host_may_have_covered_its_times(fleet, keep_runs):
    await fleet.start(keep_runs=keep_runs)
    await fleet.leave("web2")
    await fleet.until(2, 15)
    await fleet.join("web2")
    await fleet.until(3)
    assert COVERED in fleet.tocsin(f"job repair {JOB} --no-wait", code=2)
    fleet.tocsin(f"job dismiss {JOB} --part web2")
    await fleet.repair()
    fleet.assert_ran_once([1, 2, 3], but=[(1, "web2"), (2, "web2")])
    assert (sorted(fleet.reports), await fleet.listed()) == ([1, 2, 3], [])


@pytest.mark.parametrize("verb", ["repair", "dismiss"])
async def test_a_stuck_host_is_restarted_or_written_off(fleet, verb):
    fleet.hanging = {(2, "web2")}
    await fleet.start()
    await fleet.until(2, 45)
    assert await fleet.hosts_listed() == [(2, "stuck", "web2")]
    fleet.heal()
    if verb == "repair":
        await fleet.repair()
    else:
        fleet.tocsin(f"job dismiss {JOB} --part web2")
    await fleet.until(2, 46)
    assert (fleet.reports, await fleet.listed()) == ([1, 2], [])
    await fleet.until(3)
    fleet.assert_ran_once([1, 2, 3], but=[(2, "web2")] * (verb == "dismiss"))


async def test_a_time_without_any_host_is_repaired_on_those_that_joined(fleet):
    await fleet.client.apply_job(
        JOB, handler="rotate", each_host=True, cron="0 * * * *", latest_only=False
    )
    await fleet.until(1)
    assert await fleet.hosts_listed() == [(1, "failed")]
    await fleet.start()
    await fleet.repair()
    fleet.assert_ran_once([1])
    assert await fleet.listed() == []


async def test_dismissing_a_host_that_a_later_run_covers_leaves_the_others_undone(fleet):
    run = f"{JOB}/20270101T020000Z"
    fleet.hanging = {(1, "web1"), (2, "web2"), (2, "web3")}
    await fleet.start(**MERGING)
    await fleet.until(2)
    await fleet.client.cancel_runs([f"{run}@web2"])
    await fleet.until(7)
    for host in ("web1", "web3"):
        fleet.tocsin(f"job dismiss {JOB} --run {run} --part {host}")
    await fleet.cluster.advance(5)
    assert 2 not in fleet.reports
    assert (2, "cancelled", "web2") in await fleet.hosts_listed()


async def test_dismissing_a_covering_host_ends_the_runs_that_it_covers(fleet):
    fleet.hanging = {(1, "web1"), (3, "web1")}
    await fleet.start(finish_within="30m", **MERGING)
    await fleet.until(3)
    fleet.tocsin(f"job dismiss {JOB} --run {JOB}/20270101T010000Z --part web1")
    await fleet.until(3, 50)
    output = fleet.tocsin(f"job dismiss {JOB} --run {JOB}/20270101T030000Z --part web1")
    assert "nothing to dismiss" not in output
    await fleet.cluster.advance("1m")
    assert await fleet.hosts_listed() == [(2, "cancelled", "web1")]
    await fleet.repair()
    fleet.assert_ran_once([1, 2, 3], but=[(1, "web1"), (3, "web1")])
