"""The calendar form, submitted as a browser would."""

import json
import re
from dataclasses import replace

import pytest

from tests.support.web_cluster import web_cluster
from tests.web.test_forms import MARKUP, Editor
from tocsin.calendar import Calendar, CalendarDates, CalendarWindow

STORED = Calendar(
    name="red/closed",
    time_zone="Europe/Berlin",
    description=MARKUP,
    dates=[CalendarDates("2033-12-24", "2033-12-26"), CalendarDates("2034-01-01")],
    windows=[CalendarWindow(["SUNDAY", "MONDAY"], "22:00:30", "06:00"), CalendarWindow(["FRIDAY"])],
    crons=["* 12 * * *"],
)


@pytest.fixture
async def editor(tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        await web.client.apply_calendar(STORED)
        yield Editor(web, (await web.teams.user("editor:red")).secret)


async def review(editor, form):
    return await editor.text("/calendar-editor/review", form)


async def problems(editor, form):
    found = json.loads(await review(editor, form))["problems"]
    return {each["field"]: each["message"] for each in found}


async def save(editor, form):
    rpc, body = re.search(
        """data-rpc="(.*?)" data-body='(.*?)'""", await review(editor, form)
    ).groups()
    await editor.text(f"/v1/{rpc}", json.loads(body))


async def test_a_team_creates_a_calendar_with_a_preview(editor):
    form = await editor.form("/calendars/new")
    assert form["name"] == "red/"
    assert "Enter dates" in await editor.text("/calendar-editor/preview", form)
    form["dates"] = "2033/12/24 to 2033-12-26\n\n 2034-01-01\n"
    preview = await editor.text("/calendar-editor/preview", form)
    assert re.findall("<li>(.*?)</li>", preview) == [
        "Sat 2033-12-24 through Mon 2033-12-26",
        "Sun 2034-01-01",
    ]
    await save(editor, form | {"name": "holidays", "weekly.3.days": "sat-sun", "weekly.4.days": ""})
    saved = await editor.web.client.get_calendar("red/holidays")
    assert [str(each.last) for each in saved.dates] == ["2033-12-26", "2034-01-01"]
    assert [set(each.weekdays) for each in saved.windows] == [{"SATURDAY", "SUNDAY"}]


async def test_an_edit_changes_only_its_field_and_notices_another(editor):
    client, form = editor.web.client, await editor.form("/calendars/red/closed/edit")
    before = await client.get_calendar("red/closed")
    assert "Nothing has changed" in await review(editor, form)
    await save(editor, form | {"cron": ""})
    after = await client.get_calendar("red/closed")
    assert after == replace(before, crons=(), etag=after.etag, update_time=after.update_time)
    stale = await review(editor, form | {"description": "Mine"})
    assert "Overwrite their changes" in stale
    assert "<i x" not in stale
    await client.delete_calendar("red/closed")
    assert "Somebody else deleted" in await review(editor, form)


async def test_each_problem_is_at_its_field(editor):
    form = await editor.form("/calendars/new") | {"name": "red/new"}
    for field, text, words in [
        ("name", "red/", "enter a name"),
        ("name", "red/Not valid", "Not valid"),
        ("name", "red/closed", "already exists"),
        ("name", "blue/x", "editor:blue"),
        ("time_zone", "Mars/Base", "Mars/Base"),
        ("dates", "2033-01-01\n\n2033-02-30", "line 3: "),
        ("dates", "2033-01-02 to 2033-01-01", "line 1: "),
        ("dates", "2033-01-01\n" * 1001, "at most 1000"),
        ("dates", "\n" * 5000, "at most 2,000 lines"),
        ("cron", "61 * * * *", "line 1: "),
        ("weekly.7.days", "Someday", "MON-FRI"),
    ]:
        assert words in (await problems(editor, form | {field: text}))[field]
    assert list(await problems(editor, form | {"weekly.2.to": "9:00"})) == ["weekly.2.days"]
    late = {"weekly.0.days": "", "weekly.2.days": "Mon", "weekly.2.to": "25:00"}
    assert list(await problems(editor, form | late)) == ["weekly.2.to"]
    assert "excludes all times" in await review(editor, form | {"cron": "* * * * *"})

    viewer = (await editor.web.teams.user("viewer:red")).secret
    for path in ("/calendars/new", "/calendars/red/closed/edit"):
        assert (await editor.web.http(path, token=viewer)).status == 403
