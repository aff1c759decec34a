"""Django's outbox on SQLite and the test cluster: its relay in a sync, and tests of projects."""

import pytest

from tests.apps.test_django_mistakes import run  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

# The test cluster normally gets no relay.
WITH_RELAY = """
        from unittest import mock
        from tocsin.django.project import worker
        mock.patch("tocsin.django._assembly.is_test_cluster", return_value=False).start()

        def undeclare(name):
            del worker._declarations[name]

        cluster = Cluster.embedded().__enter__()
        client = cluster.sync_client()
"""


def test_an_idle_relay_runs_every_five_minutes_at_its_own_offset(run):  # noqa: F811
    printed = run(f"""{WITH_RELAY}
        worker.sync(client)
        relay = client.get_job("shop-outbox")
        print(relay.schedules[0].interval, relay.jitter)
        assert not worker.sync(client, fail_on_warning=True).updated
    """)
    assert printed == "0:05:00 0:05:00\n"


def test_each_namespace_gets_one_relay_on_a_queue_that_it_uses(run, tmp_path):  # noqa: F811
    with (tmp_path / "settings.py").open("a") as file:
        file.write("""TOCSIN |= {
            "relay_every": "1m",
            "queues": ["default", "slow"],
            "job_defaults": {"max_attempts": 1, "labels": {"owner": "web"}},
        }""")
    printed = run(f"""{WITH_RELAY}
        for name, queue in ("default/a", "slow"), ("books/b", "slow"), ("books/c", "slow"):
            worker.job(name=name, handler=name[-1], queue=queue)(lambda: None)
        worker.sync(client, fail_on_warning=True)
        for job in client.list_jobs(filter="label.tocsin.generated=relay"):
            print(job.name, job.queue, job.schedules[0].interval, job.labels["owner"])
    """)
    assert printed.splitlines() == [
        "books/shop-outbox slow 0:01:00 web",
        "default/shop-outbox default 0:01:00 web",
    ]


@pytest.mark.parametrize("period", ["'0s'", "'1500ms'", "'2d'", "'soon'"])
def test_an_invalid_period_is_refused(run, tmp_path, period):  # noqa: F811
    with (tmp_path / "settings.py").open("a") as file:
        file.write(f"TOCSIN['relay_every'] = {period}")
    run("""
        from django.core.exceptions import ImproperlyConfigured

        with pytest.raises(ImproperlyConfigured, match="relay_every"):
            from tocsin.django import worker
    """)


def test_the_relay_is_no_rename_and_hides_none(run):  # noqa: F811
    run(f"""{WITH_RELAY}
        with mock.patch.object(worker, "_generated", return_value=[]):  # as before the upgrade
            worker.sync(client)
        client.trigger("confirm", args=dict(text="a"), delay="1h")
        undeclare("default/confirm")
        report = worker.sync(client, dry_run=True)
        assert (report.created, report.renames) == (("default/shop-outbox",), ())

        @worker.job
        def thank(text: str): ...

        with pytest.raises(tocsin.SyncError, match="while default/thank is created"):
            worker.sync(client)
        [hint] = worker.sync(client, force=True).renames
        assert hint.startswith("default/thank looks like a rename of default/confirm")

        # A relay with a waiting run leaves, while another job is new.
        client.trigger("shop-outbox")
        worker.job(name="other", handler="other")(lambda: None)
        with mock.patch.object(worker, "_generated", return_value=[]):
            report = worker.sync(client, dry_run=True)
        assert not report.renames and not any("scheduled job" in each for each in report.warnings)

        worker._declarations.clear()
        with pytest.raises(tocsin.SyncError, match="declares no jobs"):
            worker.sync(client)
    """)


def test_a_test_case_counts_only_the_transactions_of_its_code(run, tmp_path):  # noqa: F811
    (tmp_path / "shop/tests.py").write_text("""
from django.db import transaction
from django.test import TestCase
from shop.jobs import confirm, worker
from tocsin.testing import Cluster

class Orders(TestCase):
    def test_runs(self):
        cluster = self.enterContext(Cluster.embedded())
        worker._use_client(cluster.sync_client())
        self.assertEqual(len(worker.sync().created), 2)
        self.assertEqual(confirm.trigger("outside").state, "PENDING")
        with self.captureOnCommitCallbacks(execute=True):
            with transaction.atomic():
                confirm.trigger("undone")
                transaction.set_rollback(True)
            with transaction.atomic():
                confirm.trigger("inside")
        runs = cluster.sync_client().list_runs("default/confirm")
        self.assertEqual(len(list(runs)), 2)
""")
    run("""
        django.setup()
        from django.core.management import call_command
        call_command("test", "shop")
    """)
