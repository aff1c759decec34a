"""Ordinary mistakes in a Django project. Django's state is global, so each test has a process."""

import subprocess
import sys
import textwrap

import pytest

SETTINGS = """
INSTALLED_APPS = ["tocsin.django", "shop", "mail"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TOCSIN = {"app": "shop", "endpoints": "127.0.0.1:%d"}
"""
JOBS = """
from tocsin.django import worker

@worker.job
def %s(text: str): ...
"""
START = """
import asyncio, os, django, pytest, tocsin
from tocsin.testing import Cluster
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
"""


@pytest.fixture
def run(tmp_path, unused_tcp_port):
    (tmp_path / "settings.py").write_text(SETTINGS % unused_tcp_port)
    for app, job in (("shop", "confirm"), ("mail", "send")):
        (tmp_path / app).mkdir()
        (tmp_path / app / "__init__.py").touch()
        (tmp_path / app / "jobs.py").write_text(JOBS % job)

    def run(program):
        command = [sys.executable, "-c", START + textwrap.dedent(program)]
        done = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_a_sync_has_the_jobs_of_every_app_however_the_worker_was_imported(run):
    printed = run("""
        from shop.jobs import worker

        async def main():
            async with Cluster.embedded() as cluster:
                print(sorted((await worker.sync_async(cluster.client)).created))

        asyncio.run(main())
    """)
    assert printed == "['default/confirm', 'default/send']\n"


def test_a_sync_is_refused_if_another_apps_jobs_do_not_import(run, tmp_path):
    (tmp_path / "mail" / "jobs.py").write_text("import no_such_library\n")
    run("""
        from shop.jobs import worker

        with pytest.raises(tocsin.SyncError, match="no_such_library.*mail/jobs.py, line 1"):
            worker.sync()
    """)


def test_djangos_tests_trigger_only_in_the_test_cluster(run):
    printed = run("""
        from django.core.exceptions import ImproperlyConfigured
        from django.test.utils import setup_test_environment

        django.setup()
        setup_test_environment()
        from shop.jobs import confirm, worker
        from tocsin.django import triggered

        confirm.trigger("a")
        assert len(triggered(confirm)) == 1
        with pytest.raises(ImproperlyConfigured, match="a Django test"):
            confirm.get("a")

        async def main():
            async with Cluster.embedded() as cluster:
                await cluster.serve(worker)
                await worker.sync_async()
                print((await confirm.trigger_async("a")).job)

        asyncio.run(main())
    """)
    assert printed == "default/confirm\n"


def test_lazy_text_is_sent_as_text_and_a_model_is_refused_with_advice(run):
    printed = run("""
        django.setup()
        from django.db import models
        from django.utils.translation import gettext_lazy
        from shop.jobs import confirm

        class Order(models.Model):
            class Meta:
                app_label = "shop"

        print(confirm.payload(gettext_lazy("Thanks")).decode())
        with pytest.raises(TypeError, match="Order is not JSON serializable; pass its primary key"):
            confirm.payload(Order())
    """)
    assert printed == '{"text": "Thanks"}\n'


def test_trigger_on_commit_takes_and_refuses_what_trigger_does(run):
    printed = run("""
        django.setup()
        import datetime, pydantic
        from django.db import transaction
        from tocsin.django import trigger_on_commit, worker

        class Note(pydantic.BaseModel):
            text: str = pydantic.Field("", exclude=True)

        @worker.job(params=["day"])
        def invoice(day: datetime.date, note: Note | None = None):
            return day.year

        async def main():
            async with Cluster.embedded() as cluster:
                await cluster.serve(worker)
                await worker.sync_async()
                await asyncio.to_thread(order, datetime.date(2027, 1, 2))
                await cluster.advance(1)
                print([run.result_json for run in await cluster.runs("invoice")])

        @transaction.atomic
        def order(day):
            trigger_on_commit(invoice, day=day)
            with pytest.raises(ValueError, match="parameter day"):
                trigger_on_commit(invoice, day="soon")
            with pytest.raises(TypeError, match="missing a required argument: 'day'"):
                trigger_on_commit(invoice)
            with pytest.raises(ValueError, match="note.text is excluded"):
                trigger_on_commit(invoice, day, Note(text="a"))

        asyncio.run(main())
    """)
    assert printed == "[2027]\n"


def test_the_sync_reports_a_transaction_above_the_job(run):
    printed = run("""
        django.setup()
        from django.db import transaction
        from tocsin.django import worker
        from tocsin.errors import SyncError

        @transaction.atomic
        @worker.job
        def transfer(): ...

        async def main():
            async with Cluster.embedded() as cluster:
                try:
                    await worker.sync_async(cluster.client)
                except SyncError as error:
                    print(*error.refusals)

        asyncio.run(main())
    """)
    assert printed.startswith("__main__.transfer: runs do not pass through the decorator above")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("{}", "default/report UTC True"),
        ('{"tz": "UTC"}', "default/report UTC False"),
        ('{"tz": TIME_ZONE, "namespace": "shop"}', "shop/report Europe/Berlin False"),
    ],
)
def test_a_cron_schedule_that_ignores_djangos_zone_is_reported(run, tmp_path, settings, expected):
    with (tmp_path / "settings.py").open("a") as file:
        file.write(f'TIME_ZONE = "Europe/Berlin"\nTOCSIN |= {settings}\n')
    printed = run("""
        from shop.jobs import worker

        @worker.job(cron="0 7 * * *")
        def report(): ...

        async def main():
            async with Cluster.embedded() as cluster:
                warnings = (await worker.sync_async(cluster.client)).warnings
                (schedule,) = (await cluster.client.get_job(report.name)).schedules
                print(report.name, schedule.time_zone, any("Berlin" in each for each in warnings))

        asyncio.run(main())
    """)
    assert printed.strip() == expected


def test_trigger_on_commit_refuses_what_no_cluster_accepts(run):
    run("""
        django.setup()
        from datetime import UTC, datetime, timedelta
        from django.db import transaction
        from shop.jobs import confirm
        from tocsin.django import trigger_on_commit

        with transaction.atomic():
            for options, text, message in [
                ({"request_id": "a" * 2_000}, "a", "request_id"),
                ({"delay": "367d"}, "a", "366 days"),
                ({"delay": -1}, "a", "366 days"),
                ({"at": datetime.now(UTC) + timedelta(days=400)}, "a", "366 days"),
                ({}, "a" * 600_000, "bytes"),
            ]:
                with pytest.raises(ValueError, match=message):
                    trigger_on_commit(confirm.using(**options), text)
            trigger_on_commit(confirm.using(request_id="a" * 64, delay="366d"), "a" * 500_000)
            transaction.set_rollback(True)
    """)


def test_a_trigger_that_fails_after_the_commit_loses_no_other(run):
    printed = run("""
        django.setup()
        from django.db import transaction
        from shop.jobs import confirm
        from tocsin.django import trigger_on_commit

        def trigger(text):
            print(text)
            if text.startswith("bad"):
                raise LookupError(text)

        confirm.trigger = trigger
        for texts in (["bad1", "a", "bad2", "b"], ["bad1"]):
            with pytest.raises(LookupError, match="bad1"), transaction.atomic():
                for text in texts:
                    trigger_on_commit(confirm, text)
                with transaction.atomic():
                    trigger_on_commit(confirm, "undone")
                    transaction.set_rollback(True)
        trigger_on_commit(confirm, "c")
    """)
    assert printed.split() == ["bad1", "a", "bad2", "b", "bad1", "c"]


def test_cancel_on_commit_follows_the_transaction_and_keeps_its_place(run):
    printed = run("""
        django.setup()
        from django.db import transaction
        from shop.jobs import confirm
        from tocsin.django import cancel_on_commit, trigger_on_commit

        with Cluster.embedded() as cluster, cluster.sync_client() as client:
            from tocsin.django import worker
            worker.sync(client)
            job = confirm.using(client)
            with transaction.atomic():
                for key in "a", "b", "c":
                    trigger_on_commit(job.using(key=key, delay="1h"), key)
                cancel_on_commit(job, iter(["a", "b"]), reason="order withdrawn")
                trigger_on_commit(job.using(key="b", delay="1h"), "b")
                with transaction.atomic():
                    cancel_on_commit(job, "c")
                    transaction.set_rollback(True)
                for keys in 7.5, "", ["c"] * 1_001:
                    with pytest.raises((TypeError, ValueError)):
                        cancel_on_commit(job, keys)
                with pytest.raises(TypeError):
                    cancel_on_commit(print, "c")
            print(*(job.get(key).state for key in "abc"), job.get("a").state_reason)
    """)
    assert printed == "CANCELLED PENDING PENDING order withdrawn\n"


def test_a_sync_and_a_worker_name_declarations_that_they_do_not_load(run, tmp_path):
    files = {
        "shop/tasks.py": JOBS % "digest" + "raise SystemExit('must not be imported')",
        "shop/views.py": "from .jobs import worker as w\n@w.job(every='1h')\nasync def poll(): ...",
        "mail/more/old.py": "import tocsin.django\ntocsin.django.worker.job(every='1h')(print)",
        "config/settings.py": "from settings import *",
        "config/urls.py": JOBS % "purge",
        # None of these is a forgotten job.
        "mail/jobs.py": "from . import loaded",
        "mail/loaded.py": JOBS % "send",
        "mail/rq.py": "import django_rq\n@django_rq.job\ndef other(): ...  # @worker.job",
        "mail/script.py": "worker = Worker()\n@worker.job\ndef other(): ...",
        "mail/models.py": "def title(worker): return worker.job(), worker.job",
        "mail/broken.py": "@worker.job(\0",
        "mail/tests.py": JOBS % "fake",
        "mail/tests/helpers.py": JOBS % "fake",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    printed = run("""
        import logging, sys
        os.environ["DJANGO_SETTINGS_MODULE"] = "config.settings"
        from tocsin.django.project import worker
        logging.basicConfig(stream=sys.stdout, format="%(message)s")

        async def main():
            async with Cluster.embedded() as cluster:
                await cluster.serve(worker)
                report = await worker.sync_async()
                assert sorted(report.created) == ["default/confirm", "default/send"]
                print(*report.warnings, sep="\\n")

        asyncio.run(main())
    """)
    assert [line.partition(", but")[0] for line in printed.splitlines()] == 2 * [
        "config.urls declares purge (line 4)",
        "mail.more.old declares a job (line 2)",
        "shop.tasks declares digest (line 4)",
        "shop.views declares poll (line 2)",
    ]


def test_a_queryset_lists_parts_from_plain_and_async_functions(run, tmp_path):
    settings = tmp_path / "settings.py"
    settings.write_text(settings.read_text().replace(":memory:", "shop.db"))
    (tmp_path / "shop/models.py").write_text(
        "from django.db import models\nclass Customer(models.Model): ..."
    )
    printed = run("""
        django.setup()
        from django.core.management import call_command
        from shop.models import Customer
        from tocsin.django import worker
        call_command("migrate", run_syncdb=True, verbosity=0)
        Customer.objects.create(id=7)
        billed = []

        def ids():
            return Customer.objects.values_list("id", flat=True)

        async def ids_async():
            return ids()

        @worker.job(parts=ids)
        async def first(ctx):
            billed.append(ctx.part)

        @worker.job(parts=ids_async, after=[first])
        def second(ctx):
            billed.append(ctx.part)

        async def main():
            async with Cluster.embedded() as cluster:
                await cluster.serve(worker)
                await worker.sync_async()
                await first.trigger_async()
                await cluster.advance("5s")

        asyncio.run(main())
        print(billed)
    """)
    assert printed == "['7', '7']\n"
