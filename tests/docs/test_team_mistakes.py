"""What the commands report when the team of the five pages makes a mistake, and undoes it."""

import shlex

import pytest
from click.testing import CliRunner

from tests.docs.test_team_path import GOOD, RELIST, edited, import_billing, team  # noqa: F401
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.errors import NotAllowed, SyncError

# ruff: noqa: F811

pytestmark = pytest.mark.slow
RENAMED = edited(edited(GOOD, "def bill(", "def charge("), "after=[bill]", "after=[charge]")
SHORTER = edited(GOOD, "parts=customers,", 'parts=customers, attempt_timeout="5m",')
SYNC = "job sync billing:worker"


def tocsin(team, line, code=0, token=None):
    def client(_):
        team.tokens.current = token or team.tokens.editor
        return team.cluster.sync_client()

    result = CliRunner().invoke(cli, shlex.split(line), obj=Settings(open_client=client))
    assert result.exit_code == code, result.output
    return result.output


def sync(team, source, **options):
    """Stores the jobs of `source`, and leaves the workers as they are."""
    return import_billing(source).worker.sync(team.client(), **options)


async def deploy(team, source):
    await team.deploy(source, (f"tocsin {SYNC}{' --force' * (source == RENAMED)}", None))


async def test_a_job_that_follows_a_new_job_is_not_said_to_need_a_trigger(team):
    (note,) = sync(team, RENAMED, force=True).notes
    assert note == "no worker offers handler billing.charge on queue pay yet"
    alone = edited(RENAMED, "after=[charge], ", "")
    assert sync(team, alone).notes == ("pay/report: from now on it runs only when triggered",)


async def test_a_paused_schedule_is_not_said_to_stop_the_runs_after_a_new_job(team):
    tocsin(team, "job pause refresh_prices --schedule-only")
    both = edited(RENAMED, 'cron="0 * * * *"', 'cron="0 * * * *", after=[charge]')
    (warning,) = (each for each in sync(team, both, force=True).warnings if "it is paused;" in each)
    assert warning.startswith("pay/refresh_prices: it will not run on its schedule: ")


@pytest.mark.parametrize(
    ("source", "good", "bad"),
    [
        (RENAMED, "bill", "charge"),
        (edited(GOOD, "def remind(", "def nudge("), "remind", "nudge"),
    ],
    ids=["scheduled", "triggered"],
)
async def test_only_a_rename_and_not_its_undo_advises_keeping_the_old_job(team, source, good, bad):
    (rename,) = sync(team, source, force=True).renames
    assert rename.endswith(f'with name="{good}"')
    await team.cluster.advance("1m")
    (undo,) = sync(team, GOOD).renames
    assert undo.startswith(f"pay/{good} returns, and looks like the earlier name of pay/{bad}. ")
    assert "name=" not in undo
    assert "other idempotency keys" in rename
    assert "other idempotency keys" in undo


async def test_a_gap_names_no_job_that_was_deployed_with_the_deleted_one(team):
    await team.cluster.advance("3m")
    await deploy(team, RENAMED)
    await team.cluster.advance("1d")
    warning, removal = sync(team, GOOD).warnings
    assert removal.startswith("pay/charge is a scheduled job that is no longer defined")
    assert " created pay/charge, which may have done that work" in warning
    (gap,) = team.client().list_undone("pay")
    assert gap.created_jobs == ("pay/charge",)


async def test_a_night_that_failed_before_a_rename_is_finished_as_the_guide_says(team):
    team.shop.expired.add("globex")
    await team.cluster.advance("1d")
    team.shop.expired.clear()
    await deploy(team, RENAMED)
    await deploy(team, GOOD)
    await team.follow(RELIST)
    await team.cluster.advance("1m")
    team.assert_billed_once([2])


async def test_the_list_advises_no_repair_that_the_undo_of_a_rename_refuses(team):
    await deploy(team, RENAMED)
    team.shop.expired.add("globex")
    await team.cluster.advance("1d")
    tocsin(team, "namespace pause pay")
    await team.cluster.advance("1d")
    await deploy(team, GOOD)
    tocsin(team, "job reconcile pay/")
    tocsin(team, "namespace resume pay")
    failed, waiting = team.client().list_undone("pay/charge")
    refusal = tocsin(team, "job repair charge --relist --yes", code=10)
    for fix in failed.fix, waiting.fix:
        assert "if another job has replaced it" in fix
        assert fix in refusal
    tocsin(team, "job dismiss charge")
    assert list(team.client().list_undone("pay/charge")) == []


async def test_a_night_that_waits_for_its_listing_takes_the_new_definition(team):
    team.billing.worker.drain()
    await team.cluster.advance("1d")
    assert not any(each.startswith("pay/bill: ") for each in sync(team, SHORTER).warnings)
    await team.cluster.advance(1)
    (run,) = team.client().list_runs("pay/bill")
    assert run.job_version == team.client().get_job("pay/bill").etag


async def test_a_night_with_unfinished_parts_takes_the_new_definition(team):
    await team.cluster.advance("2027-01-01T23:59:00Z")
    team.shop.hanging.add("initech")
    await team.cluster.advance("2m")
    assert sync(team, SHORTER).warnings == ()
    await team.cluster.advance(1)
    (run,) = team.client().list_runs("pay/bill", "state=LEASED")
    assert run.job_version == team.client().get_job("pay/bill").etag


async def test_a_sync_with_a_workers_credential_names_the_role_that_it_needs(team):
    output = tocsin(team, SYNC, code=6, token=team.tokens.worker)
    assert "a sync needs the role editor" in output
    assert "editor credential" in output
    assert "viewer" not in output


@pytest.mark.parametrize(
    "line", ["job get pya/bill", "job list pya", "job repair pai/", "namespace pause pays"]
)
async def test_a_mistyped_namespace_gets_the_callers_own(team, line):
    assert "did you mean the namespace pay?" in tocsin(team, line, code=6)


async def test_no_namespace_is_suggested_that_would_be_refused_too(team):
    admin = team.cluster.client
    token = (await admin.create_token("ann", ["editor:shop", "viewer:shops"])).secret
    for line in "job get pya/bill", "job pause shops/bill":
        assert "did you mean" not in tocsin(team, line, code=6, token=token)
    with pytest.raises(NotAllowed, match="did you mean the namespace shop\\?"):
        team.cluster.sync_client().pause_job("shopss/bill", hold=False)


async def test_a_dismissal_of_a_whole_job_names_what_it_wrote_off(team):
    team.shop.expired.add("globex")
    await team.cluster.advance("3d")
    output = tocsin(team, "job dismiss bill --from 2027-01-03")
    assert [line for line in output.splitlines() if line.endswith(": dismissed")] == [
        "2027-01-03 00:00:00Z (globex): dismissed",
        "2027-01-04 00:00:00Z (globex): dismissed",
    ]


async def test_a_dismissal_of_some_times_of_a_gap_does_not_name_them_all(team):
    sync(team, RENAMED, force=True)
    await team.cluster.advance("3d")
    sync(team, GOOD)
    output = tocsin(team, "job dismiss bill --from 2027-01-04")
    assert output.endswith("\n2027-01-04 00:00:00Z: dismissed\n")
    output = tocsin(team, "job dismiss bill")
    assert "2027-01-02 00:00:00Z to 2027-01-03 00:00:00Z: dismissed\n" in output


async def test_a_dismissal_between_the_times_of_a_gap_names_none(team):
    sync(team, RENAMED, force=True)
    await team.cluster.advance("3d")
    sync(team, GOOD)
    output = tocsin(team, "job dismiss bill --from 2027-01-03 --to 2027-01-03")
    assert "nothing to dismiss" in output
    output = tocsin(team, "job dismiss bill --from 2027-01-03 --through 2027-01-03")
    assert output.endswith("\n2027-01-03 00:00:00Z: dismissed\n")
    assert [row.from_time.day for row in team.client().list_undone("pay/bill")] == [2, 4]


async def test_a_refused_sync_says_how_to_keep_a_renamed_job(team):
    team.shop.expired.add("globex")
    await team.cluster.advance("1d")
    with pytest.raises(SyncError, match=r'looks like a rename of pay/bill.*name="bill"'):
        sync(team, RENAMED, force=True, fail_on_warning=True)
