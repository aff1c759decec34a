"""Which jobs need every time, and what edits, exports and upgrades do to inferred settings."""

from dataclasses import replace

import pytest

from tests.support.old_schemas import inferring_nothing
from tests.support.team import Team, team  # noqa: F401
from tocsin import Worker
from tocsin.errors import InvalidArgument

# ruff: noqa: F811

DAY = "params: {day: {type: date, default: today}}"
EVERY_TIME = "all", "queue_all", False
MERGING = "latest", "queue_one", True


def apply(team, keys, code=0):
    return team.tocsin("job apply -f -", f"{{job: a, cron: 0 7 * * *, {keys}}}", code)


async def settings(team, name="a"):
    job = await team.client.get_job(name)
    return job.misfire_policy.lower(), job.overlap_policy.lower(), job.effective_latest_only


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("handler: work", MERGING),
        (f"handler: work, {DAY}", EVERY_TIME),
        ("command: 'load $TOCSIN_NOMINAL_TIME'", EVERY_TIME),
        ("url: 'https://example.com/{{nominal_time}}'", EVERY_TIME),
        ("command: 'load $TOCSIN_NOMINAL_TIME $TOCSIN_COVERS_TO'", MERGING),
        ("handler: work, parts: {listed: true}", EVERY_TIME),
        ("handler: work, latest_only: false", EVERY_TIME),
        ("handler: work, misfire: all", EVERY_TIME),
        ("handler: work, overlap: queue_all", EVERY_TIME),
        (f"handler: work, {DAY}, overlap: allow", ("all", "allow", False)),
        (f"handler: work, {DAY}, overlap: allow, misfire: skip", ("skip", "allow", False)),
        (f"handler: work, {DAY}, latest_only: true", MERGING),
        (f"handler: work, {DAY}, misfire: latest", MERGING),
        (f"handler: work, {DAY}, overlap: queue_one", MERGING),
    ],
)
async def test_a_definition_shows_whether_every_time_matters(team, keys, expected):
    assert "warning" not in apply(team, keys).stderr
    assert await settings(team) == expected
    for flag in "", "--full":
        exported = team.tocsin(f"job export a {flag}").stdout
        assert "no changes" in team.tocsin("job diff -f -", exported).stderr


async def test_a_pipeline_changes_no_policy(team):
    apply(team, "handler: work")
    team.tocsin("job create b --cron '0 8 * * *' --handler work --needs a")
    assert await settings(team, "a") == ("latest", "queue_one", False)
    assert await settings(team, "b") == ("latest", "queue_all", False)


async def test_jobs_of_one_batch_are_judged_by_their_own_payloads(team):
    commands = {"a": "load $TOCSIN_NOMINAL_TIME", "b": "load", "c": "echo $TOCSIN_NOMINAL_TIME"}
    text = "".join(
        f"- {{job: {name}, cron: 0 7 * * *, command: '{command}'}}\n"
        for name, command in commands.items()
    )
    team.tocsin("job apply -f -", text)
    assert [await settings(team, name) for name in commands] == [EVERY_TIME, MERGING, EVERY_TIME]


async def test_a_sync_reads_the_functions(team):
    worker = Worker(app="shop")

    @worker.job(every="1h")
    def timed(ctx):
        return [ctx.nominal_time for _ in range(2)]

    @worker.job(every="1h")
    def covering(ctx):
        return ctx.nominal_time, ctx.covers_to

    @worker.job(every="1h", misfire="latest")
    def decided(ctx):
        return ctx.nominal_time

    assert not worker.sync(team.cluster.sync_client()).warnings
    assert await settings(team, "timed") == EVERY_TIME
    assert await settings(team, "covering") == await settings(team, "decided") == MERGING
    await team.client.apply_job(timed.as_job("copy", latest_only=True))
    assert await settings(team, "copy") == MERGING


@pytest.mark.parametrize("policy", ["misfire: latest", "overlap: queue_one"])
async def test_a_contradiction_is_refused(team, policy):
    refused = apply(team, f"handler: work, latest_only: false, {policy}", 1)
    assert "set latest_only: true" in refused.stderr
    apply(team, f"handler: work, {policy}")
    with pytest.raises(InvalidArgument, match="set latest_only: true"):
        await team.client.update_job("a", latest_only=False)
    job = replace(await team.client.get_job("a"), name="b", etag=0, latest_only=False)
    (result,) = await team.client.apply_jobs([job], check=False)
    assert "set latest_only: true" in result.message


async def test_an_edit_infers_again_what_it_does_not_name(team):
    apply(team, "handler: work")
    team.tocsin("job update a --param day:date=today")
    assert await settings(team) == EVERY_TIME
    assert "queue_all (because a parameter defaults" in team.tocsin("job get a").stdout
    assert "overlap" not in team.tocsin("job export a --full").stdout
    await team.client.update_job("a", priority=9)
    assert await settings(team) == EVERY_TIME
    await team.client.update_job("a", latest_only=True)
    assert await settings(team) == MERGING
    team.tocsin("job update a --unset latest_only")
    await team.client.apply_job(replace(await team.client.get_job("a"), overlap_policy="ALLOW"))
    assert await settings(team) == ("all", "allow", False)
    team.tocsin("job update a --misfire all")
    team.tocsin("job update a --unset params")
    assert await settings(team) == ("all", "allow", False)


def apply_with_earlier_defaults(team, keys):
    with inferring_nothing():
        apply(team, keys)


async def test_a_stored_job_keeps_its_settings_until_it_is_deployed_whole(team):
    apply_with_earlier_defaults(team, f"handler: work, {DAY}")
    assert await settings(team) == MERGING
    team.tocsin("job update a --priority 9")
    await team.client.update_job("a", priority=5)
    assert await settings(team) == MERGING
    (group,) = await team.client.list_warnings(kinds=["outdated_defaults"])
    assert group.jobs == ("default/a",)
    assert "overlap: queue_one" in team.tocsin("job export a").stdout

    file = f"{{job: a, cron: 0 7 * * *, handler: work, {DAY}}}"
    diff = team.tocsin("job diff -f -", file, 9).stdout
    assert "+ misfire: all" in diff
    assert "+ overlap: queue_all" in diff
    team.tocsin("job apply -f -", file)
    assert await settings(team) == EVERY_TIME
    assert await team.client.list_warnings(kinds=["outdated_defaults"]) == []


@pytest.mark.parametrize("keys", ["", f"{DAY}, misfire: all, overlap: queue_all"])
async def test_an_upgrade_does_not_make_a_safe_job_differ_from_its_file(team, keys):
    apply_with_earlier_defaults(team, f"handler: work, {keys}")
    assert await team.client.list_warnings(kinds=["outdated_defaults"]) == []
    assert "no change" in apply(team, f"handler: work, {keys}").stdout


async def test_a_deploy_confirms_a_policy_that_its_file_names(team):
    keys = f"handler: work, {DAY}, latest_only: false, overlap: queue_one"
    apply_with_earlier_defaults(team, keys)
    apply(team, keys)  # The contradiction is not new.
    assert await settings(team) == ("all", "queue_one", False)
    assert await team.client.list_warnings(kinds=["outdated_defaults"]) == []


@pytest.mark.parametrize(
    ("keys", "edit", "expected"),
    [
        ("", "--no-latest-only", EVERY_TIME),
        ("", "--param day:date=today", EVERY_TIME),
        ("overlap: allow", "--no-latest-only", ("all", "allow", False)),
        ("misfire: all, overlap: queue_all", "--latest-only", MERGING),
    ],
)
async def test_an_edit_of_which_times_matter_infers_an_earlier_jobs_policies(
    team, keys, edit, expected
):
    apply_with_earlier_defaults(team, f"handler: work, {keys}")
    team.tocsin(f"job update a {edit}")
    assert await settings(team) == expected
