"""`must_succeed_within` ends with the success of a job's final run."""

import pytest

CREATE = "job create a --handler work --must-succeed-within 2h --max-attempts 1"
ONCE = "--at 2027-01-01T07:00:00Z"


async def has_alert(team, after):
    await team.cluster.advance(after)
    return (await team.client.get_job("a")).alert is not None


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "schedule", [ONCE, "--every 30m --max-runs 2", "--every 30m --end 2027-01-01T07:10:00Z"]
)
async def test_a_finished_job_alerts_only_if_its_final_run_did_not_succeed(team, schedule, fails):
    team.tocsin(f"{CREATE} {schedule}")
    await team.cluster.advance("45m")
    team.failing.update(["a"] if fails else [])
    assert await has_alert(team, "6h") == fails
    team.failing.clear()
    await team.run("a")
    assert not await has_alert(team, "6h")


async def test_only_an_edit_that_adds_a_time_starts_the_deadline_again(team):
    team.tocsin(f"{CREATE} {ONCE}")
    await team.cluster.advance("90m")
    for edit in ("--priority 9", "--must-succeed-within 3h"):
        team.tocsin(f"job update a {edit}")
        assert not await has_alert(team, "6h")
    team.tocsin("job update a --at 2027-02-01T00:00:00Z")
    assert not await has_alert(team, "2h")
    assert await has_alert(team, "2h")


async def test_a_job_that_also_runs_after_another_is_never_done(team):
    await team.create("up")
    team.tocsin(f"{CREATE} {ONCE} --after up")
    assert await has_alert(team, "6h")
