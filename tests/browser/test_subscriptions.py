"""What the dashboard says about who is notified, judged by what a webhook receives."""

import json
import threading
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.async_api import expect

from tests.support import api, web_cluster
from tests.support.async_waiting import until
from tests.support.http_jobs import LOCAL
from tocsin import Job, Notify, Permanent, RetryPolicy, Worker
from tocsin.workers.notify import create_notify_worker
from tocsin.workers.notify_payload import NotifyPayload, Webhook

SECOND = timedelta(seconds=1)


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.events.append((self.path, body["event"]))
        self.send_response(self.server.status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def receiver():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.events, server.status = [], 200
        server.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
async def site(tmp_path, page, monkeypatch):
    """It has a sender, and the job `default/bill`, which fails."""
    address, with_web = api.free_address(), web_cluster.with_web
    monkeypatch.setattr(
        web_cluster,
        "with_web",
        lambda text: with_web(text).replace("web:", f'http: "{address}", web:'),
    )
    async with web_cluster.web_cluster(tmp_path, more="metrics: {jobs: true}\n") as site:
        node = site.config.node("n1")
        site.url, site.metrics_url = node.web_url, f"http://{address}/metrics"
        worker = Worker(tmp_path / "cluster.yaml")

        @worker.handler
        def bill(ctx):
            raise Permanent("no")

        sender = create_notify_worker(tmp_path / "cluster.yaml", policy=LOCAL)
        await site.client.create_job(Job(name="bill", handler="bill"))
        async with web_cluster.working(worker), web_cluster.working(sender):
            yield site
            await page.close()


async def subscribe(site, url):
    payload = NotifyPayload(webhook=Webhook(url=url)).to_json_bytes()
    notify = Notify(["problems"])
    retry = RetryPolicy(max_attempts=1_000, initial_backoff=SECOND, max_backoff=SECOND)
    fields = {"payload": payload, "notify": notify, "retry_policy": retry}
    await site.client.create_job(Job(name="ops", handler="notify", queue="notifications", **fields))


async def test_problems_is_one_choice_that_reports_a_failure(site, page, inspect, click, receiver):
    problems = page.get_by_label("Problems", exact=True)
    failed = page.get_by_label("Failed run", exact=True)
    await page.goto(f"{site.url}/subscriptions/new")
    await expect(problems).to_be_checked()
    await expect(failed).to_be_hidden()
    await problems.uncheck()
    await expect(failed).to_be_visible()
    await inspect("subscription-events")
    await problems.check()
    await page.get_by_label("Name", exact=True).fill("default/ops")
    await page.get_by_label("Webhook", exact=True).check()
    await page.get_by_label("URL", exact=True).fill(f"{receiver.url}/hook")
    await click("Review changes")
    await click("Create subscription")
    await page.wait_for_url("**/subscriptions")
    await expect(page.locator("td[data-label=Events]")).to_have_text("Problems")

    await site.client.trigger("bill")
    await until(lambda: receiver.events == [("/hook", "dead_letter")])
    await page.goto(f"{site.url}/jobs/default/bill")
    await expect(page.locator("#subscribers small")).to_have_text("Problems")


async def test_a_test_waits_until_a_new_url_is_saved(site, page, inspect, click, receiver):
    await subscribe(site, f"{receiver.url}/old")
    await page.goto(f"{site.url}/jobs/default/ops/edit")
    send = page.get_by_role("button", name="Send a test")
    hint = page.get_by_text("Save your changes")
    await expect(hint).to_be_hidden()
    await page.get_by_label("URL", exact=True).fill(f"{receiver.url}/new")
    await expect(send).to_be_disabled()
    await expect(hint).to_be_visible()
    await inspect("subscription-unsaved")
    await click("Review changes")
    await click("Save")
    await page.wait_for_url("**/subscriptions")
    await send.click()
    await until(lambda: receiver.events == [("/new", "test")])


async def test_a_job_claims_central_paging_only_after_a_scrape(site, page):
    await page.goto(f"{site.url}/jobs/default/bill")
    await expect(page.locator("#subscribers")).to_contain_text("No subscription watches this job")
    await expect(page.locator("#subscribers")).not_to_contain_text("Central paging")
    assert (await page.request.get(site.metrics_url)).ok
    await page.reload()
    await expect(page.locator("#subscribers")).to_contain_text("Central paging")


async def test_a_subscription_whose_attempts_fail_does_not_look_healthy(
    site, page, inspect, receiver
):
    receiver.status = 500
    await subscribe(site, f"{receiver.url}/hook")
    await site.client.trigger("bill")
    await until(lambda: len(receiver.events) >= 2)
    for path, place in ("/jobs/default/bill", "#subscribers"), ("/subscriptions", "tbody tr"):
        await page.goto(f"{site.url}{path}")
        await expect(page.locator(place)).to_contain_text("Blocked")
    await inspect("subscriptions-failing")
    await page.get_by_role("link", name="is retrying").click()
    await expect(page.locator("main")).to_contain_text("500")

    receiver.status, failed_count = 200, len(receiver.events)
    await until(lambda: len(receiver.events) > failed_count)
    await page.goto(f"{site.url}/subscriptions")
    await expect(page.locator("tbody tr")).not_to_contain_text("Blocked")
