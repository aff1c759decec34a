"""`tocsin job grid`."""

import json

from tocsin import Cron, Job


async def test_the_command_prints_states_and_merged_times(team):
    await team.cluster.advance("2027-01-02T00:30:00Z")
    for name in ("merged", "skipped"):
        job = Job(name=f"team/{name}", handler="work", schedules=[Cron("0 * * * *")])
        await team.client.apply_job(job)
        await team.client.pause_job(job.name, hold=False)
    await team.cluster.advance("3h")
    await team.client.resume_job("team/merged")
    await team.client.resume_job("team/skipped", skip=True)
    await team.cluster.advance("1h")
    hours = team.tocsin("job grid team/ --by hour --from 2027-01-02T01:00 --tz Europe/Berlin")
    assert hours.stdout.splitlines()[:6] == [
        "Europe/Berlin  Jan 02",
        "JOB            01 02 03 04 05",
        "team/merged     .  =  =  =  +",
        "team/skipped    .  S  S  S  +",
        "",
        "+ succeeded   = covered   S skipped   . nothing scheduled",
    ]
    assert team.tocsin("job grid team/").stdout.splitlines()[-2:] == [
        "team/merged Jan 02: 1 run covering 3 times",
        "team/skipped Jan 02: skipped; 1 of 4 done",
    ]
    whole_day = "--by hour --from 2027-01-02 --through 2027-01-02 --tz America/New_York"
    found = json.loads(team.tocsin(f"job grid team/merged {whole_day} -o json").stdout)
    assert (found["columnTime"][0], len(found["columnTime"])) == ("2027-01-02T05:00:00Z", 24)
