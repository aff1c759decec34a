"""A team member's session against three real nodes and a shell worker."""

import re
from collections import Counter

import pytest
from playwright.async_api import expect

from tests.support.cluster import SETTINGS, ProcessCluster
from tests.support.web_cluster import with_web
from tocsin import Job, Param, RetryPolicy
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.config import load
from tocsin_node.security.provision import secure_in_place
from tocsin_node.verify.scratch import Scratch

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
def cluster(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS.replace("3s", "30s"))
    scratch.config.write_text(with_web(scratch.config.read_text()))
    scratch.credentials = secure_in_place(scratch.config)
    try:
        ProcessCluster(scratch).start()
        scratch.start_worker("batch-1", slots=4)
        yield ProcessCluster(scratch)
    finally:
        scratch.stop()


async def until_served(cluster, urls):
    async def serving():
        return all("dashboard at" in cluster.scratch.tail(node, 200) for node in urls)

    await cluster.until("every node serves the dashboard", serving)


async def test_create_follow_fix_and_fail_over(cluster, page, inspect, click, tmp_path):
    scratch, urls = cluster.scratch, load(cluster.scratch.config, env={}).web_urls()
    heading, log = page.locator("h1"), page.locator("#log-text")

    await until_served(cluster, urls)
    async with cluster.client() as admin:
        await admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy("billing", ["default"])]))
        ann = await admin.create_token("ann", ["editor:billing"])

    await page.goto(urls["n1"])
    await inspect("login")
    await page.get_by_label("Token").fill(ann.secret)
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("No jobs yet")).to_be_visible()
    await inspect("empty")

    command = f"""cd {tmp_path}
printf 'exporting {MARKUP} \\033[2J\\n'
until test -e proceed; do sleep 0.1; done
cat invoices.csv"""
    await click("New job", "link")
    await page.get_by_label("Name", exact=True).fill("billing/export")
    await page.get_by_label("Description").fill(MARKUP)
    await page.get_by_label("Command").fill(command)
    await page.get_by_label("Attempts").fill("1")
    await page.get_by_label("Cron expression").fill("17 3 29 2 *")
    await expect(page.locator("#preview")).to_contain_text("02-29 03:17")
    await click("Review changes")
    await click("Create job")
    await expect(page.locator("#heading")).to_contain_text(MARKUP)

    await click("Trigger")
    await expect(log).to_contain_text(f"exporting {MARKUP} \\x1b[2J")
    await expect(heading).to_contain_text("Running")
    (tmp_path / "proceed").touch()
    await expect(log).to_contain_text("No such file")
    await expect(heading).to_contain_text("Failed")
    await expect(page.locator("img")).to_have_count(0)
    await inspect("run")
    await page.get_by_label("Search the log").fill("INVOICES.")
    await expect(log.locator("mark")).to_have_text("invoices.")
    await expect(log).not_to_contain_text("exporting")
    async with page.expect_download() as download:
        await click("Download", "link")
    assert (await (await download.value).path()).read_bytes().startswith(b"exporting <img")

    failed_run, command = page.url, command.replace("cat invoices.csv", "echo 42 invoices")
    await click("Edit job", "link")
    await page.get_by_label("Command").fill(command)
    await click("Review changes")
    await click("Save")
    await page.wait_for_url("**/jobs/billing/export")
    await page.goto(failed_run)
    await click("Repair")
    await click("Confirm")
    await expect(heading).to_contain_text("Succeeded")
    await expect(log).to_contain_text("42 invoices")

    # The session is valid on every node. The leader dies while the editor is open.
    async with cluster.client() as admin:
        leader = await cluster.leader(admin)
    survivor, third = sorted(urls.keys() - {leader})
    await page.goto(f"{urls[survivor]}/jobs/billing/export/edit")
    await expect(page.get_by_label("Command")).to_have_value(command)
    await page.get_by_label("Command").fill("echo second version; sleep 100")
    scratch.kill(leader)
    await click("Review changes")
    await expect(page.locator("ins")).to_contain_text("echo second version")
    await click("Save")
    await page.wait_for_url("**/jobs/billing/export")  # until its scripts have loaded
    await click("Trigger")
    await expect(log).to_contain_text("second version")
    await click("Cancel run")
    await click("Confirm")
    await expect(heading).to_contain_text("Cancelled")
    await click("Cluster", "link")
    await expect(page.locator("section", has_text="Unreachable").locator("h2")).to_have_text(leader)
    await inspect("cluster")

    await click("Log out")
    await expect(page).to_have_url(re.compile("/login$"))
    bearer = {"Authorization": f"Bearer {ann.secret}"}
    link = await page.request.post(f"{urls[third]}/login/link", data={}, headers=bearer)
    await page.goto((await link.json())["url"])
    await expect(heading).to_have_text("Overview")
    await click("Log out")
    await page.wait_for_url("**/login")
    await page.get_by_label("credential file").set_input_files(scratch.credentials)
    await click("Access log", "link")
    await expect(page.locator("tr", has_text="Repair")).to_contain_text("ann")
    await inspect("access")

    await page.goto(f"{urls[survivor]}/jobs")
    scratch.kill(third)
    await expect(page.get_by_text("Stale data.")).to_be_visible()
    await expect(page.locator("table")).to_contain_text("billing/export")
    await expect(page.get_by_text("New job")).to_have_count(0)
    await inspect("stale")


async def test_a_form_is_saved_once_through_a_failover_and_a_lost_quorum(
    cluster, page, click, console_errors
):
    scratch, urls = cluster.scratch, load(cluster.scratch.config, env={}).web_urls()
    review, dates = page.locator("#review"), page.get_by_label("Dates", exact=True)

    await until_served(cluster, urls)
    async with cluster.client() as admin:
        leader = await cluster.leader(admin)
    survivor, third = sorted(urls.keys() - {leader})
    await page.goto(f"{urls[survivor]}/calendars/new")
    await page.get_by_label("credential file").set_input_files(scratch.credentials)
    await dates.fill("2033-12-24")
    await page.get_by_label("Name", exact=True).fill("holidays")
    await click("Review changes")
    await expect(review).to_be_visible()
    scratch.kill(leader)
    await click("Create calendar")
    await page.wait_for_url("**/calendars/default/holidays")

    await click("Edit", "link")
    await dates.fill("2033-12-24\n2033-12-31")
    await click("Review changes")
    await expect(review.locator("ins")).to_contain_text("2033-12-31")
    scratch.kill(third)
    await click("Save")
    await expect(review.locator("[data-failure]")).to_be_visible(timeout=60_000)
    other = await page.context.new_page()
    await other.goto(f"{urls[survivor]}/calendars/default/holidays")
    await expect(other.get_by_text("Stale data.")).to_be_visible()
    await expect(other.get_by_role("link", name="Edit")).to_have_count(0)
    await other.close()

    # The first try may be committed when the quorum returns. The second is then no conflict.
    scratch.start_node(third)
    async with cluster.client() as admin:
        await cluster.leader(admin)
        await click("Save")
        await page.wait_for_url("**/calendars/default/holidays")
        saved = await admin.get_calendar("holidays")
    assert [str(each.first) for each in saved.dates] == ["2033-12-24", "2033-12-31"]
    await page.goto("about:blank")
    assert all(re.search(r"\b50[34]\b", each) for each in console_errors), console_errors
    console_errors.clear()


async def test_repair_and_dismiss_take_effect_once_through_a_failover_and_a_lost_quorum(
    cluster, page, click, console_errors, tmp_path
):
    scratch, urls = cluster.scratch, load(cluster.scratch.config, env={}).web_urls()
    calls, entries = tmp_path / "calls", page.locator("#undone .entry")
    script = f"cd {tmp_path}; echo $TOCSIN_PARAM_WHO >> calls; test -e fixed"

    async def press(label, who):
        await entries.filter(has_text=f"for-{who}").get_by_role("button", name=label).click()
        await expect(page.get_by_role("button", name="Confirm")).to_be_enabled()

    await until_served(cluster, urls)
    async with cluster.client() as admin:
        await admin.apply_job(
            Job(
                name="remind",
                handler="shell",
                payload=ShellPayload(command=script).to_json_bytes(),
                params=[Param("who")],
                retry_policy=RetryPolicy(max_attempts=1),
            )
        )
        for who in "ann", "bob", "cyd":
            await admin.trigger("remind", key=f"for-{who}", params={"who": who})
        leader = await cluster.leader(admin)
    survivor, third = sorted(urls.keys() - {leader})
    await page.goto(f"{urls[survivor]}/jobs/default/remind")
    await page.get_by_label("credential file").set_input_files(scratch.credentials)
    await expect(entries).to_have_count(3)
    (tmp_path / "fixed").touch()

    await press("Repair", "ann")
    scratch.kill(leader)
    await click("Confirm")
    await expect(entries).to_have_count(2, timeout=60_000)

    await press("Dismiss", "bob")
    scratch.kill(third)
    await click("Confirm")
    await expect(page.locator("#confirm [data-failure]")).to_be_visible(timeout=60_000)
    other = await page.context.new_page()
    await other.goto(page.url)
    await expect(other.get_by_text("Stale data.")).to_be_visible()
    await expect(other.get_by_role("button", name=re.compile("Repair|Dismiss"))).to_have_count(0)
    await other.close()

    # The first try may be committed when the quorum returns. The second then adds no record.
    scratch.start_node(third)
    async with cluster.client() as admin:
        await cluster.leader(admin)
    await click("Confirm")
    await expect(entries).to_contain_text(["for-cyd"])
    await expect(page.locator("#dismissals li")).to_have_count(1)
    await page.locator("#heading").get_by_role("button", name="Repair").click()
    await click("Confirm")
    await expect(entries).to_have_count(0, timeout=60_000)
    assert Counter(calls.read_text().split()) == {"ann": 2, "bob": 1, "cyd": 2}
    await page.goto("about:blank")
    assert all(re.search(r"\b50[34]\b", each) for each in console_errors), console_errors
    console_errors.clear()


async def test_a_part_is_dismissed_once_although_the_leader_dies(
    cluster, page, click, console_errors, tmp_path
):
    scratch, urls = cluster.scratch, load(cluster.scratch.config, env={}).web_urls()
    calls = tmp_path / "calls"
    bill = f"echo $TOCSIN_PART >> {calls}; test $TOCSIN_PART != globex"

    await until_served(cluster, urls)
    async with cluster.client() as admin:
        await admin.apply_job("bill", command=bill, parts=["acme", "globex"], max_attempts=1)
        await admin.apply_job("report", command=f"echo report >> {calls}", after=["bill"])
        night = await (await admin.trigger("bill")).wait()
        leader = await cluster.leader(admin)
    survivor = min(urls.keys() - {leader})
    await page.goto(f"{urls[survivor]}/runs/{night.name}")
    await page.get_by_label("credential file").set_input_files(scratch.credentials)
    await page.locator("#heading").get_by_role("button", name="Dismiss").click()
    await page.get_by_label("What to dismiss").select_option("globex")
    await expect(page.locator("#question")).to_contain_text("and start default/report")

    scratch.kill(leader)
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Dismissed. This starts default/report.")
    await page.goto(f"{urls[survivor]}/jobs/default/report")
    await expect(page.locator("#recent .badge")).to_have_text(["Succeeded"], timeout=60_000)
    assert Counter(calls.read_text().split()) == {"acme": 1, "globex": 1, "report": 1}
    await page.goto("about:blank")
    assert all(re.search(r"\b50[34]\b", each) for each in console_errors), console_errors
    console_errors.clear()
