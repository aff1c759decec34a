"""Teams use the list and both verbs over HTTP with their own tokens. Handlers record each call."""

import asyncio
import contextlib
import json
import shlex
from collections import Counter, defaultdict
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

from tests.support.api import until
from tests.support.async_waiting import until as until_awaited
from tests.support.web_cluster import web_cluster, working
from tocsin import AsyncClient, Context, Permanent, Worker
from tocsin.cli import cli

pytestmark = pytest.mark.slow

CUSTOMERS = ["acme", "globex"]
FIRST, LAST = datetime(2020, 1, 1, tzinfo=UTC), datetime(2020, 1, 3, tzinfo=UTC)
NIGHTS = {"cron": "0 1 * * *", "start": FIRST, "end": LAST, "overlap": "allow"}
LISTED = {"handler": "each", "parts": {"listed": True}}


class Team:
    """Work is a tuple of the job's short name, the day of the month, and the part."""

    def __init__(self, site, name):
        self.site, self.name = site, name
        self.failing, self.calls = set(), []
        self.done, self.keys = Counter(), defaultdict(set)

    async def start(self, stack, *roles):
        teams, name = self.site.teams, self.name
        self.editor = await teams.user(f"editor:{name}", *roles)
        file = self.site.credential_file(self.editor)
        self.client = await stack.enter_async_context(AsyncClient(credentials=file))
        file = self.site.credential_file(await teams.user(f"worker:{name}"))
        worker = Worker(queues=[name], credentials=file)
        worker.add_handler("work", self._work)
        worker.add_handler("each", self._work, parts=lambda ctx: CUSTOMERS)
        await stack.enter_async_context(working(worker))
        return self

    async def _work(self, ctx: Context):
        day = ctx.nominal_time and self.site.days.get(ctx.nominal_time, ctx.nominal_time.day)
        work = ctx.job.partition("/")[2], day, ctx.part or ""
        self.calls.append(work)
        self.keys[work].add(ctx.idempotency_key)
        if work in self.failing:
            raise Permanent("card expired")
        self.done[work] += 1

    async def job(self, name, **keys):
        keys = {"handler": "work", "queue": self.name, "latest_only": False} | keys
        await self.client.apply_job(f"{self.name}/{name}", **keys)
        if "start" in keys:
            await self.client.backfill(
                f"{self.name}/{name}", keys["start"], keys["end"], again=True
            )

    async def job_that_fires(self, name, **keys):
        """Returns the schedule of its two times, which count as days 1 and 2. Pause the queue.

        A need requires these times. It would not require a backfill from before the job existed.
        """
        schedule = {"cron": "* * * * * *", "overlap": "allow"}
        await self.job(name, **schedule, misfire="all", max_runs=2, **keys)

        async def has_fired():
            runs = self.client.list_runs(f"{self.name}/{name}")
            times = sorted({run.nominal_time async for run in runs})
            self.site.days = {time: day for day, time in enumerate(times, 1)}
            return len(times) == 2

        await until_awaited(has_fired, every_s=0.05)
        first, last = self.site.days
        return schedule | {"start": first, "end": last}

    async def post(self, method, status=200, token=None, **body):
        path = f"/v1/JobService/{method}"
        response = await self.site.http(path, body, token=token or self.editor.secret)
        assert response.status == status, response.content
        return json.loads(response.content)

    async def rows(self, **body):
        return (await self.post("ListUndone", **body))["work"]

    async def until_listed(self, count):
        async def listed():
            rows = [row for row in await self.rows(parent=self.name) if not row["running"]]
            is_idle = not any([job.active_run_count async for job in self.client.list_jobs()])
            return len(rows) == count and is_idle

        await until_awaited(listed, logs=lambda: str(self.calls), every_s=0.05)
        return await self.rows(parent=self.name)

    async def until_done(self, *work):
        await until(lambda: self.done.keys() >= set(work))

    def assert_done_once(self, *work):
        assert self.done == Counter(work)
        assert {work: keys for work, keys in self.keys.items() if len(keys) > 1} == {}


@pytest.fixture
async def site(tmp_path):
    async with web_cluster(tmp_path, secured=True) as site, contextlib.AsyncExitStack() as stack:
        site.days = {}
        site.team = lambda name, *roles: Team(site, name).start(stack, *roles)
        yield site


async def with_failed_customers(site, name):
    team = await site.team(name)
    team.failing = {("bill", 1, "globex"), ("bill", 2, "acme")}
    await site.client.pause_queue(name)
    await team.job("bill", **NIGHTS, **LISTED)
    await team.job("report", after=[f"{name}/bill"])
    await site.client.resume_queue(name)
    await team.until_listed(2)
    team.failing.clear()
    return team


async def test_each_team_finishes_its_own_list(site):
    teams = [await with_failed_customers(site, name) for name in ("red", "blue")]
    for team in teams:
        job = f"{team.name}/bill"
        first, second = await team.rows()
        assert (first["job"], first["parts"], second["parts"]) == (job, ["globex"], ["acme"])
        assert "card expired" in first["error"]
        page = await team.post("ListUndone", pageSize=1)
        assert page["work"] + await team.rows(pageToken=page["nextPageToken"]) == [first, second]

        plan = (await team.post("RepairUndone", parent=team.name, validateOnly=True))["plan"]
        assert (plan["runCount"], plan["followers"]) == (2, [f"{team.name}/report"])
        dismissed = await team.post("DismissFailures", name=job, part="globex", note="closed")
        assert [each["result"] for each in dismissed["dismissals"]] == ["succeeded"]
        for is_repeated in False, True:
            answer = await team.post("RepairUndone", parent=team.name, requestId="night")
            assert answer["plan"]["repeated"] == is_repeated
        await team.until_done(("report", 1, ""), ("report", 2, ""))
        assert await team.until_listed(0) == []
    for team in teams:
        charged = ("bill", 1, "acme"), ("bill", 2, "acme"), ("bill", 2, "globex")
        team.assert_done_once(*charged, ("report", 1, ""), ("report", 2, ""))


async def test_a_repair_lists_the_parts_again_on_request(site):
    red = await with_failed_customers(site, "red")
    plan = (await red.post("RepairUndone", parent="red", relist=True))["plan"]
    assert [step["action"] for step in plan["steps"]] == ["relist"] * 2
    await red.until_done(("report", 1, ""), ("report", 2, ""))
    charged = [("bill", day, name) for day in (1, 2) for name in CUSTOMERS]
    red.assert_done_once(*charged, ("report", 1, ""), ("report", 2, ""))


async def test_another_team_and_a_viewer_are_refused(site):
    red, blue = [await with_failed_customers(site, name) for name in ("red", "blue")]
    viewer = await site.teams.user("viewer:red", "viewer:blue")
    rows = await red.rows(token=viewer.secret)
    assert [row["job"] for row in rows] == ["blue/bill"] * 2 + ["red/bill"] * 2
    assert not any(row["error"] for row in rows)
    run, call_count = rows[-1]["run"], len(red.calls)
    for parent in "red", "red/bill":
        await blue.post("ListUndone", 403, parent=parent)
    for token in blue.editor.secret, viewer.secret:
        for body in {"parent": "red"}, {"parent": "red/bill", "run": run, "validateOnly": True}:
            await red.post("RepairUndone", 403, token, **body)
        for body in {}, {"run": run}, {"part": "acme"}:
            await red.post("DismissFailures", 403, token, name="red/bill", **body)
    await blue.post("RepairUndone", 400, parent="blue", run=run)
    await blue.post("DismissFailures", 400, name="blue/bill", run=run)
    await blue.post("RepairUndone", parent="blue")
    await blue.until_listed(0)
    assert (len(await red.rows()), len(red.calls)) == (2, call_count)


@pytest.mark.parametrize("verb", ["RepairUndone", "DismissFailures"])
@pytest.mark.parametrize("link", ["after", "needs"])
async def test_another_teams_follower_runs_once_after_either_verb(site, link, verb):
    red, blue = await site.team("red"), await site.team("blue", "viewer:red")
    red.failing = {("bill", 1, "globex")}
    await site.client.pause_queue("red")
    schedule = await red.job_that_fires("bill", **LISTED)
    await blue.job("report", **{link: ["red/bill"]}, **schedule if link == "needs" else {})
    await site.client.resume_queue("red")
    await blue.until_done(("report", 2, ""))
    await red.until_listed(1)
    red.failing.clear()

    await blue.post("RepairUndone", parent="blue")
    assert (len(await red.rows()), ("report", 1, "") in blue.calls) == (1, False)
    body = {"parent": "red"} if verb == "RepairUndone" else {"name": "red/bill", "part": "globex"}
    assert "blue/" not in json.dumps(await red.post(verb, **body))
    await blue.until_done(("report", 1, ""))
    assert await red.until_listed(0) == await blue.until_listed(0) == []
    blue.assert_done_once(("report", 1, ""), ("report", 2, ""))
    assert set(red.done.values()) == {1}
    assert (("bill", 1, "globex") in red.done) == (verb == "RepairUndone")


async def test_a_follower_that_gave_up_is_repaired_only_by_its_own_team(site):
    red, blue = await site.team("red"), await site.team("blue", "viewer:red")
    red.failing = {("bill", 2, "")}
    await site.client.pause_queue("red")
    schedule = await red.job_that_fires("bill")
    await site.client.resume_queue("red")
    await red.until_listed(1)
    await blue.job("report", **schedule, needs=["red/bill"], needs_timeout="1s")
    (row,) = await blue.until_listed(1)
    assert row["job"] == "blue/report"
    red.failing.clear()
    await red.post("RepairUndone", parent="red/bill")
    await red.until_listed(0)
    assert (len(await blue.rows()), ("report", 2, "") in blue.calls) == (1, False)
    await blue.post("RepairUndone", parent="blue")
    await blue.until_listed(0)
    red.assert_done_once(("bill", 1, ""), ("bill", 2, ""))
    blue.assert_done_once(("report", 1, ""), ("report", 2, ""))


async def offboard(site, options):
    line = f"access offboard red --yes {options} --credentials {site.cluster.admin_file}"
    result = await asyncio.to_thread(CliRunner().invoke, cli, shlex.split(line))
    assert result.exit_code == 0, result.output
    await site.teams.policy("red", ["red"])


@pytest.mark.parametrize("options", ["", "--keep-jobs"])
async def test_the_next_team_sees_and_runs_nothing_of_the_earlier_one(site, options, monkeypatch):
    # As in the previous release, `keep_runs` then gives `mail` a count of dropped runs too.
    monkeypatch.setattr("tocsin_node.core.schemas.RETAINS_LISTED_WORK", 99)
    async with contextlib.AsyncExitStack() as stack:
        old = await Team(site, "red").start(stack)
        old.failing = {("bill", 1, "globex"), ("bill", 2, "acme")}
        await old.job("bill", **NIGHTS, **LISTED, keep_runs=1)
        for name in "mail", "gone":
            await old.job(name, keep_runs=1)
            old.failing.add((name, None, ""))
            for _ in range(3):
                await (await old.client.trigger(f"red/{name}")).wait()
        await old.client.delete_job("red/gone")
        await until(lambda: len(old.calls) == 10)
        earlier = await old.until_listed(4)
    await offboard(site, options)

    new = await site.team("red")
    await new.job("gone")
    if options:
        for name in "red/bill", "red/mail":
            await new.client.resume_job(name)
    else:
        await new.job("bill", every="30d", **LISTED)
        await new.job("mail")
    found = {"rows": await new.rows()}
    found["counts"] = [job.name async for job in new.client.list_jobs() if job.undone_count]
    found["filter"] = [job.name async for job in new.client.list_jobs(filter="problem=undone")]
    found["steps"] = (await new.post("RepairUndone", parent="red", gap=True))["plan"]["steps"]
    page = await site.http("/?namespace=red", token=new.editor.secret)
    found["page"] = [] if b"Nothing needs attention" in page.content else ["overview"]
    assert found == {key: [] for key in found}
    for row in filter(lambda row: row["run"], earlier):
        await new.post("RepairUndone", parent=row["job"], run=row["run"])
        dismissed = await new.post("DismissFailures", name=row["job"], run=row["run"], part="acme")
        assert dismissed["dismissals"] == []
    await (await new.client.trigger("red/mail")).wait()
    assert new.calls == [("mail", None, "")]
