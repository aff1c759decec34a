"""Django's `@task` on Tocsin: the backend's contract, discovery, and deploys."""

import contextlib
import email
import json
import subprocess
import sys
from email.policy import default

import pytest

from tests.apps.django_project import site  # noqa: F401
from tests.docs.pages import blocks
from tests.support import waiting
from tests.support.mailbox import mailbox
from tocsin import Client
from tocsin_node.verify.scratch import Scratch

# ruff: noqa: F811

TASK = "from django.tasks import task\n\n@task\ndef {}(): ...\n"
MUST_NOT_LOAD = "raise RuntimeError('this module must not be imported')\n"
MODULES = {
    "shop/tasks.py": TASK.format("plain"),
    "shop/deep/er/mail.py": """
        from django.tasks import task as later

        @later(priority=1)
        def renamed(): ...
    """,
    "shop/dotted.py": "import django.tasks\n@django.tasks.task\ndef dotted(): ...",
    "shop/star.py": "from django.tasks import *\nif True:\n    @task\n    def indented(): ...",
    "shop/called.py": "from django import tasks\ndef called(): ...\nKEPT = [tasks.task(called)]",
    "shop/compat.py": """
        try:
            from django.tasks import task
        except ImportError:
            from django_tasks import task
    """,
    "shop/helpers.py": """
        from .compat import task

        def background(function):
            return task(priority=10)(function)

        urgent = task(priority=90)
    """,
    "shop/a_wrapped.py": """
        from shop import helpers
        from shop.helpers import background as bg

        @bg
        def wrapped(): ...

        @helpers.urgent
        def configured(): ...
    """,
    "shop/inline.py": TASK.replace("@task", "@task(backend='inline')").format("elsewhere"),
    "gallery/__init__.py": "",
    "gallery/thumbnails.py": TASK.format("reusable"),
    "single.py": TASK.format("of_a_module"),
    "library.py": TASK.format("of_a_view"),
    "urls.py": "import library\nurlpatterns = []",
    "gallery/contrib/s3.py": MUST_NOT_LOAD + TASK.format("optional"),
    "gallery/tasks.py": MUST_NOT_LOAD + "from celery import task\n@task\ndef of_celery(): ...",
    "shop/script.py": MUST_NOT_LOAD + "from shop.tasks import plain\nplain.enqueue()",
    "shop/status.py": MUST_NOT_LOAD + "from django.tasks import default_task_backend",
    "shop/template.py": "class {{ name }}: task",
    "shop/tests.py": MUST_NOT_LOAD + TASK.format("of_a_test"),
}
SETTINGS = """
INSTALLED_APPS += ["gallery", "single"]
ROOT_URLCONF = "urls"
TASKS["default"] |= {"QUEUES": ["default"], "OPTIONS": {"SKIPPED_MODULES": ["gallery.contrib"]}}
TASKS["inline"] = {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}
"""
SYNC = """
import asyncio, json
from tocsin.django import worker
from tocsin.testing import Cluster

async def main():
    async with Cluster.embedded() as cluster:
        report = await worker.sync_async(cluster.client)
        print(json.dumps([report.created, report.warnings]))

asyncio.run(main())
"""
NOTING = """
from django.tasks import task

@task
def {name}({parameters}):
    with open("calls", "a") as file:
        print("{name}", {shown}, file=file)
"""


def test_the_backend_keeps_djangos_contract(site):
    assert "Ran 18 tests" in site.manage("test", "cases.backend")


def test_a_mistyped_option_names_the_right_one(site):
    site.set('TASKS["default"]["OPTIONS"] = {"SKIP_MODULES": []}')
    refused = site.python("-c", "import django; django.setup(); import shop.tasks", code=1)
    assert "its only option is SKIPPED_MODULES" in refused


def test_a_sync_says_that_there_is_no_outbox_without_the_app(site):
    site.set('INSTALLED_APPS.remove("tocsin.django")')
    _, warnings = json.loads(site.run(SYNC))
    assert any("add tocsin.django to INSTALLED_APPS" in each for each in warnings)


def test_a_sync_finds_every_task_and_imports_nothing_else(site):
    for path, text in MODULES.items():
        site.write(path, text)
    site.set(SETTINGS)
    created, warnings = json.loads(site.run(SYNC))
    assert warnings == []
    assert {name.removeprefix("default/") for name in created} == {
        *("confirm", "hook", "shop.tasks.plain", "shop.deep.er.mail.renamed"),
        *("shop.dotted.dotted", "shop.star.indented", "shop.called.called"),
        *("shop.a_wrapped.wrapped", "shop.a_wrapped.configured", "shop.inline.elsewhere"),
        *("gallery.thumbnails.reusable", "library.of_a_view", "single.of_a_module"),
    }


@pytest.mark.parametrize("fault", ["import no_such_library", "def broken(:"])
def test_a_module_with_tasks_that_does_not_import_fails_the_sync(site, fault):
    site.write("shop/mail.py", TASK.format("send") + fault)
    site.run("""
        import pytest, tocsin
        from tocsin.django import worker

        with pytest.raises(tocsin.SyncError, match="shop/mail.py|mail.py, line 5"):
            worker.sync()
    """)


def test_without_a_list_of_queues_a_task_has_only_its_own(site):
    site.set('TASKS["default"]["QUEUES"] = []')
    site.run("""
        import pytest
        from django.tasks.exceptions import InvalidTask
        from shop.tasks import queue

        with pytest.raises(InvalidTask, match="has no job on the queue other; list the queues"):
            queue.using(queue_name="other").enqueue()
    """)


@pytest.fixture
def client(site, tmp_path):
    scratch = Scratch(tmp_path / "cluster", ["n1"], "")
    try:
        scratch.start_node("n1")
        site.environment |= {
            "TOCSIN_ENDPOINTS": str(scratch.config),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        site.write("calls", "")
        site.manage("migrate")
        with Client(scratch.config, timeout=60) as client:
            list(client.list_jobs())  # There is a leader.
            yield client
    finally:
        scratch.stop()


def working(site):
    return running(site, "django", "tocsin_worker")


@contextlib.contextmanager
def running(site, *arguments):
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, cwd=site.folder, env=site.environment) as process:
        try:
            yield
        finally:
            process.terminate()


def define(site, path, name, parameters):
    shown = parameters.partition("=")[0]
    site.write(path, NOTING.format(name=name, parameters=parameters, shown=shown))


def calls(site):
    return sorted((site.folder / "calls").read_text().splitlines())


def until(condition):
    return waiting.until(condition, within_s=120)


def test_the_guides_example_runs_in_a_process_of_its_own(site, client):
    settings, module, program = (each.text for each in blocks("docs/guide/django-tasks.md"))
    site.set(settings + 'TOCSIN["job_defaults"] = {"executor": "process"}')
    site.write("shop/tasks.py", module)
    site.manage("tocsin_sync", "--fail-on-warning")
    with working(site):
        assert site.run(program) == "sent 7\n"


def test_a_moved_task_is_no_rename_and_loses_no_work(site, client):
    define(site, "shop/tasks.py", "send", "to")
    site.manage("tocsin_sync")
    site.run("from shop.tasks import send; send.enqueue('waiting')")

    site.write("shop/tasks.py", "")
    define(site, "shop/mail.py", "send", "to")
    report = site.manage("tocsin_sync")
    assert "rename" not in report
    assert "it has no handler shop.shop.tasks.send" in report
    with working(site):
        site.run("from shop.mail import send; send.enqueue('new')")
        until(lambda: calls(site) == ["send new"])
    [row] = until(lambda: client.list_undone("default/"))
    assert (row.job, row.kind, row.quiet) == ("default/shop.tasks.send", "removed", False)
    assert [run.name for run in client.list_runs(row.job)] == [row.run]

    define(site, "shop/tasks.py", "send", "to")
    site.manage("tocsin_sync")
    with working(site):
        until(lambda: calls(site) == ["send new", "send waiting"])
    assert not client.list_undone("default/")


def test_a_sync_checks_waiting_runs_against_new_parameters(site, client):
    site.set('TOCSIN["job_defaults"] = {"max_attempts": 1}')
    define(site, "shop/tasks.py", "send", "to")
    site.manage("tocsin_sync")
    site.run("from shop.tasks import send; send.enqueue(to='waiting')")

    define(site, "shop/tasks.py", "send", "address")
    refusal = site.manage("tocsin_sync", code=1)
    assert "the new code cannot take 1 waiting run" in refusal
    assert "missing a required argument: 'address'" in refusal
    site.manage("tocsin_sync", "--force")
    with working(site):
        until(lambda: client.list_undone("default/shop.tasks.send"))
    assert calls(site) == []

    define(site, "shop/tasks.py", "send", "to, address=None")
    site.manage("tocsin_sync")
    client.repair_undone("default/shop.tasks.send")
    with working(site):
        until(lambda: calls(site) == ["send waiting None"])


@contextlib.contextmanager
def paging(site):
    """Subscribes to the project's problems, and yields the list of the mails that arrive."""
    with mailbox() as (url, received):
        site.write("pagers/default/team", f"{url}?from=tocsin@example.com&to=ops@example.com")
        site.python("-m", "tocsin", "notification", "create", "pager", "--destination", "team")
        with running(site, "tocsin", "worker", "notify", "--destinations-dir", "pagers"):
            yield received


def test_a_task_that_no_sync_has_found_pages_and_is_not_lost(site, client):
    site.set('TOCSIN["relay_every"] = "1s"')
    define(site, "shop/tasks.py", "other", "to")
    define(site, "library.py", "send", "to")
    site.manage("tocsin_sync")
    site.run("""
        import pytest, tocsin
        from django.db import transaction
        from library import send

        with pytest.raises(tocsin.NotFound, match="import library in the jobs module"):
            send.enqueue("refused")
        with transaction.atomic():
            result = send.enqueue("committed")
        result.refresh()
        assert (result.status, result.args) == ("READY", ["committed"])
    """)
    assert "library.send" in site.manage("tocsin_outbox")
    site.run("""
        from datetime import timedelta
        from django.db.models import F
        from tocsin.django.models import Outbox

        Outbox.objects.update(create_time=F("create_time") - timedelta(minutes=2))
    """)
    with paging(site) as received, working(site):
        mail = email.message_from_bytes(until(lambda: received)[0].content, policy=default)
    assert "shop-outbox" in mail["subject"]
    assert "a trigger of library.send: JOB_NOT_FOUND" in mail.get_body(["plain"]).get_content()

    site.write("shop/jobs.py", "import library\n", "a")
    site.manage("tocsin_sync")
    with working(site):
        until(lambda: calls(site) == ["send committed"])
