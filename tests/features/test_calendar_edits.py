"""A calendar neither drops nor merges a time that it allows. Judged by handler calls."""

from datetime import timedelta

import pytest

from tests.features.test_backlog import HOUR, START, site  # noqa: F401
from tocsin import At, Calendar, CalendarDates, CalendarWindow

# ruff: noqa: F811


def closed(*windows, description=""):
    """A calendar that excludes some hours of the first day, which is a Friday."""
    hours = [CalendarWindow(["FRIDAY"], f"{start:02}:00", f"{end:02}:00") for start, end in windows]
    dates = [CalendarDates("2027-12-24")]
    return Calendar(name="closed", dates=dates, windows=hours, description=description)


async def wait_six_hours(site, how, **keys):
    await site.client.apply_calendar(closed())
    await site.job(**{"exclusions": ["closed"], "catchup_limit": 100} | keys)
    if how == "paused":
        await site.client.pause_job("a")
    await site.cluster.advance(6 * HOUR)


async def finish(site, how):
    await site.cluster.advance(60)
    if how == "paused":
        await site.client.resume_job("a")
    await site.serve()
    assert await site.client.list_undone() == []
    assert not any(audit.faults for audit in await site.client.audit_jobs())


@pytest.mark.parametrize("how", ["paused", "backlog"])
async def test_an_edit_that_excludes_no_waiting_time_keeps_them_all(site, how):
    await wait_six_hours(site, how)
    applied = await site.client.apply_calendar(closed((20, 22), description="evenings"))
    await finish(site, how)
    assert (site.hours(), applied.warnings) == ([1, 2, 3, 4, 5, 6], ())


async def test_a_latest_only_job_runs_once_after_its_pause(site):
    await wait_six_hours(site, "paused", latest_only=True, catchup_limit=None)
    await site.client.apply_calendar(closed(description="edited"))
    await finish(site, "paused")
    assert [ctx.covers_count for ctx in site.calls] == [6]


@pytest.mark.parametrize("how", ["paused", "backlog"])
async def test_an_edit_warns_first_of_the_waiting_times_that_it_excludes(site, how):
    await wait_six_hours(site, how)
    (warning,) = (await site.client.apply_calendar(closed((5, 6)), validate_only=True)).warnings
    assert "default/a" in warning
    assert "2027-01-01T05:00:00Z" in warning
    assert (await site.client.apply_calendar(closed((5, 6)))).warnings == (warning,)
    await site.cluster.advance(60)
    assert (await site.client.apply_calendar(closed((5, 6), description="x"))).warnings == ()
    await finish(site, how)
    assert site.hours() == [1, 2, 3, 4, 6]


async def test_a_backlog_ends_if_an_edit_excludes_all_its_times(site):
    await wait_six_hours(site, "backlog")
    await site.client.apply_calendar(closed((4, 8)))
    await finish(site, "backlog")
    await site.cluster.advance(2 * HOUR)
    assert site.hours() == [1, 2, 3, 8]


@pytest.mark.parametrize("meanwhile", ["nothing", "a pause", "an edit", "a calendar's edit"])
async def test_every_moved_time_gets_its_own_run(site, meanwhile):
    await site.client.apply_calendar(closed((1, 13)))
    await site.job(exclusions=["closed"], on_excluded="next")
    await site.serve()
    await site.cluster.advance(10 * HOUR)
    if meanwhile == "a pause":
        await site.client.pause_job("a")
        await site.client.resume_job("a")
    elif meanwhile == "an edit":
        await site.client.update_job("a", description="edited")
    elif meanwhile == "a calendar's edit":
        await site.client.apply_calendar(closed((1, 13), description="edited"))
    await site.cluster.advance(2 * HOUR)
    assert site.calls == []
    await site.cluster.advance(2 * HOUR)
    assert sorted(site.hours()) == list(range(1, 15))
    assert await site.client.list_undone() == []
    assert not any(audit.faults for audit in await site.client.audit_jobs())


@pytest.mark.parametrize(("end_hour", "is_due"), [(2, True), (15, False)])
async def test_moved_times_follow_an_edit_of_their_calendar(site, end_hour, is_due):
    await site.client.apply_calendar(closed((1, 13)))
    await site.job(exclusions=["closed"], on_excluded="next", start_deadline="10m")
    await site.serve()
    await site.cluster.advance(10 * HOUR)
    await site.client.update_job("a", description="edited")
    await site.client.apply_calendar(closed((1, end_hour)))
    await site.cluster.advance(60)
    assert sorted(site.hours()) == (list(range(1, 11)) if is_due else [])
    await site.cluster.advance(4 * HOUR)
    assert sorted(site.hours()) == (list(range(1, 15)) if is_due else [])
    await site.cluster.advance(HOUR)
    assert sorted(site.hours()) == list(range(1, 16))
    assert await site.client.list_undone() == []
    assert not any(audit.faults for audit in await site.client.audit_jobs())


async def test_moved_times_start_once_their_job_loses_its_calendar(site):
    await site.client.apply_calendar(closed((1, 13)))
    await site.job(exclusions=["closed"], on_excluded="next")
    await site.serve()
    await site.cluster.advance(3 * HOUR)
    await site.job()
    await site.cluster.advance(60)
    assert sorted(site.hours()) == [1, 2, 3]


async def test_the_past_times_of_a_new_job_with_a_calendar_stay_separate(site):
    await site.client.apply_calendar(closed())
    times = [At(START - timedelta(hours=hours)) for hours in (2, 1)]
    await site.job(cron=None, schedules=times, exclusions=["closed"])
    await site.serve()
    assert site.hours() == [-2, -1]


@pytest.mark.parametrize(("end_hour", "is_due"), [(2, True), (8, False), (20, False)])
async def test_a_moved_time_that_has_its_run_follows_an_edit_of_its_calendar(
    site, end_hour, is_due
):
    await site.client.apply_calendar(closed((1, 13)))
    await site.job(exclusions=["closed"], on_excluded="next")
    await site.serve()
    await site.cluster.advance(HOUR + timedelta(minutes=1))
    await site.client.pause_job("a")  # That gives the moved time its run.
    await site.client.resume_job("a")
    await site.cluster.advance(2 * HOUR)
    await site.client.apply_calendar(closed((1, end_hour)))
    await site.cluster.advance(60)
    assert (1 in site.hours()) == is_due
    if not is_due:
        await site.cluster.advance((end_hour - 4) * HOUR)
        assert site.hours() == []
        assert await site.client.list_undone() == []
        await site.cluster.advance(HOUR)
    assert sorted(site.hours()) == list(range(1, max(3, end_hour) + 1))
