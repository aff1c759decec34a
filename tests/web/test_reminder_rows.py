"""Lists tell triggered runs apart."""

from datetime import UTC, datetime, timedelta

from tests.support.web_steps import page, web  # noqa: F401
from tocsin import Job

# ruff: noqa: F811


async def test_rows_show_the_id_and_to_operators_the_arguments(web):
    await web.client.create_job(Job(name="red/remind", handler="h", queue="red"))
    for name, customer in ("booking-1", "<b>acme"), ("booking-2", "large" * 1000):
        args = {"customer": customer}
        await web.client.trigger("red/remind", delay="1d", request_id=name, args=args)
    viewer = await web.teams.user("viewer:red")
    for path in "/runs", "/jobs/red/remind":
        text = (await web.http(path)).content.decode()
        assert ">manual-booking-1<" in text
        assert "&lt;b&gt;acme" in text
        assert "largelarge" not in text
        text = (await web.http(path, token=viewer.secret)).content.decode()
        assert ">manual-booking-1<" in text
        assert "acme" not in text
    assert "acme" in await page(web, "/runs/red/remind/manual-booking-1?move=1&due=never")
    moving = "/runs/red/remind/manual-booking-1?move=1&due="
    assert "will be due in" in await page(web, f"{moving}{datetime.now(UTC).date() + timedelta(9)}")
    too_late = await page(web, f"{moving}2999-01-01")
    assert "Enter a time before" in too_late
    assert "Move to" not in too_late
