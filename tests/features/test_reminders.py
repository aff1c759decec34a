"""A subscription to `problems` is delivered one reminder a day while a problem is urgent."""

import json
from datetime import timedelta
from itertools import pairwise
from types import SimpleNamespace

import pytest

from tests.features.test_blocked_events import Site
from tocsin import Cron, EventKind, Job, Notify
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin.workers._messages import Style, message_of
from tocsin.workers.notify import body_of

MINUTE, HOUR, DAY = 60, 3_600, 86_400
PROBLEMS = ("problems",)


class Team(Site):
    async def fail(self, *names, **options):
        for name in names:
            await self.job(name, **options)
            self.broken.add(name if "/" in name else f"default/{name}")
            await self.client.trigger(name)
        await self.advance(1)

    def reminders(self, name="default/ops"):
        return [each for each in self.events.get(name, ()) if each.kind is EventKind.REMINDER]

    def reminded_of(self, name="default/ops"):
        return [tuple(each.problem_jobs) for each in self.reminders(name)]


@pytest.fixture
def nodes():
    return 1


@pytest.fixture
async def team(nodes):
    async with Cluster.embedded(nodes=nodes, now="2027-03-01T00:00:30Z") as cluster:
        team = Team(cluster)
        await team.start()
        await team.worker()
        await team.subscribe(events=PROBLEMS)
        yield team


async def test_one_reminder_a_day_covers_every_problem_until_the_last_one_ends(team):
    await team.fail("monthly")
    await team.advance(6 * HOUR)
    await team.job("unserved", "missing")
    waiting = await team.client.trigger("unserved")
    await team.job("quiet", must_succeed_within=timedelta(hours=1))
    await team.advance(18 * HOUR - MINUTE)
    assert team.reminders() == []

    await team.advance(2 * DAY + HOUR)
    jobs = "default/monthly", "default/quiet", "default/unserved"
    assert team.reminded_of() == [jobs] * 3
    assert team.reminders()[0].error_message.splitlines() == [
        "default/monthly: undone",
        "default/quiet: overdue",
        "default/unserved: blocked",
    ]

    await team.client.dismiss("monthly")
    await team.client.delete_job("quiet")
    await team.advance(DAY)
    assert team.reminded_of()[3:] == [("default/unserved",)]
    await team.worker("missing")
    await team.advance(3 * DAY)
    assert (await team.client.get_run(waiting.name)).state == "SUCCEEDED"
    assert len(team.reminders()) == 4


async def test_a_problem_after_a_healthy_time_waits_its_own_day(team):
    await team.fail("first")
    await team.advance(20 * HOUR)
    await team.client.dismiss("first")
    await team.advance(HOUR)
    await team.fail("second")
    await team.advance(23 * HOUR)
    assert team.reminders() == []
    await team.advance(2 * HOUR)
    assert team.reminded_of() == [("default/second",)]


async def test_healthy_jobs_send_nothing(team):
    await team.job("nightly", schedules=[Cron("@daily")], must_succeed_within=timedelta(hours=26))
    await team.advance(7 * DAY)
    assert team.events == {}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3])
async def test_new_leaders_neither_repeat_nor_postpone_a_reminder(team):
    await team.fail("monthly")
    for _ in range(7):
        await team.advance(8 * HOUR + 10 * MINUTE)
        await team.change_leader()
    first, second = team.reminders()
    assert timedelta(days=1) <= second.time - first.time < timedelta(days=1, minutes=5)


async def test_a_subscription_is_reminded_only_of_the_jobs_that_it_watches(team):
    await team.subscribe("default/named", PROBLEMS, jobs=["a"])
    await team.subscribe("default/labelled", PROBLEMS, labels={"owner": "pay"})
    await team.subscribe("default/failures", ("DEAD_LETTER", "BLOCKED"))
    await team.subscribe("idle/ops", PROBLEMS)
    await team.subscribe("admin/all", PROBLEMS, all_namespaces=True)
    await team.fail("a", "other/c")
    await team.fail("b", labels={"owner": "pay"})
    await team.advance(DAY + HOUR)
    assert {name: team.reminded_of(name) for name in team.events} == {
        "default/ops": [("default/a", "default/b")],
        "default/named": [("default/a",)],
        "default/labelled": [("default/b",)],
        "default/failures": [],
        "admin/all": [("default/a", "default/b", "other/c")],
    }


async def test_a_reminder_names_ten_jobs_and_counts_the_rest(team):
    names = [f"default/job-{number:02}" for number in range(12)]
    await team.fail(*reversed(names))
    await team.advance(DAY + HOUR)
    (event,) = team.reminders()

    body = json.loads(body_of(SimpleNamespace(event=event, idempotency_key="k", job=event.job)))
    assert (body["event"], body["job"]) == ("reminder", "default/ops")
    assert (body["problem_jobs"], body["problem_job_count"]) == (names[:10], 12)
    title, text, _ = message_of(event, "", Style(2_000))
    assert title == "Reminder: 12 jobs still have problems"
    listed = [f"{name}: undone" for name in names[:10]]
    assert text.splitlines()[1:] == ["Details: tocsin doctor", *listed, "and 2 more"]


async def test_a_summary_names_the_jobs_of_its_reminder(team):
    await team.subscribe(events=PROBLEMS, summary=timedelta(days=1))
    # The second failure must get a delivery of its own, or the reminder would be sent alone.
    await team.fail("a")
    await team.fail("b")
    await team.advance(DAY + HOUR)
    await team.fail("c")
    await team.advance(DAY)
    texts = [message_of(each, "", Style(2_000)) for each in team.events["default/ops"]]
    assert "Reminder: 2 jobs still have problems: default/a, default/b" in str(texts)


@pytest.mark.parametrize("paused", ["subscription", "queue"])
async def test_reminders_do_not_pile_up_while_they_cannot_be_delivered(team, paused):
    await team.fail("monthly")
    await team.advance(HOUR)
    if paused == "queue":
        await team.client.pause_queue("messages")
    else:
        await team.client.pause_job("ops", hold=False)
    await team.advance(5 * DAY)
    assert team.reminders() == []
    await (
        team.client.resume_queue("messages") if paused == "queue" else team.client.resume_job("ops")
    )
    await team.advance(HOUR)
    assert team.reminded_of() == [("default/monthly",)]


async def test_a_silent_pause_delays_a_reminder_without_starting_the_day_again(team):
    await team.fail("monthly")
    await team.advance(23 * HOUR)
    for _ in range(2):
        count = len(team.reminders())
        until = team.cluster.now + timedelta(hours=4)
        await team.client.pause_job("monthly", hold=False, until=until, silent=True)
        await team.advance(4 * HOUR - MINUTE)
        assert len(team.reminders()) == count
        await team.advance(23 * HOUR)
        assert len(team.reminders()) == count + 1
    assert all(b.time - a.time >= timedelta(days=1) for a, b in pairwise(team.reminders()))


async def test_a_subscription_cannot_name_reminders(team):
    with pytest.raises(InvalidArgument, match="events"):
        await team.client.apply_job(Job(name="x", handler="receive", notify=Notify(["REMINDER"])))
