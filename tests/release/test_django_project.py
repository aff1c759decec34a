"""The Django example and guide of release 0.10.0 work with this one, before and after `migrate`.

The project's code never changes. Only the library does, and then the upgrade steps follow.
"""

import contextlib
import re
import sqlite3
import subprocess
import sys

import pytest

from tests.support.cluster import PATIENCE_S, running
from tests.support.released import V0_10, extract
from tests.support.waiting import until
from tocsin import Client

RECORD_CALLS = """

@worker.before_attempt
def record(ctx):
    if ctx.job.endswith("confirm_order"):
        with open("calls", "a") as calls:
            print(ctx.run, file=calls)
"""
IMPORTS = """
from django.db import transaction
from shop import guide, orders
from shop.jobs import confirm_order
from shop.models import Order
from tocsin.django import trigger_on_commit
"""
SET_TIMER = """
with transaction.atomic():
    order = Order.objects.create(email="{0}-withdrawn")
    trigger_on_commit(confirm_order.using(key=f"order-{{order.pk}}", delay="1h"), order_id=order.pk)
"""
USE = """
orders.place_order("{0}-example")
guide.place_order("{0}-guide")
with transaction.atomic():
    guide.place_order("{0}-rolled-back")
    for order in Order.objects.filter(email__endswith="withdrawn"):
        guide.withdraw_order(order)
    transaction.set_rollback(True)
for order in Order.objects.filter(email__endswith="withdrawn"):
    key = f"order-{{order.pk}}"
    assert confirm_order.get(key).state == "PENDING"
    guide.withdraw_order(order)
    assert confirm_order.get(key).state == "CANCELLED"
order = Order.objects.create(email="{0}-keyed")
run = confirm_order.using(key="now").trigger(order.pk)
assert run.wait(timeout=60, check=True).result_json == "confirmed to {0}-keyed"
"""
# The guide's section on tests has no code, so this follows its text.
PROJECT_TESTS = """
from unittest import mock

from django.test import TestCase

from shop import guide
from shop.jobs import confirm_order
from shop.models import Order


class Orders(TestCase):
    def test_a_direct_call(self):
        order = Order.objects.create(email="ann")
        self.assertEqual(confirm_order(order.pk), "confirmed to ann")

    def test_nothing_is_sent_without_a_commit(self):
        guide.place_order("ann")
        guide.withdraw_order(Order.objects.get())

    def test_a_mocked_trigger(self):
        with mock.patch.object(confirm_order, "trigger") as trigger:
            with self.captureOnCommitCallbacks(execute=True):
                guide.place_order("ann")
        trigger.assert_called_once_with(order_id=Order.objects.get().pk)
"""


class Project:
    def __init__(self, parent, cluster):
        extract(parent, V0_10.commit, ("examples/django_shop", "docs/guide/django.md"))
        self.folder = parent / "examples" / "django_shop"
        self.library = {}  # the variables that choose a release of Tocsin
        self._scratch = cluster.scratch
        guide = (parent / "docs/guide/django.md").read_text()
        blocks = re.findall(r"(?s)```python\n(.*?)```", guide)
        [_, _, place, withdraw] = blocks
        (self.folder / "shop/guide.py").write_text(f"{place}\n{withdraw}")
        (self.folder / "shop/tests.py").write_text(PROJECT_TESTS)
        with (self.folder / "shop/jobs.py").open("a") as jobs:
            jobs.write(RECORD_CALLS)

    def _start(self, *arguments, **options):
        variables = self._scratch.client_environment()
        variables.pop("PGDATABASE", None)
        paths = filter(None, [self.library.get("PYTHONPATH"), variables.get("PYTHONPATH")])
        variables |= self.library | {"PYTHONPATH": ":".join(paths)}
        variables["TOCSIN_ENDPOINTS"] = str(self._scratch.config)
        command = [sys.executable, "manage.py", *arguments]
        return subprocess.Popen(command, cwd=self.folder, env=variables, text=True, **options)

    def manage(self, *arguments):
        with self._start(*arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            try:
                output, _ = process.communicate(timeout=2 * PATIENCE_S)
            finally:
                process.kill()
        assert process.returncode == 0, output
        return output

    def shell(self, *scripts, stage):
        return self.manage("shell", "-c", "".join([IMPORTS, *scripts]).format(stage))

    @contextlib.contextmanager
    def worker(self):
        with self._start("tocsin_worker") as process:
            try:
                yield
                process.terminate()
                assert process.wait(PATIENCE_S) == 0
            finally:
                process.kill()

    def query(self, sql):
        with contextlib.closing(sqlite3.connect(self.folder / "shop.db")) as database:
            return [value for (value,) in database.execute(sql)]

    def until_confirmed(self):
        """Every order has had its call, except those that wait for a timer. No other has."""
        due = "SELECT email FROM shop_order WHERE email NOT LIKE '%withdrawn'"
        until(lambda: not self.query(f"{due} AND NOT confirmed"), "the orders are confirmed")
        assert len(set((self.folder / "calls").read_text().split())) == len(self.query(due))

    def deploy(self, stage):
        """Uses the project with a new worker, and returns the output of its web process."""
        with self.worker():
            output = self.shell(USE, SET_TIMER, stage=stage)
            self.until_confirmed()
        return output


@pytest.mark.parametrize("release", [V0_10], ids=str)
def test_a_project_works_before_and_after_its_migration(released, tmp_path):
    with (
        running(tmp_path / "cluster", 1) as cluster,
        Client(cluster.scratch.config, timeout=PATIENCE_S) as client,
    ):
        project = Project(tmp_path, cluster)
        project.library = released
        project.manage("migrate")
        project.manage("tocsin_sync")
        project.deploy("old")
        old_jobs = {job.name: job.uid for job in client.list_jobs()}

        project.library = {}
        assert "manage.py migrate" in project.deploy("unmigrated")
        assert "Ran 3 tests" in project.manage("test")

        project.manage("migrate")
        project.manage("makemigrations", "--check", "--dry-run")
        project.manage("tocsin_sync")
        jobs = {job.name: job.uid for job in client.list_jobs()}
        assert jobs.keys() - old_jobs.keys() == {"default/shop-outbox"}
        assert jobs.items() >= old_jobs.items()
        assert "manage.py migrate" not in project.deploy("migrated")

        cluster.scratch.kill("n1")
        project.shell('guide.place_order("{0}")', stage="during an outage")
        until(lambda: project.query("SELECT id FROM tocsin_outbox"))
        cluster.start()
        with project.worker():
            client.trigger("shop-outbox")  # It would be due within five minutes.
            project.until_confirmed()
    assert len(project.query("SELECT id FROM shop_order WHERE confirmed")) == 10
