"""The form that triggers a job with parameters, arguments or variables."""

import json

from playwright.async_api import expect

from tests.browser.test_actions import site
from tocsin import Job, Param
from tocsin.workers.shell_payload import ShellPayload

__all__ = ["site"]

TEXT = 'O\'Brien "& Co"\n$(echo x) </textarea><b>bold</b>'


async def test_trigger_with_parameters_and_variables(site, page, inspect):
    command = ShellPayload('printf %s "$TOCSIN_PARAM_CUSTOMER"', env={"A": "1", "B": "x\r\ny"})
    params = [
        Param("customer", description="Whose data to export"),
        Param("format", choices=["csv", "json"], default="json"),
        Param("pages", default=10, minimum=1, maximum=50),
        Param("day", "date", default="2027-03-01"),
        Param("dry_run", default=True),
        Param("note", default=f"\n{TEXT}"),
    ]
    job = Job(name="data/export", handler="shell", payload=command.to_json_bytes(), params=params)
    await site.client.apply_job(job)
    await page.goto(f"{site.url}/jobs/data/export")
    await expect(page.get_by_text("pages: integer, default 10")).to_be_visible()
    await expect(page.get_by_role("button", name="Trigger")).to_have_count(0)
    await inspect("job-params")
    await page.get_by_role("link", name="Trigger with").click()
    await expect(page.get_by_label("note")).to_have_value(f"\n{TEXT}")
    await page.get_by_label("customer").fill(TEXT)
    await page.locator("[name='params.dry_run']").select_option(label="false")
    await page.locator("[name='env.A']").fill("2")
    await inspect("trigger")
    await page.get_by_role("button", name="Trigger").click()
    await expect(page.locator("#input")).to_contain_text("</textarea><b>bold</b>")
    await expect(page.locator("#input b")).to_have_count(0)
    name = page.url.partition("/runs/")[2]
    assert (await site.client.wait_run(name)).result_json["output"] == TEXT
    await inspect("run-input")
    run = await site.client.get_run(name)
    assert run.params == {
        "customer": TEXT,
        "format": "json",
        "pages": "10",
        "day": "2027-03-01",
        "dry_run": "false",
        "note": f"\n{TEXT}",
    }
    assert json.loads(run.payload)["env"] == {"A": "2", "B": "x\r\ny"}


async def test_trigger_with_one_argument_keeps_the_others(site, page):
    stored = {"segment": "vip", "dry_run": True, "id": 2**60 + 1}
    await site.client.apply_job("mail", handler="mail", args=stored)
    await page.goto(f"{site.url}/jobs/default/mail/trigger")
    await page.get_by_label("segment").fill("test")
    await page.get_by_label("dry_run").fill("no")
    await page.get_by_role("button", name="Trigger").click()
    await expect(page.get_by_label("dry_run")).to_have_accessible_description(
        'Enter a JSON value, such as true, 3 or "text".'
    )
    await page.get_by_label("dry_run").fill("true")
    await page.get_by_label("Priority").fill("0")
    await page.get_by_role("button", name="Trigger").click()
    await expect(page.locator("#input")).to_contain_text("test")
    run = await site.client.get_run(page.url.partition("/runs/")[2])
    assert json.loads(run.payload) == stored | {"segment": "test"}
    assert run.priority == 0
    await expect(page.locator(".facts div", has_text="Priority")).to_have_text("Priority0")
