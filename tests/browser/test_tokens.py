"""An owner creates a token in the browser, uses its credential file, and revokes it."""

import re

import pytest
from playwright.async_api import expect

from tests.support.web_cluster import web_cluster
from tocsin import AsyncClient
from tocsin.errors import NotAllowed


async def test_an_owner_manages_tokens(page, inspect, click, console_errors, tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        await web.teams.policy("red", ["red", "blue"])
        await web.teams.user("worker:red", name="red:workers")
        await web.teams.user("viewer:blue", name="blue:ci")
        ann, rows = await web.teams.user("owner:red"), page.locator("main tbody tr")
        await page.goto(web.config.node("n1").web_url)
        await page.get_by_label("Token").fill(ann.secret)
        await page.keyboard.press("Enter")
        await click("Tokens", "link")
        await expect(rows).to_contain_text(["red:workers"])
        await page.wait_for_load_state()
        sent = []
        page.on("request", lambda request: sent.append(f"{request.url} {request.post_data}"))

        await click("New token")
        await page.get_by_label("Name", exact=True).fill("deploy")
        await page.get_by_label("Role").select_option("worker:blue")
        await click("Create")
        await expect(page.get_by_label("Role")).to_have_accessible_description(
            re.compile("namespace red alone")
        )
        await inspect("new-token")
        await page.get_by_label("Role").select_option("editor:red")
        await click("Create")
        async with page.expect_download() as started:
            await click("Download credential file", "link")
        download, field = await started.value, page.locator("#token-result input")
        assert download.suggested_filename == "red-deploy.cred"
        secret = await field.input_value()
        await inspect("token-created")
        await click("Done")
        await expect(rows).to_contain_text(["red:deploy", "red:workers"])
        await expect(field).to_have_value("")
        await inspect("tokens")
        assert secret not in "".join(sent)

        async with AsyncClient(credentials=await download.path()) as client:
            assert (await client.whoami()).principal.roles == ("editor:red",)
            await rows.first.get_by_role("button", name="Revoke").click()
            await click("Confirm")
            await expect(rows).to_have_count(1)
            with pytest.raises(NotAllowed, match="revoked"):
                await client.whoami()
        await click("All", "link")
        await expect(rows.first).to_contain_text("Revoked")
        await page.goto("about:blank")
    assert ["403" in each for each in console_errors] == [True]  # the shared queue
    console_errors.clear()


async def test_a_new_token_has_only_the_chosen_role(page, click, console_errors, tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        editor = await web.teams.user("editor:red", name="red:vera")
        await page.goto(web.config.node("n1").web_url)
        await page.get_by_label("Token").fill((await web.teams.user("owner:red")).secret)
        await page.keyboard.press("Enter")
        await click("Tokens", "link")
        await page.wait_for_load_state()
        await click("New token")
        await page.get_by_label("Name", exact=True).fill("vera")
        await page.get_by_label("Role").select_option("viewer:red")
        await click("Create")
        await expect(page.get_by_label("Role")).to_have_accessible_description(
            re.compile(f"revoke {editor.token_id}")
        )

        await web.teams.admin.revoke_token(editor.token_id)
        await click("Create")
        field = page.locator("#token-result input")
        await expect(field).to_be_visible()
        vera = web.teams.holder(await field.input_value())
        assert (await vera.call("WhoAmI")).principal.roles == ["viewer:red"]
        await click("Done")
        await click("All", "link")
        await expect(page.locator("td[data-label=Roles]")).to_have_text(["None", "viewer:red"])
        await page.goto("about:blank")
    assert ["409" in each for each in console_errors] == [True]  # the refused token
    console_errors.clear()
