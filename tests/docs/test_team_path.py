"""Follows a team's five pages with its credentials, and judges by the calls of its own code."""

import asyncio
import shlex
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from datetime import date, timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.docs.pages import block, blocks, is_excerpt
from tests.product_sim import site
from tests.support.modules import new_module
from tests.support.web_cluster import web_cluster
from tocsin._transport.channel import Nodes, Router
from tocsin._transport.credentials import Credentials
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.cli.job import _repair_undone
from tocsin.testing import Cluster
from tocsin_node.embedded import cluster as embedded

pytestmark = pytest.mark.slow
CUSTOMERS = ("acme", "globex", "initech")
PRINTING_SHOP = """
def send_reminder(customer, key):
    print("reminding", customer)
"""
APPLICATION = """
from datetime import UTC, datetime
import billing

billing.set_reminder("acme", datetime.now(UTC))
"""


def code(page):
    return "\n\n".join(each.text for each in blocks(f"docs/{page}") if each.language == "python")


def steps(page):
    """The page's `tocsin` commands, each with the output that is shown below it, if any."""
    found = blocks(f"docs/{page}")
    return [
        (each.text.strip(), after.text if after and after.language == "text" else None)
        for each, after in zip(found, [*found[1:], None], strict=True)
        if each.language == "sh" and each.text.startswith("tocsin ")
    ]


def edited(text, old, new):
    assert text.count(old) == 1
    return text.replace(old, new)


def import_billing(source):
    """Makes `source` the module `billing`."""
    module = new_module("billing")
    sys.modules["billing"] = module
    exec(compile(source, "billing.py", "exec"), vars(module))  # noqa: S102 - our page
    return module


GOOD = f"{code('guide/jobs.md')}\n\n{code('guide/schedules.md')}"
BAD = edited(GOOD, "@worker.job\ndef remind", "@worker.job(max_attempts=1)\ndef remind")
BAD = edited(BAD, "if not shop.has_valid_card(ctx.part)", "if ctx.part != 'acme'")
(PREVIEW,) = steps("guide/schedules.md")
SYNC, WORKER, LIST, PAUSE, GO_BACK, RESUME, RELIST = steps("guide/deploying.md")
UNDONE, DISMISS, REPAIR = steps("guide/on-call.md")


class Shop:
    """The team's own code. It records every call, and removes no duplicate."""

    def __init__(self):
        self.charges, self.reports, self.reminders = Counter(), [], []
        self.welcomed, self.events = [], []
        self.joined = dict.fromkeys(CUSTOMERS, date.min)
        self.expired, self.hanging, self.unreachable = set(), set(), set()
        self.released = threading.Event()
        self.cluster, self.loop = None, asyncio.get_running_loop()

    def customer_ids(self, day=date.max):
        return [customer for customer, joined in self.joined.items() if joined <= day]

    def has_valid_card(self, customer):
        return customer not in self.expired

    def charge(self, customer, key):
        if customer in self.hanging:
            # The clock may pass this handler, but still waits for the others.
            resting = asyncio.run_coroutine_threadsafe(self.cluster.sleep(10**7), self.loop)
            self.released.wait()
            resting.cancel()
            raise ConnectionError("the payment service did not answer")
        self.charges[key] += 1

    def send_report(self, day):
        self.reports.append(day)

    def send_reminder(self, customer, key):
        self.reminders.append(customer)

    def send_welcome(self, customer, key):
        self.welcomed.append(customer)

    def post_event(self, customer, event, key):
        if customer in self.unreachable:
            raise ConnectionError("the customer's server is down")
        self.events.append((customer, event))

    def refresh_prices(self):
        """Has no effect to count."""


class Team:
    """An onboarded team on a secured cluster with a virtual clock."""

    def __init__(self, cluster, tokens, shop):
        self.cluster, self.tokens, self.shop = cluster, tokens, shop
        self.billing = None
        self.keys = defaultdict(set)  # the idempotency keys of each job, time and part

    def client(self):
        self.tokens.current = self.tokens.editor
        return self.cluster.sync_client()

    async def deploy(self, source, sync):
        """Checks out `source`, syncs it and restarts the worker."""
        earlier = self.billing
        self.billing = import_billing(source)
        self.billing.worker.before_attempt(self._note_key)
        output = await self.follow(sync)
        if earlier:
            earlier.worker.drain()
        self.tokens.current = self.tokens.worker
        await self.cluster.serve(self.billing.worker)
        self.billing.worker._use_client(self.client())
        await self.cluster.advance(1, while_running=True)
        return output

    def _note_key(self, ctx):
        self.keys[ctx.job, ctx.nominal_time, ctx.part].add(ctx.idempotency_key)

    async def follow(self, step):
        """Runs a command while time passes, and compares what it prints with the page."""
        command, shown = step
        words = shlex.split(command)[1:] + ["--yes"] * ("repair" in command)
        settings = Settings(open_client=lambda _: self.client())
        invoked = asyncio.ensure_future(
            asyncio.to_thread(CliRunner().invoke, cli, words, obj=settings)
        )
        while not invoked.done():
            await asyncio.wait([invoked], timeout=0.05)
            if "repair" in command:
                await self.cluster.advance(1, while_running=True)
        result = invoked.result()
        assert result.exit_code == 0, result.output
        if shown:
            shown = shown.replace("Apply this plan? [y/N]: y\n", "")
            assert is_excerpt(shown, result.output), result.output
        return result.output

    def assert_billed_once(self, days, *, but=()):
        keys = {f"2027-01-{day:02}/{customer}" for day in days for customer in CUSTOMERS}
        assert self.shop.charges == Counter(keys - set(but))
        assert {len(keys) for keys in self.keys.values()} == {1}
        assert sorted(self.shop.reports) == [date(2027, 1, day) for day in days]
        assert list(self.client().list_undone("pay")) == []


@pytest.fixture
async def team(monkeypatch):
    shop, tokens = Shop(), SimpleNamespace(current=site.ROOT_TOKEN)

    def pool(cluster):
        nodes, wire = cluster._embedded.addresses, cluster._embedded.wire
        credentials = Credentials("product", nodes, "", tokens.current)
        file = SimpleNamespace(current=lambda: credentials)
        return Router(
            Nodes(nodes, credentials=file), dial=wire.dial, wall_ms=cluster._embedded.wall_ms
        )

    monkeypatch.setattr(embedded, "_config", lambda _: site.config({}))
    monkeypatch.setattr(Cluster, "_pool", pool)
    monkeypatch.setattr(_repair_undone, "WATCH_EVERY_S", 0.01)
    monkeypatch.setattr(sys, "path", list(sys.path))  # A sync adds the current directory.
    monkeypatch.setitem(sys.modules, "shop", shop)
    monkeypatch.setitem(sys.modules, "billing", None)
    async with Cluster.embedded(nodes=3, now="2027-01-01T12:30:00Z") as cluster:
        admin, shop.cluster = cluster.client, cluster
        await admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy("pay", ["pay"])]))
        tokens.editor = (await admin.create_token("pay-editor", ["editor:pay"])).secret
        tokens.worker = (await admin.create_token("pay-worker", ["worker:pay"])).secret
        team = Team(cluster, tokens, shop)
        await team.deploy(GOOD, SYNC)
        yield team
        shop.released.set()


async def test_a_team_deploys_and_undoes_a_bad_deploy(team):
    await team.follow(PREVIEW)
    await team.follow(LIST)
    await team.deploy(BAD, (SYNC[0], None))
    team.billing.set_reminder("acme", team.cluster.now + timedelta(days=1))
    await team.cluster.advance("2027-01-02T08:10:00Z")
    assert (team.shop.charges, team.shop.reports) == ({"2027-01-02/acme": 1}, [])

    await team.follow(PAUSE)
    assert "reconcile" not in await team.deploy(GOOD, GO_BACK)
    for step in RESUME, RELIST:
        await team.follow(step)
    assert team.client().get_by_key("pay/remind", "acme").max_attempts == 3
    await team.cluster.advance("5h")
    team.assert_billed_once([2])
    assert team.shop.reminders == ["acme"]


async def test_a_team_deals_with_a_failed_and_a_hung_customer(team):
    await team.cluster.advance("2027-01-02T12:30:00Z")
    team.shop.expired.add("globex")
    await team.cluster.advance("2027-01-03T23:59:00Z")
    team.shop.expired.clear()
    team.shop.hanging.add("initech")
    await team.cluster.advance("2027-01-04T00:41:00Z")
    team.shop.hanging.clear()
    for step in UNDONE, DISMISS, REPAIR:
        await team.follow(step)
    team.shop.released.set()
    await team.cluster.advance("1m")
    team.assert_billed_once([2, 3, 4], but=["2027-01-03/globex"])


@pytest.mark.parametrize("waits", [True, False], ids=["until it is stuck", "new worker"])
async def test_one_night_has_both_a_failed_and_a_hung_customer(team, waits):
    await team.cluster.advance("2027-01-02T23:59:00Z")
    team.shop.expired.add("globex")
    team.shop.hanging.add("initech")
    await team.cluster.advance("2027-01-03T00:01:00Z")
    team.shop.hanging.clear()
    listed = await team.follow((UNDONE[0], None))
    assert "globex  failing: card expired" in listed
    assert "initech" not in listed
    shown = "...\nfailed           globex\nunfinished       initech\n...\n"
    await team.follow(("tocsin run get bill", shown))
    if waits:
        await team.cluster.advance("32m")
    else:
        team.billing.worker.abort()
        team.shop.released.set()
        await team.deploy(GOOD, (SYNC[0], None))
        await team.cluster.advance("2m")
    for command, _ in DISMISS, REPAIR:
        await team.follow((command, None))
    team.shop.released.set()
    await team.cluster.advance("1m")
    team.assert_billed_once([2, 3], but=["2027-01-03/globex"])


async def test_a_new_customer_is_not_billed_for_missed_nights(team):
    team.billing.worker.drain()
    await team.cluster.advance("3d")
    team.shop.joined["hooli"] = date(2027, 1, 4)
    await team.deploy(GOOD, (SYNC[0], None))
    await team.cluster.advance("1m")
    assert team.shop.charges.pop("2027-01-04/hooli") == 1
    team.assert_billed_once([2, 3, 4])


async def test_real_commands_and_a_real_worker_send_a_reminder(tmp_path):
    (tmp_path / "billing.py").write_text(GOOD)
    (tmp_path / "shop.py").write_text(PRINTING_SHOP)
    (tmp_path / "application.py").write_text(APPLICATION)
    async with web_cluster(tmp_path, secured=True) as web:
        script = [
            f"tocsin access onboard pay --credentials {web.cluster.admin_file}",
            block("guide/jobs.md", "export ").splitlines()[-1],
            SYNC[0],
            f"{WORKER[0]} > worker.log 2>&1 &",
            "trap 'kill $!; wait' EXIT",
            "python3 application.py",
            "tocsin run wait remind --key acme",
            "tocsin logs remind --follow",
        ]
        exit_code, output, errors = await web.shell("\n".join(script))
    assert exit_code == 0, errors
    assert output.endswith(b"reminding acme\n")


def test_the_tests_of_the_page_pass(tmp_path):
    page = "guide/testing.md"
    (tmp_path / "shop.py").touch()
    (tmp_path / "billing.py").write_text(GOOD)
    (tmp_path / "test_billing.py").write_text(code(page))
    (tmp_path / "pyproject.toml").write_text(block(page, "[tool.pytest"))
    command = [sys.executable, "-m", *block(page, "pytest -q").split()]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )
    shown = block(page, " passed in ").splitlines()[-1].partition(" in ")[0]
    assert (done.returncode, shown in done.stdout) == (0, True), done.stdout
