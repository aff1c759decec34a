"""A repair accounts for every time from before a namespace lost its grant, and keeps its key."""

import asyncio
from datetime import timedelta

import pytest

from tests.product_sim import site
from tests.product_sim.swarm import twins
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.schedule import Cron
from tocsin.types import Job, Need, Param, RetryPolicy
from tocsin_node.core.rules.pipelines import repairs
from tocsin_node.core.rules.undone_work import folding, undone

JOB, FOLLOWER = "alpha/bill", "alpha/report"
SECOND = timedelta(seconds=1)


class Site(twins.Play):
    """A team whose jobs are due every two seconds, at `times`.

    Attributes:
        broken: the times for which the handler of `JOB` fails.
        calls: the job, time and idempotency key of each handler call.
    """

    def __init__(self):
        super().__init__(0, twins.Variation, False, is_varied=False)
        self.broken, self.calls = set(), []

    def behaviour_for(self, context):
        async def handle(sim, worker, context):
            if not context.event:
                self.calls.append((context.job, context.covers_to, context.idempotency_key))
            if context.job == JOB and context.covers_to in self.broken:
                raise ConnectionError("secret")

        return handle

    def tell(self, story):
        async def begin():
            self.admin, self.team = self.clients["admin"], self.clients["alpha"]
            first = self.now().replace(second=4, microsecond=0)
            self.times = [first + 2 * at * SECOND for at in range(6)]
            await story(self)

        self.play(lambda _: self._do(begin()))

    async def create(self, name=JOB, last=-1, **fields):
        end = self.times[last] + SECOND
        cron = Cron("*/2 * * * * *", start_time=self.times[0], end_time=end)
        fields |= {"handler": "one", "queue": "alpha", "retry_policy": RetryPolicy(max_attempts=1)}
        await self.team.create_job(Job(name=name, schedules=[cron], **fields))

    async def after(self, time):
        await asyncio.sleep((time - self.now()).total_seconds() + 0.5)

    async def lose_grant(self, *, changes_team=False):
        await self.admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy("alpha")]))
        if changes_team:
            issued = await self.admin.create_token("next-team", ["editor:alpha"])
            self.team = self.client_with(issued.secret)
        granted = NamespacePolicy("alpha", site.queues_of("alpha"))
        await self.admin.apply_access(AccessPolicy(namespaces=[granted]))

    async def repair(self, client, *, has_period=True):
        """Returns the plan, and the handler calls that it has caused."""
        self.broken, count = set(), len(self.calls)
        plan = await client.repair_undone(JOB, from_time=self.times[0] if has_period else None)
        await self.settle()
        return plan, self.calls[count:]


@pytest.mark.parametrize("is_listed", [False, True])
def test_the_team_is_sent_to_an_admin_whose_repair_keeps_the_key(is_listed):
    async def story(sim):
        sim.broken = {sim.times[0]}
        await sim.create(latest_only=not is_listed)
        await sim.after(sim.times[-1])
        await sim.lose_grant()

        plan, calls = await sim.repair(sim.team)
        assert [(step.action, step.from_time) for step in plan.steps] == [("refuse", sim.times[0])]
        assert (calls, plan.complete) == ([], False)
        assert "ask an admin" in plan.steps[0].reason
        assert not any(text in repr(plan) for text in (f"{JOB}/", "secret", "Connection", "again"))

        _, calls = await sim.repair(sim.admin)
        assert calls == sim.calls[:1]
        plan, calls = await sim.repair(sim.team)
        assert (calls, plan.complete) == ([], True)

    Site().tell(story)


def test_no_repair_gives_the_next_team_an_earlier_teams_run():
    async def story(sim):
        sim.broken = {sim.times[0]}
        await sim.create(latest_only=False)
        await sim.after(sim.times[-1])
        await sim.lose_grant(changes_team=True)
        for client in sim.team, sim.admin:
            plan, calls = await sim.repair(client)
            assert ([step.action for step in plan.steps], calls) == (["refuse"], [])
            assert not any(text in repr(plan) for text in (f"{JOB}/", "secret", "Connection"))

    Site().tell(story)


@pytest.mark.parametrize("changes_team", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
def test_a_team_repairs_the_times_that_never_had_a_run(is_listed, changes_team):
    async def story(sim):
        await sim.create(latest_only=False, misfire_policy="SKIP", misfire_grace=SECOND / 10)
        await sim.team.pause_job(JOB, hold=False)
        await sim.after(sim.times[2])
        await sim.team.resume_job(JOB, skip=not is_listed)
        await sim.after(sim.times[-1])
        assert bool(await sim.team.list_undone(JOB)) is is_listed
        await sim.lose_grant(changes_team=changes_team)
        _, calls = await sim.repair(sim.team)
        assert sorted(time for _, time, _ in calls) == sim.times[:3]
        assert await sim.admin.list_undone(JOB) == []

    Site().tell(story)


async def fail_behind_skipped_times(sim):
    order = {"concurrency_key": "line-{{param.line}}", "params": [Param("line", default="a")]}
    skips = {"misfire_policy": "SKIP", "misfire_grace": SECOND / 10}
    sim.broken = {sim.times[-1]}
    await sim.create(overlap_policy="IN_ORDER", latest_only=False, **order, **skips)
    await sim.team.pause_job(JOB, hold=False)
    await sim.after(sim.times[-2])
    await sim.team.resume_job(JOB)
    await sim.after(sim.times[-1])


def test_a_run_that_is_hidden_before_its_turn_in_a_repair_keeps_its_key(monkeypatch):
    monkeypatch.setattr(repairs, "AT_ONCE", 2)

    async def story(sim):
        await fail_behind_skipped_times(sim)
        sim.broken = set()
        await sim.team.pause_job(JOB)
        await sim.team.repair_undone(JOB)
        await sim.lose_grant()
        await sim.team.resume_job(JOB)
        await sim.settle()
        failed, *repaired = sim.calls
        assert [time for _, time, _ in repaired] == sim.times[:-1]
        assert [row.kind for row in await sim.admin.list_undone(JOB)] == ["failed"]
        _, calls = await sim.repair(sim.admin, has_period=False)
        assert calls == [failed]

    Site().tell(story)


@pytest.mark.parametrize("has_period", [False, True])
def test_a_hidden_run_of_an_ordered_job_keeps_its_key_behind_skipped_times(has_period):
    async def story(sim):
        await fail_behind_skipped_times(sim)
        await sim.lose_grant()
        for _ in range(2):
            await sim.repair(sim.admin, has_period=has_period)
        failed, *repaired = sim.calls
        assert [time for _, time, _ in repaired] == sim.times
        assert repaired[-1] == failed

    Site().tell(story)


def test_an_admin_retries_hidden_runs_that_gave_up_although_the_list_only_counts_them(monkeypatch):
    monkeypatch.setattr(undone, "ENTRIES_MAX", 2)
    monkeypatch.setattr(folding, "REPEATS_MAX", 0)

    async def story(sim):
        sim.broken = {sim.times[0]}
        await sim.create(last=0, latest_only=False)
        await sim.create(FOLLOWER, latest_only=False, needs=[Need(JOB, on_failure="fail")])
        await sim.after(sim.times[-1])
        assert "older" in [row.kind for row in await sim.team.list_undone(FOLLOWER)]
        await sim.lose_grant()
        _, calls = await sim.repair(sim.admin)
        assert sorted(time for job, time, _ in calls if job == FOLLOWER) == sim.times

    Site().tell(story)
