"""A job is undone, blocked or overdue, and every view shows what `ListProblems` says."""

import json
import re
from datetime import timedelta

import pytest

from tests.support.dashboard import Pages, dashboard
from tests.support.old_schemas import held_at, leading_at
from tests.support.problems import urgent
from tocsin import (
    Cron,
    InvalidArgument,
    Job,
    Notify,
    Permanent,
    RetryPolicy,
    Worker,
)
from tocsin_node.service import _scans

KINDS = "undone", "blocked", "overdue"
BILL, REPORT, OPS = "default/bill", "default/report", "default/ops"
RUN = f"{BILL}/20270101T010000Z"
ONCE = RetryPolicy(max_attempts=1)
FAILED = {(BILL, "undone"), (REPORT, "blocked")}


class Site(Pages):
    def __init__(self, cluster, url):
        super().__init__(cluster, url)
        self.broken, self.calls = {}, []

    def handle(self, ctx):
        self.calls.append(ctx.job)
        if ctx.job in self.broken:
            raise self.broken[ctx.job]("card expired")

    async def add(self, name, **fields):
        await self.client.apply_job(Job(name=name, handler="handle", **fields))

    async def agree(self, expected, *, silenced=frozenset()):
        """Asserts that each view has exactly these jobs and kinds of urgent problem.

        The overview also lists and counts the undone work of `silenced` jobs.
        """
        await self.cluster.advance(61)  # The series wait this long for work that has just come due.
        groups = await self.client.list_problems()
        assert urgent(groups) == expected
        assert await self._series() == expected
        assert self._job_list() == expected
        for kind in KINDS:
            jobs = {job for job, own in expected if own == kind}
            assert (
                set(self.tocsin(f"job list --filter problem={kind} -o name").stdout.split()) == jobs
            )
            found = await self.page(f"/jobs?show={kind}")
            assert set(re.findall(r'name="selected" value="(.*?)"', found)) == jobs
        await self._agree_on_overview(expected | {(job, "undone") for job in silenced})
        self._agree_in_doctor(groups, expected)

    async def _series(self):
        embedded = self.cluster._embedded
        named, *_ = await embedded.call(embedded._leader()._services.job_series.compute())
        return {(each.labels["tocsin_job"], each.labels["kind"]) for each in named.samples}

    def _job_list(self):
        rows = self.tocsin("job list -o wide").stdout.splitlines()[1:]
        return {(row.split()[0], kind) for row in rows for kind in KINDS if kind in row}

    async def _agree_on_overview(self, expected):
        page = await self.page("/")
        counts = dict(re.findall(r'id="count-(\w+)".*?<b>(\d+)</b>', page))
        assert counts == {kind: str(sum(own == kind for _, own in expected)) for kind in KINDS}
        for job, _ in expected:
            assert f'href="/jobs/{job}"' in page

    def _agree_in_doctor(self, groups, expected):
        report = json.loads(
            self.tocsin("doctor --team -o json", exit_code=8 if expected else 0).stdout
        )
        failed = [each for each in report["findings"] if each["level"] == "failed"]
        problems = [group.problem for group in groups if group.problem.urgent]
        assert [(each["check"], each["subject"]) for each in failed] == [
            (problem.kind, problem.subject) for problem in problems
        ]
        for job, _ in expected:
            assert job in str(failed)


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)  # never answer from an earlier scan
    async with dashboard(monkeypatch, "2027-01-01T00:59:30Z") as (cluster, url):
        site, worker = Site(cluster, url), Worker()
        worker.add_handler("handle", site.handle)
        await cluster.serve(worker)
        yield site


@pytest.fixture
async def failed(site):
    """An hourly job has failed at 01:00, and so has not started the job after it."""
    site.broken[BILL] = Permanent
    await site.add(BILL, schedules=[Cron("0 * * * *")])
    await site.add(REPORT, after=[BILL])
    await site.agree(FAILED)
    site.broken.clear()
    return site


@pytest.mark.parametrize(
    "selection", ["", f"--run {RUN}", "--through 2027-01-01", "--from 2027-01-01T01:00:00Z"]
)
async def test_a_dismissal_ends_the_problem_everywhere(failed, selection):
    failed.tocsin(f"job dismiss {BILL} {selection} --yes")
    await failed.agree(set())
    assert "Nothing needs attention" in await failed.page("/")
    for job in BILL, REPORT:
        assert not re.search(
            r">(Retry|Repair)[^<]*</button>|Blocked|undone</", await failed.page(f"/jobs/{job}")
        )
        assert not re.search(r"run retry|job repair", failed.tocsin(f"job get {job}").stdout)
    assert failed.calls == [BILL]

    failed.broken[BILL] = Permanent
    await failed.cluster.advance("1h")
    await failed.agree(FAILED)


async def test_the_dismissal_of_a_triggered_run_or_a_part_ends_its_problem(site):
    site.broken = {BILL: Permanent, REPORT: Permanent}
    await site.add(BILL)
    await site.add(REPORT, parts=["globex"])
    run = await site.client.trigger(BILL)
    await site.client.trigger(REPORT)
    await site.agree({(BILL, "undone"), (REPORT, "undone")})
    site.tocsin(f"job dismiss {BILL} --run {run.name} --yes")
    await site.agree({(REPORT, "undone")})
    site.tocsin(f"job dismiss {REPORT} --part globex --yes")
    await site.agree(set())


async def test_the_advised_repair_ends_the_failure_and_what_it_blocks(failed):
    (group,) = await failed.client.list_problems()
    assert (group.problem.cause, [effect.jobs for effect in group.effects]) == (
        "failed",
        [(REPORT,)],
    )
    assert (await failed.page(f"/jobs/{BILL}")).count(">Repair</button>") == 1
    failed.tocsin(group.problem.advice.command.removeprefix("tocsin ") + " --yes --no-wait")
    await failed.agree(set())
    assert failed.calls == [BILL, BILL, REPORT]


async def test_a_later_success_unblocks_the_next_job_but_leaves_the_time_undone(failed):
    await failed.cluster.advance("1h")
    await failed.agree({(BILL, "undone")})


async def test_a_later_success_ends_the_problem_of_a_latest_only_job(site):
    site.broken[BILL] = Permanent
    await site.add(BILL, schedules=[Cron("0 * * * *")])
    await site.agree({(BILL, "undone")})
    site.broken.clear()
    await site.cluster.advance("1h")
    await site.agree(set())


async def test_a_silent_pause_keeps_a_problem_but_not_its_urgency(failed):
    failed.tocsin(f"job pause {BILL} --silent --until 2027-01-01T09:00:00Z")
    await failed.agree(set(), silenced={BILL})
    (problem,) = (await failed.client.get_job(BILL)).problems
    assert (problem.kind, problem.urgent) == ("undone", False)


async def test_both_deadlines_make_a_job_overdue(site):
    site.broken[BILL] = RuntimeError
    slow = RetryPolicy(max_attempts=2, initial_backoff=timedelta(minutes=10))
    limit = timedelta(minutes=2)
    await site.add(BILL, finish_within=limit, retry_policy=slow)
    await site.add(REPORT, must_succeed_within=limit)
    await site.client.trigger(BILL)
    await site.cluster.advance("2m")
    await site.agree({(BILL, "overdue"), (REPORT, "overdue")})
    site.broken.clear()
    await site.cluster.advance("15m")
    await site.client.trigger(REPORT)
    await site.agree(set())


# -- subscriptions


async def notify(site, policy):
    """Sends one event to a subscription whose deliveries fail."""
    site.broken[OPS] = RuntimeError
    await site.add(OPS, notify=Notify(["SUCCEEDED"]), retry_policy=policy)
    await site.add(BILL)
    await site.client.trigger(BILL)


async def test_a_subscription_is_blocked_while_its_attempts_keep_failing(site):
    wait = timedelta(minutes=4)
    await notify(site, RetryPolicy(max_attempts=9, initial_backoff=wait, max_backoff=wait))
    await site.agree(set())
    (problem,) = (await site.client.get_job(OPS)).problems
    assert (problem.cause, problem.urgent) == ("delivery_failing", False)
    await site.cluster.advance(wait)
    await site.agree({(OPS, "blocked")})
    assert "cannot deliver" in await site.page("/subscriptions")
    assert "cannot deliver" in site.tocsin("notification list").stderr
    site.broken.clear()
    await site.cluster.advance(2 * wait)
    await site.agree(set())


@pytest.mark.parametrize("end", ["success", "dismissal"])
async def test_a_failed_delivery_pages_until_a_success_or_a_dismissal(site, end):
    await notify(site, ONCE)
    await site.agree({(OPS, "blocked")})
    site.broken.clear()
    site.tocsin(f"job trigger {BILL}" if end == "success" else f"job dismiss {OPS} --yes")
    await site.agree(set())


# -- upgrades


@pytest.fixture
def old_schema():
    with held_at(11), leading_at(11):
        yield


@pytest.mark.parametrize("latest_only", [True, False])
@pytest.mark.parametrize("end", ["success", "dismissal", "dismissal of the run"])
async def test_the_newest_failure_from_before_the_list_pages(old_schema, site, end, latest_only):
    site.broken[BILL] = Permanent
    policies = {} if latest_only else {"misfire_policy": "ALL", "overlap_policy": "QUEUE_ALL"}
    await site.add(BILL, schedules=[Cron("0 * * * *")], **policies)
    await site.cluster.advance("61m")
    await site.client.finalize_upgrade()
    await site.agree({(BILL, "undone")})
    *older, newest = await site.client.list_undone(BILL)
    assert (newest.nominal_time.hour, newest.before_upgrade, newest.quiet) == (2, True, False)
    assert [row.quiet for row in older] == ([] if latest_only else [True])

    site.broken.clear()
    if end == "success":
        await site.cluster.advance("1h")
    else:
        option = f"--run {newest.run}" if end == "dismissal of the run" else ""
        site.tocsin(f"job dismiss {BILL} {option} --yes")
    await site.agree(set())


async def test_a_triggered_run_that_failed_before_the_list_pages_through_a_success(
    old_schema, site
):
    site.broken[BILL] = Permanent
    await site.add(BILL)
    await site.client.trigger(BILL)
    await site.cluster.advance(5)
    await site.client.finalize_upgrade()
    site.broken.clear()
    await site.client.trigger(BILL)
    await site.agree({(BILL, "undone")})
    (group,) = await site.client.list_problems()
    site.tocsin(group.problem.advice.command.removeprefix("tocsin "))
    await site.agree(set())


async def test_an_unknown_kind_is_refused(site):
    with pytest.raises(InvalidArgument, match="problem=undone, problem=blocked, problem=overdue"):
        await anext(site.client.list_jobs(filter="problem=failing"))
    with pytest.raises(InvalidArgument, match="single_host"):
        await site.client.list_warnings(kinds=["failing"])
