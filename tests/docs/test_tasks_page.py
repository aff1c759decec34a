"""Follows the page on tasks with the team of the five pages, and judges by its own code's calls."""

import asyncio
from collections import Counter

import pytest

from tests.apps.django_project import site  # noqa: F401
from tests.docs.pages import block, blocks
from tests.docs.test_team_path import GOOD, SYNC, team  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow
PAGE = "guide/tasks.md"
IN_DJANGO = block(PAGE, "transaction.atomic")
TASKS = [
    each.text
    for each in blocks(f"docs/{PAGE}")
    if each.language == "python" and each.text != IN_DJANGO
]
DJANGO_JOBS = """
from tocsin.django import worker


@worker.job
def welcome(customer: str) -> None: ...
"""
DJANGO_TEST = """
import contextlib

from django.db import transaction
from django.test import TestCase

from billing.accounts import sign_up
from billing.jobs import welcome
from tocsin.django import triggered


class SignUps(TestCase):
    def test_a_rollback_drops_the_trigger(self):
        sign_up("acme")
        with contextlib.suppress(ConnectionError), transaction.atomic():
            sign_up("globex")
            raise ConnectionError
        self.assertEqual([call.arguments for call in triggered(welcome)], [{"customer": "acme"}])
"""


@pytest.fixture
async def tasks(team):
    await team.deploy("\n\n".join([GOOD, *TASKS]), (SYNC[0], None))
    return team


async def test_each_customer_is_welcomed_once(tasks):
    await asyncio.to_thread(tasks.billing.sign_up, "acme")
    await asyncio.to_thread(tasks.billing.welcome_all, ["globex", "initech"])
    await tasks.cluster.advance("1m")
    assert sorted(tasks.shop.welcomed) == ["acme", "globex", "initech"]


async def test_a_chain_passes_its_result_on(tasks, capsys):
    mails = []
    tasks.shop.write_invoice = "invoices/{}.pdf".format
    tasks.shop.send_invoice = lambda order_id, path, key: mails.append((order_id, path))
    waiting = asyncio.ensure_future(asyncio.to_thread(tasks.billing.invoice_now, 7))
    while not waiting.done():
        await asyncio.wait([waiting], timeout=0.05)
        await tasks.cluster.advance(1, while_running=True)
    waiting.result()
    assert mails == [(7, "invoices/7.pdf")]
    assert block(PAGE, "SUCCEEDED") in capsys.readouterr().out


async def test_a_customers_events_keep_their_order_through_a_failure(tasks):
    tasks.shop.unreachable.add("acme")
    for event in ("acme", "signed-up"), ("globex", "signed-up"), ("acme", "paid"):
        await asyncio.to_thread(tasks.billing.webhook.trigger, *event)
    await tasks.cluster.advance("6h")
    tasks.shop.unreachable.clear()
    await tasks.cluster.advance("1h")
    assert tasks.shop.events == [("globex", "signed-up")]

    await tasks.follow(("tocsin job repair webhook", None))
    await tasks.cluster.advance("1m")
    assert tasks.shop.events[1:] == [("acme", "signed-up"), ("acme", "paid")]
    assert list(tasks.client().list_undone("pay")) == []


async def test_a_retry_repeats_each_refund_with_its_key_and_at_the_rate(tasks):
    refunds, times, closed = Counter(), [], []

    def refund(order_id, key):
        refunds[order_id, key] += 1
        times.append(tasks.cluster.now.timestamp())

    def close_account(customer):
        closed.append(customer)
        if len(closed) == 1:
            raise ConnectionError("the database is down")

    tasks.shop.open_orders = lambda customer: range(8)
    tasks.shop.refund, tasks.shop.close_account = refund, close_account
    await asyncio.to_thread(tasks.billing.close_account.trigger, "acme")
    await tasks.cluster.advance("1m")
    assert sorted(order_id for order_id, _ in refunds) == list(range(8))
    assert len({key for _, key in refunds}) == 8
    assert set(refunds.values()) == {2}
    assert min(sixth - first for first, sixth in zip(times, times[5:], strict=False)) >= 1


def test_the_tasks_page_welcomes_only_a_committed_user(site):
    site.set('INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth", "billing"]')
    site.write("billing/__init__.py", "")
    site.write("billing/jobs.py", DJANGO_JOBS)
    site.write("billing/accounts.py", IN_DJANGO)
    site.write("billing/tests.py", DJANGO_TEST)
    assert "Ran 1 test" in site.manage("test", "billing")
