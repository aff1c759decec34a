"""What commands say about jobs with `fixed_delay`, `per_key` and `snooze`."""

from types import SimpleNamespace

import pytest

from tocsin import InvalidArgument, RunFailed, Worker
from tocsin._specs.job_diff import history_lines
from tocsin.workers.shell import create_shell_worker


async def test_commands_show_a_pollers_last_run_and_next_time(team):
    team.tocsin("job create poll --fixed-delay 1h --command 'echo polled'")
    await team.cluster.serve(create_shell_worker("127.0.0.1:1"))
    await team.cluster.advance(60)
    for line, words in (
        ("run output poll", "polled"),
        ("job explain poll", "succeeded"),
        ("job preview poll", "fixed delay of 1h"),
        ("job audit poll", "no scheduled times"),
    ):
        assert words in team.tocsin(line).output.lower(), line
    assert len((await team.client.preview("poll")).fires) == 1
    change = SimpleNamespace(before=None, after=await team.client.get_job("poll"), kind="created")
    assert "fixed_delay" in "".join(history_lines(change))


async def test_a_delay_and_a_schedule_replace_each_other(team):
    team.tocsin("job create poll --every 1h --command true")
    team.tocsin("job update poll --fixed-delay 1h")
    assert not (await team.client.get_job("poll")).schedules
    team.tocsin("job update poll --every 1h")
    assert not (await team.client.get_job("poll")).fixed_delay

    @Worker(app="shop").job(fixed_delay="5m")
    def poll():
        pass

    assert not poll.as_job("other", every="1h").fixed_delay


async def test_a_delay_of_zero_is_refused(team):
    with pytest.raises(InvalidArgument, match="1s to 366d"):
        await team.client.apply_job("poll", command="true", fixed_delay="0s")


async def test_an_edit_names_the_runs_that_it_cannot_correct(team):
    team.tocsin("job create a --overlap allow --command 'exit 75' --snooze 1h")
    await team.cluster.serve(create_shell_worker("127.0.0.1:1"))
    old = await team.client.trigger("a", key="k")
    await team.cluster.advance(1)
    await team.client.trigger("a", key="k", delay="1d")
    assert "1h after exit code 75" in team.tocsin("job get a").stdout
    assert "warning" not in team.tocsin("job update a --command true").stderr
    assert f"run cancel {old.name}" in team.tocsin("job update a --overlap per_key").stderr
    await team.client.trigger("a", key="k", delay="1d")
    with pytest.raises(RunFailed, match="superseded"):
        await old.wait(check=True)


@pytest.mark.parametrize(("overlap", "warns"), [("skip", True), ("per_key", False)])
async def test_a_concurrency_limit_is_called_useless_only_without_overlap(team, overlap, warns):
    created = team.tocsin(f"job create a --command true --overlap {overlap} --max-concurrent 3")
    assert ("has no effect" in created.stderr) == warns
