"""What a Django project's own tests can do, under Django's runner and under pytest-django."""

import shutil
from pathlib import Path

import django

from tests.apps.django_project import site  # noqa: F401
from tests.docs.pages import block, blocks
from tocsin import Client
from tocsin_node.verify.scratch import Scratch

# ruff: noqa: F811

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "django_shop"
PYTEST = "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "no:asyncio"
CONNECTS_AT_START = """
from django.apps import AppConfig
from tocsin import Client

connected = Client(timeout=60)

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        import sys

        if "pytest_django.plugin" not in sys.modules:
            list(connected.list_jobs())
"""


def test_triggers_are_recorded_under_djangos_runner(site):
    assert "Ran 26 tests" in site.manage("test", "cases.recorder")


def test_triggers_are_recorded_under_pytest(site):
    assert "32 passed" in site.python(*PYTEST, "cases/recorder.py", "cases/functions.py")


def test_nothing_is_recorded_outside_a_test(site):
    site.run("""
        import pytest, pytest_django.plugin
        from shop.jobs import confirm
        from tocsin.django import triggered

        with pytest.raises(RuntimeError, match="only under Django's test runner"):
            triggered(confirm)
    """)


def test_no_client_reaches_the_projects_cluster(site, tmp_path):
    scratch = Scratch(tmp_path / "cluster", ["n1"], "")
    try:
        scratch.start_node("n1")
        with Client(scratch.config, timeout=60) as client:
            [address] = client.nodes.values()
            client.apply_job("confirm", handler="shop.confirm")
            site.environment |= {"TOCSIN_ENDPOINTS": str(scratch.config), "ADDRESS": address}
            site.set(f"TOCSIN['endpoints'] = {str(scratch.config)!r}")
            site.write("shop/apps.py", CONNECTS_AT_START)

            processes = 2 if django.VERSION >= (6, 0) else 1  # Older runners lack `forkserver`.
            assert "Ran 4 tests" in site.manage("test", "cases.guard", f"--parallel={processes}")
            assert "4 passed" in site.python(*PYTEST, "cases/guard.py")

            assert [job.name for job in client.list_jobs()] == ["default/confirm"]
            assert list(client.list_runs()) == []
    finally:
        scratch.stop()


def test_the_guides_tests_pass_in_the_example(site):
    shutil.rmtree(site.folder / "shop")
    shutil.copytree(EXAMPLE / "shop", site.folder / "shop")
    for number, each in enumerate(blocks("docs/guide/django-tests.md")):
        site.write(f"guide/test_{number}.py", each.text)
    site.write("guide/test_first.py", block("guide/django.md", "class OrderTests"))
    assert "Ran 5 tests" in site.manage("test", "guide")
