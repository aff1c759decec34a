"""A calendar that leaves a job no time is reported when it changes, and for as long as it lasts."""

import pytest

from tests.support import team as teams
from tocsin.cli.doctor import _jobs

team = teams.team
STOPPED = "will not run on its schedule, because its calendars exclude all its times"


def closed_on(team, days, options=""):
    calendar = f"name: closed\nweekly: [{{days: [{days}]}}]"
    return team.tocsin(f"calendar apply -f - {options}", calendar).stderr


@pytest.mark.parametrize("schedule", ["--cron '0 9 * * MON'", "--at 2027-01-04T09:00Z"])
async def test_a_job_without_any_time_is_named(team, schedule):
    closed_on(team, "SUN")
    common = "--handler work --exclude closed"
    team.tocsin(f"job create payroll {schedule} {common}")
    team.tocsin(f"job create moved {schedule} {common} --on-excluded next")
    team.tocsin(f"job create daily --cron '0 9 * * *' {common}")
    assert STOPPED not in closed_on(team, "SAT, SUN")
    await team.cluster.advance("1m")
    assert list(await team.client.list_warnings(kinds=["all_excluded"])) == []

    for options in "--dry-run", "":
        lines = closed_on(team, "SUN, MON", options).splitlines()
        assert [each for each in lines if STOPPED in each] == [
            f"warning: job default/payroll {STOPPED}"
        ]
    await team.cluster.advance("1m")
    assert STOPPED not in closed_on(team, "SUN, MON")
    assert (await team.client.get_job("payroll")).next_fire_time is None
    (finding,) = _jobs.warnings(await team.client.list_warnings(kinds=["all_excluded"]))
    assert finding.check == "calendars"
    assert finding.message.endswith("exclude all their times (default/payroll)")

    closed_on(team, "SUN")
    await team.cluster.advance("1m")
    assert list(await team.client.list_warnings(kinds=["all_excluded"])) == []
    assert (await team.client.get_job("payroll")).next_fire_time.day == 4
