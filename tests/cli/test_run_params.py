"""Date parameters that default to the run's day, and finding runs by their input."""

import json
from datetime import UTC, date, datetime

import pytest

from tocsin import Cron, InvalidArgument, Job, Param, Worker
from tocsin.errors import SyncError
from tocsin.testing import run_handler

TODAY = Param("day", "date", default="today")


async def days(team, job):
    return sorted([run.params["day"] async for run in team.client.list_runs(f"default/{job}")])


async def test_today_is_the_local_day_of_the_run(team):
    team.tocsin(
        "job create a --cron '0 2 * * *' --tz Asia/Tokyo --handler h --param day:date=today"
    )
    result = team.tocsin("job create b --after a --handler h --param day:date=today")
    assert "warning" not in result.stderr
    worker, seen = Worker(), []

    @worker.handler("h")
    async def record(ctx, day):
        seen.append((ctx.job[-1], day))

    await team.cluster.serve(worker)
    await team.cluster.advance("2027-01-01T18:00:00Z")
    team.tocsin("job backfill a --from 2026-12-20T00:00Z --to 2026-12-21T00:00Z --again")
    await team.cluster.advance(5)
    assert seen == [(job, day) for day in ("2027-01-02", "2026-12-21") for job in "ab"]
    assert (await team.client.get_job("a")).params == (TODAY,)
    team.tocsin("job diff -f -", team.tocsin("job export").stdout)


async def test_a_triggered_run_keeps_the_day_on_which_it_was_due(team):
    await team.client.apply_job("a", handler="nobody", params=[TODAY])
    first = await team.client.trigger("a")
    await team.client.trigger("a", delay="48h")
    await team.client.trigger("a", params={"day": "2020-02-02"})
    await team.client.cancel_runs([first.name])
    await team.cluster.advance(24 * 3600)
    await team.client.apply_job("a", handler="nobody", params=[TODAY, Param("n", default=1)])
    assert team.tocsin(f"run retry {first.name} --current").exit_code == 0
    assert await days(team, "a") == ["2020-02-02", "2027-01-01", "2027-01-03"]


@pytest.mark.parametrize(
    ("param", "message"),
    [
        (Param("day", "date"), "needs a default.*such as today"),
        (Param("day", "date", default="today in Mars/Base"), "Mars/Base"),
        (Param("day", "date", default="today", choices=["2027-01-01"]), "choices"),
    ],
)
async def test_a_wrong_date_default_is_refused(team, param, message):
    with pytest.raises(InvalidArgument, match=message):
        await team.client.apply_job(
            Job(name="a", handler="h", params=[param], schedules=[Cron("@daily")])
        )


async def test_a_function_takes_the_day_and_a_frozen_default_is_refused(team):
    worker = Worker(app="shop")

    @worker.job(cron="@daily", misfire="latest", params={"day": "today"})
    def invoice(day: date):
        return day.isoformat()

    @worker.job(params=["day"])
    def frozen(day: date = date.today()): ...  # noqa: B008, DTZ011

    with pytest.raises(SyncError) as refused:
        worker.sync(team.cluster.sync_client())
    (refusal,) = refused.value.refusals
    assert "frozen" in refusal
    assert 'params={"day": "today"}' in refusal
    team.tocsin("namespace pause default")  # A rollback may store it.
    worker.sync(team.cluster.sync_client())
    team.tocsin("namespace resume default")
    moment = datetime(2027, 5, 6, tzinfo=UTC)
    assert run_handler(invoice, nominal_time=moment).result == "2027-05-06"
    await team.cluster.serve(worker)
    run = await team.client.trigger("invoice")
    await team.cluster.advance(1)
    assert json.loads((await team.client.get_run(run.name)).result) == "2027-01-01"


async def test_runs_are_found_by_a_parameter(team):
    team.tocsin("job create a --handler h --param who=nobody --param rate=1.5 --param dry=true")
    team.tocsin("job create other --handler h")
    team.tocsin("job trigger other")
    usual = (await team.client.trigger("a")).name
    own = (await team.client.trigger("a", params={"who": "A & B", "rate": 2, "dry": False})).name
    for options, expected in {
        "--param 'who=A & B'": [own],
        "--param who=nobody --param dry=true": [usual],
        "--param who=nobody --param dry=false": [],
        "--param rate=1.50": [usual],
        "--param rate=high": [],
        "--filter param.dry=False": [own],
    }.items():
        assert team.tocsin(f"run list -o name {options}").stdout.split() == expected, options
    team.tocsin("run cancel --filter param.rate=2 --yes")
    assert team.tocsin("run list -o name --state cancelled").stdout.split() == [own]
    assert "param.{name}=" in team.tocsin("run list --filter param.=1", None, 2).stderr


async def test_an_export_has_the_payload(team):
    await team.client.apply_job("a", handler="h", args={"order": 7})
    run = await team.client.trigger("a")
    await team.client.cancel_runs([run.name])
    exported = json.loads(team.tocsin("run export a").stdout)
    assert json.loads(exported["payload"]) == {"order": 7}
    assert exported == json.loads(team.tocsin(f"run get {run.name} -o json").stdout)
