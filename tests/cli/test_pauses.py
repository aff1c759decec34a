"""Pausing and resuming from the command line, on an in-process cluster."""

import json
from datetime import timedelta

import pytest

from tests.support.problems import blocked
from tocsin import Cron, Notify, RetryPolicy
from tocsin.errors import InvalidArgument
from tocsin.types import EventKind


@pytest.mark.parametrize("skip", [False, True])
async def test_a_pause_holds_followers_of_triggers_and_a_skip_keeps_them(team, skip):
    await team.create("fetch")
    await team.create("write-db", after=["fetch"])
    assert "write-db: paused (ann)" in team.tocsin("job pause write-db --note ann").stdout
    for name in "fetch", "fetch", "write-db":
        await team.run(name)
    await team.cluster.kill_leader()
    await team.cluster.advance(60)
    assert team.started == ["fetch", "fetch"]
    reason = (await team.client.get_job("write-db")).waits_for
    assert reason == "held: job default/write-db is paused until it is resumed (ann)"
    ((problem, jobs),) = [
        (group.problem, group.jobs) for group in blocked(await team.client.list_problems())
    ]
    assert (problem.cause, problem.run_count, jobs) == ("held", 3, ("default/write-db",))
    printed = team.tocsin("job resume write-db" + " --skip" * skip).stderr
    assert "starting now: 3 waiting runs" in printed
    await team.cluster.advance(1)
    assert team.started.count("write-db") == 3


async def test_a_hold_stops_retries_but_not_a_trigger_that_ignores_it(team):
    await team.create("a", retry_policy=RetryPolicy(max_attempts=3))
    team.failing.add("a")
    await team.run("a")
    await team.run("a")
    assert "a: schedule paused" in team.tocsin("job pause a --schedule-only").stdout
    assert not (await team.client.get_job("a")).held
    assert "holding 2 waiting runs" in team.tocsin("job pause a").stderr
    await team.cluster.advance("1h")
    team.failing.clear()
    assert len(team.started) == 1
    team.tocsin("job trigger a --ignore-pause")
    await team.cluster.advance(1)
    assert len(team.started) == 2
    team.tocsin("job resume a")
    await team.cluster.advance(1)
    assert [run.state for run in await team.cluster.runs("a")] == ["SUCCEEDED"] * 3


async def test_schedule_only_says_that_it_does_not_end_a_hold(team):
    await team.create("a")
    assert "--schedule-only" not in team.tocsin("job pause a --schedule-only").stderr
    assert "--schedule-only" not in team.tocsin("job pause a").stderr
    printed = team.tocsin("job pause a --schedule-only").stderr
    assert (
        "--schedule-only was ignored, because only a resume lets the waiting runs start" in printed
    )
    assert (await team.client.get_job("a")).held


async def test_resume_says_that_a_missed_run_starts_now_and_skip_drops_it(team):
    for name in "ab":
        await team.create(name, schedules=[Cron("0 7 * * *")])
    paused = json.loads(team.tocsin("job pause --schedule-only a b -o json").stdout)
    assert [job["paused"] for job in paused] == [True, True]
    await team.cluster.advance("3h")
    assert "starting now: 1 occurrence from the pause" in team.tocsin("job resume a").stderr
    assert "skipped: 1 occurrence from the pause" in team.tocsin("job resume b --skip").stderr
    await team.cluster.advance(1)
    assert team.started == ["a"]
    (skipped,) = await team.client.list_occurrences("b")
    assert (skipped.outcome, skipped.reason) == ("SKIPPED", "pause")
    team.tocsin("job audit")


async def test_the_client_holds_by_default_and_a_skip_drops_only_scheduled_work(team):
    await team.create("fetch", schedules=[Cron("0 7 * * *")])
    await team.create("write-db", after=["fetch"])
    await team.client.trigger("write-db", delay="10m")
    await team.client.pause_job("write-db")
    await team.run("fetch")
    await team.cluster.advance("2h")
    assert team.started == ["fetch", "fetch"]
    printed = team.tocsin("job resume write-db --skip").stderr
    assert "skipped: 1 waiting run" in printed
    assert "starting now: 2 waiting runs" in printed
    await team.cluster.advance(1)
    assert team.started.count("write-db") == 2


async def test_skip_keeps_a_run_for_later_and_a_repeat_cancels_nothing(team):
    await team.create("a")
    await team.client.trigger("a", delay="1h")
    await team.client.pause_job("a", hold=True)
    await team.client.resume_job("a", skip=True, request_id="once")
    await team.client.pause_job("a", hold=True)
    await team.cluster.advance("2h")
    assert (await team.client.resume_job("a", skip=True, request_id="once")).held
    assert [run.state for run in await team.cluster.runs("a")] == ["PENDING"]


@pytest.mark.parametrize(
    "what", ["job pause a --hold", "queue pause default", "namespace pause default"]
)
async def test_a_pause_ends_by_itself_under_a_new_leader(team, what):
    await team.create("a", schedules=[Cron("0 7 * * *")])
    assert "until 2027-01-01" in team.tocsin(f"{what} --until 2027-01-01T09:00Z").stdout
    await team.cluster.kill_leader()
    await team.cluster.advance("2027-01-01T08:59:59Z")
    assert team.started == []
    await team.cluster.advance(2)
    assert team.started == ["a"]


@pytest.mark.parametrize(
    "what", ["job pause --schedule-only a", "queue pause default", "namespace pause default"]
)
async def test_a_silent_pause_delays_an_alert_until_it_ends(team, what):
    await team.create("a", must_succeed_within=timedelta(seconds=8))
    await team.create("ops", notify=Notify())
    assert "needs --until" in team.tocsin(f"{what} --silent", exit_code=2).stderr
    assert ", silent" in team.tocsin(f"{what} --silent --until 2027-01-01T06:05Z").stdout
    await team.cluster.advance(200)
    await team.cluster.kill_leader()
    assert team.events == []
    for _ in range(3):
        await team.cluster.advance(100)
    assert [event.kind for event in team.events] == [EventKind.ALERT_RAISED]


async def test_the_end_of_a_pause_is_bounded_and_a_later_pause_replaces_it(team):
    await team.create("a")
    now = team.cluster.now
    for until in now, now + timedelta(days=367):
        for pause in team.client.pause_job, team.client.pause_queue:
            with pytest.raises(InvalidArgument, match="next 366 days"):
                await pause("a", until=until)
    await team.client.pause_job("a", "why", hold=False, until=now + timedelta(hours=1))
    await team.client.pause_job("a", hold=False)
    await team.cluster.advance("2h")
    job = await team.client.get_job("a")
    assert (job.paused, job.pause_note, job.resume_time) == (True, "why", None)


async def test_apply_undoes_neither_a_resume_nor_the_brake(team):
    await team.create("ops", notify=Notify())
    file = "{job: a, handler: work, every: 1m, max_attempts: 1, pause_after_failures: 2, %s}"
    team.tocsin("job apply -f -", file % "paused: true")
    await team.cluster.advance("10m")
    assert team.started == []
    team.tocsin("job resume a --skip")
    team.tocsin("job diff -f -", file % "paused: true")
    team.tocsin("job apply -f -", file % "paused: true, priority: 1")
    team.failing.add("a")
    await team.cluster.advance("10m")
    team.tocsin("job apply -f -", file % "paused: false")
    await team.cluster.advance("10m")
    assert team.started == ["a", "a"]
    assert "automatically after 2 failed runs in a row" in team.tocsin("job get a").stdout
    assert [group.problem.cause for group in blocked(await team.client.list_problems())] == [
        "auto_paused"
    ]
    assert "use tocsin job pause" in team.tocsin("job update a --paused").stdout
    assert [event.kind for event in team.events].count(EventKind.AUTO_PAUSED) == 1


async def test_finish_within_reports_a_queued_run_once_and_stops_nothing(team):
    await team.create("ops", notify=Notify(events=[EventKind.OVERDUE]))
    team.tocsin("job create a --handler work --at 2027-01-01T07:00Z --finish-within 10m --paused")
    team.tocsin("job resume a")
    team.tocsin("job update a --queue nobody")
    await team.cluster.advance("2027-01-01T07:09:59Z")
    await team.cluster.kill_leader()
    assert team.events == []
    await team.cluster.advance("1h")
    (event,) = team.events
    assert event.run == "default/a/20270101T070000Z"
    assert "has not started" in event.error_message
    assert [run.state for run in await team.cluster.runs("a")] == ["PENDING"]


@pytest.mark.parametrize(
    "fields",
    [
        {"pause_after_failures": 1_001},
        {"finish_within": timedelta(days=401)},
        {"pause_after_failures": 1, "notify": Notify()},
        {"finish_within": timedelta(hours=1), "notify": Notify()},
    ],
)
async def test_deadlines_and_brakes_are_validated(team, fields):
    with pytest.raises(InvalidArgument, match=next(iter(fields))):
        await team.create("a", **fields)


async def test_explaining_a_job_without_a_schedule_points_to_its_newest_run(team):
    await team.create("fetch")
    await team.create("load", after=["fetch"])
    assert "give a TIME or a RUN" in team.tocsin("job explain load", exit_code=2).stderr
    await team.run("fetch")
    team.tocsin("job pause load --hold")
    await team.run("fetch")
    advice = team.tocsin("job explain load", exit_code=2).stderr
    command = advice.partition("for the newest run, use tocsin ")[2].partition("\n")[0]
    explained = team.tocsin(command).stdout
    assert "was created after run default/fetch/" in explained
    assert "the run is PENDING: held" in explained


async def test_a_duration_for_a_time_gets_the_right_spelling(team):
    assert "+2h" in team.tocsin("job pause --schedule-only fetch --until 2h", exit_code=2).stderr


async def test_a_date_that_ends_a_pause_needs_a_zone(team):
    await team.create("fetch")
    assert "a zone's name" in team.tocsin("job pause fetch --until 2027-01-08", exit_code=2).stderr
    paused = team.tocsin("job pause fetch --until '2027-01-08 Europe/Berlin'")
    assert "until 2027-01-07 23:00:00Z" in paused.stdout
