"""A team rolls back a rename whose nights are partly done. Judged by what it charges."""

import re
from datetime import UTC, datetime

import pytest

from tests.docs.pages import ROOT
from tests.docs.test_team_mistakes import RENAMED, SYNC, sync, tocsin
from tests.docs.test_team_path import GOOD, edited, team  # noqa: F401
from tocsin.errors import SyncError

# ruff: noqa: F811

pytestmark = pytest.mark.slow
CHECK = "    if not shop.has_valid_card(ctx.part)"
BUGGY = edited(RENAMED, CHECK, f"    assert ctx.part != 'globex'\n{CHECK}")
WITH_BOTH = f"""{GOOD}

@worker.job(parts=customers, params={{"day": "today"}})
def charge(ctx: Context, day: date) -> None:
    bill(ctx, day)
"""


DEPLOYS = (ROOT / "docs/reference/deploys.md").read_text()
UNDO_A_RENAME = re.findall(
    r"`(tocsin job (?:repair|dismiss) [^`]+)`",
    DEPLOYS.partition("### Undo a rename")[2].partition("\n#")[0],
)


async def roll_back(team):
    """The first night has failed, the second is retrying, and the third has not begun."""
    await team.deploy(BUGGY, (f"tocsin {SYNC} --force", None))
    await team.cluster.advance("2027-01-03T00:00:01Z")
    tocsin(team, "namespace pause pay")
    await team.cluster.advance("1d")
    return await team.deploy(GOOD, (f"tocsin {SYNC}", None))


def parts_by_day(team):
    return {row.from_time.day: row.parts for row in team.client().list_undone("pay/charge")}


@pytest.mark.parametrize("dismisses_first", [False, True])
@pytest.mark.parametrize("resumes_first", [False, True])
async def test_each_customer_is_billed_once(team, dismisses_first, resumes_first):
    await roll_back(team)
    if dismisses_first:
        tocsin(team, "job dismiss bill")
    tocsin(team, "job reconcile pay/")
    if resumes_first:
        tocsin(team, "namespace resume pay")
    output = await team.deploy(WITH_BOTH, (f"tocsin {SYNC}", None))
    if not resumes_first:
        tocsin(team, "job reconcile pay/")
        tocsin(team, "namespace resume pay")
    await team.cluster.advance("1h")
    await team.follow(("tocsin job repair charge --yes", None))
    tocsin(team, "job dismiss bill")
    await team.follow(("tocsin job repair report --gap", None))
    assert sorted(day.day for day in team.shop.reports) == [2, 3, 4]
    nights = ["2027-01-02", "2027-01-03", "2027-01-04"]
    customers = team.shop.customer_ids()
    assert team.shop.charges == {f"{night}/{each}": 1 for night in nights for each in customers}
    assert "reconcile" not in output
    assert "before you resume" not in output
    assert list(team.client().list_undone("pay")) == []


WITH_TIMERS = edited(
    edited(BUGGY, "def remind(", "def nudge("), "    remind.using", "    nudge.using"
)
WITH_ALL = f"""{WITH_BOTH}

@worker.job
def nudge(ctx: Context, customer: str) -> None:
    remind(ctx, customer)
"""


async def test_the_steps_of_the_guide_do_each_day_and_timer_once(team):
    """`bill` and `remind` were renamed. Each of their names gets a timer."""
    team.billing.set_reminder("acme", datetime(2027, 1, 3, 12, tzinfo=UTC))
    await team.deploy(WITH_TIMERS, (f"tocsin {SYNC} --force", None))
    team.billing.set_reminder("globex", datetime(2027, 1, 3, 12, tzinfo=UTC))
    team.billing.set_reminder("initech", datetime(2027, 1, 6, tzinfo=UTC))
    await team.cluster.advance("2027-01-03T00:00:01Z")
    tocsin(team, "namespace pause pay")
    await team.cluster.advance("1d")
    await team.deploy(GOOD, (f"tocsin {SYNC}", None))
    tocsin(team, "namespace resume pay")
    await team.cluster.advance("1d")

    await team.deploy(WITH_ALL, (f"tocsin {SYNC}", None))
    assert "must succeed first" in tocsin(team, "job repair report --gap --dry-run")
    for command in UNDO_A_RENAME:
        await team.follow((command, None))
        await team.cluster.advance("1h")
    await team.cluster.advance("2027-01-06T12:00:00Z")
    await team.deploy(GOOD, (f"tocsin {SYNC}", None))
    await team.cluster.advance("2027-01-07T13:00:00Z")

    assert len(team.keys.pop(("pay/nudge", None, ""))) == 2
    team.assert_billed_once(range(2, 8))
    assert sorted(team.shop.reminders) == ["acme", "globex", "initech"]
    assert {"pay/charge", "pay/nudge"}.isdisjoint(job.name for job in team.client().list_jobs())


WITH_BOTH_SCHEDULED = edited(
    WITH_BOTH, "@worker.job(parts=customers", '@worker.job(cron="0 1 * * *", parts=customers'
)


async def roll_back_without_a_failure(team):
    """`charge` has done its two nights, so the rollback deletes it."""
    await team.cluster.advance("1h")  # Jobs from the same minutes would count as the same deploy.
    await team.deploy(RENAMED, (f"tocsin {SYNC} --force", None))
    await team.cluster.advance("2027-01-03T12:00:00Z")
    tocsin(team, "namespace pause pay")
    await team.deploy(GOOD, (f"tocsin {SYNC}", None))


@pytest.mark.parametrize("go_back", [roll_back, roll_back_without_a_failure])
@pytest.mark.parametrize("is_paused", [False, True])
async def test_the_other_name_cannot_return_with_its_schedule(team, go_back, is_paused):
    await go_back(team)
    if not is_paused:
        tocsin(team, "namespace resume pay")
    with pytest.raises(SyncError, match=r"pay/charge returns with the schedule of pay/bill.*twice"):
        sync(team, WITH_BOTH_SCHEDULED)
    if is_paused:
        tocsin(team, "namespace resume pay")
    await team.cluster.advance("2027-01-05T12:00:00Z")
    assert team.shop.charges["2027-01-05/acme"] == 1


async def test_the_other_name_returns_with_its_schedule_if_forced(team):
    await roll_back(team)
    await team.deploy(WITH_BOTH_SCHEDULED, (f"tocsin {SYNC} --force", None))
    assert not team.client().get_job("pay/charge").retired


async def test_the_other_name_can_replace_the_first_again(team):
    await roll_back(team)
    await team.deploy(RENAMED, (f"tocsin {SYNC}", None))
    assert not team.client().get_job("pay/charge").retired


async def test_the_advice_for_the_gap_follows_the_work_of_the_other_name(team):
    await team.cluster.advance("1h")
    await roll_back(team)
    tocsin(team, "namespace resume pay")
    await team.deploy(WITH_BOTH, (f"tocsin {SYNC}", None))
    (gap,) = team.client().list_undone("pay/bill")
    assert "first finish the work of pay/charge" in gap.fix
    await team.cluster.advance("1h")
    await team.follow(("tocsin job repair charge --yes", None))
    (gap,) = team.client().list_undone("pay/bill")
    assert "Nothing is left to finish there" in gap.fix


async def test_a_rename_without_a_failure_needs_only_the_dismissal(team):
    await roll_back_without_a_failure(team)
    tocsin(team, "namespace resume pay")
    (gap,) = team.client().list_undone("pay")
    assert "Nothing is left to finish there" in gap.fix
    assert "define that job again" not in gap.fix
    tocsin(team, "job dismiss bill --from 2027-01-02 --through 2027-01-03")
    await team.cluster.advance("1d")
    team.assert_billed_once(range(2, 5))


async def test_the_reports_can_be_sent_after_the_other_name_is_gone(team):
    await roll_back(team)
    tocsin(team, "namespace resume pay")
    await team.deploy(WITH_BOTH, (f"tocsin {SYNC}", None))
    await team.cluster.advance("1h")
    await team.follow(("tocsin job repair charge --yes", None))
    tocsin(team, "job dismiss bill")
    await team.deploy(GOOD, (f"tocsin {SYNC}", None))
    await team.cluster.advance("2027-01-06T12:00:00Z")
    assert "pay/charge" not in {job.name for job in team.client().list_jobs()}
    await team.follow(("tocsin job repair report --gap", None))
    team.assert_billed_once(range(2, 7))


async def test_the_list_shows_what_is_left_and_how_to_finish_it(team):
    assert "reconcile" not in await roll_back(team)
    tocsin(team, "job reconcile pay/ --yes")
    assert parts_by_day(team) == {2: ("globex",), 3: ("globex",), 4: ()}
    (gap,) = team.client().list_undone("pay/bill")
    assert "define that job again without a schedule, and repair it" in gap.fix
    assert "job dismiss pay/bill --from TIME --to TIME" in gap.fix
    assert tocsin(team, "job list --undone").count("a deploy has removed the job") == 1


async def test_the_other_name_owes_each_night_although_it_has_no_schedule(team):
    await roll_back(team)
    await team.deploy(WITH_BOTH, (f"tocsin {SYNC}", None))
    team.shop.expired.add("globex")
    tocsin(team, "namespace resume pay")
    await team.cluster.advance("1h")
    assert "dismiss" not in tocsin(team, "job repair charge --dry-run")
    team.shop.expired.clear()
    tocsin(team, "job repair charge --run pay/charge/20270104T000000Z --yes --no-wait")
    await team.cluster.advance("1h")
    assert parts_by_day(team) == {2: ("globex",), 3: ("globex",)}


async def test_a_new_job_keeps_only_the_night_that_it_has_begun(team):
    added = edited(WITH_BOTH, "    bill(ctx, day)", "    assert ctx.part != 'globex'")
    options = 'parts=customers, params={"day": "today"})\ndef charge'
    await team.deploy(
        edited(added, options, f'cron="0 0 * * *", {options}'), (f"tocsin {SYNC}", None)
    )
    first = team.client().get_job("pay/charge").next_fire_time
    await team.cluster.advance(first)
    await team.cluster.advance(1)
    tocsin(team, "namespace pause pay")
    await team.cluster.advance("1d")
    assert "job reconcile" in await team.deploy(GOOD, (f"tocsin {SYNC}", None))
    assert "cancelled 1 run" in tocsin(team, "job reconcile pay/")
    assert list(parts_by_day(team).values()) == [("globex",)]


async def test_a_repair_names_the_part_that_holds_up_later_work(team):
    team.shop.hanging.add("initech")
    await team.cluster.advance("2027-01-02T00:01:00Z", while_running=True)
    assert tocsin(team, "job repair bill") == "pay/bill: nothing to repair\n"
    team.client().trigger("pay/bill", again=True)
    assert "if it hangs, add --run pay/bill/20270102T000000Z@initech" in tocsin(
        team, "job repair bill"
    )
    team.shop.hanging.clear()
    team.shop.released.set()


async def test_a_repair_that_fails_again_shows_the_error(team):
    team.shop.expired.add("globex")
    await team.cluster.advance("1d")
    assert "still undone: card expired" in tocsin(team, "job repair bill --yes", code=10)


@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_rename_is_refused_for_undone_work_or_the_same_schedule(team, has_failed):
    source = RENAMED
    if has_failed:
        team.shop.expired.add("globex")
        await team.cluster.advance("1d")
        source = edited(RENAMED, '"0 1 * * *"', '"0 2 * * *"')
    with pytest.raises(SyncError, match=r'pay/bill would be removed.*name="bill"') as refusal:
        sync(team, source)
    fate = "retired with its work" if has_failed else "deleted"
    assert f"The old job is then {fate}" in str(refusal.value)
