"""Builds the project's worker from `settings.TOCSIN`."""

import functools
import sys
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import autodiscover_modules

from tocsin._loading import import_failure
from tocsin.django import _connections, _unloaded
from tocsin.errors import SyncError
from tocsin.worker import Worker
lazy from tocsin.client import Client
lazy from tocsin.sync_report import SyncReport


class _ProjectWorker(Worker):
    def sync(self, client: Client | None = None, **options: Any) -> SyncReport:
        # A sync would delete the jobs of each app that has not been imported.
        try:
            import_jobs()
        except Exception as error:
            raise SyncError([str(import_failure("the project's jobs", error))]) from error
        return super().sync(client, **options)

    def _code_warnings(self) -> list[str]:
        return [*super()._code_warnings(), *_unloaded.warnings()]

    def _expected_zone(self) -> str | None:
        return super()._expected_zone() or settings.TIME_ZONE

    def _new_client(self) -> Client:
        if _is_test():
            raise ImproperlyConfigured(
                "a Django test may not use the project's cluster, whose workers use the real "
                "database; mock the job's trigger, or serve the worker in a tocsin.testing.Cluster"
            )
        return super()._new_client()


def import_jobs() -> None:
    """Sets up Django, and imports the `jobs` module of each installed app."""
    if not apps.ready:
        django.setup()
    autodiscover_modules("jobs")


def _is_test() -> bool:
    """Whether `setup_test_environment` is in effect. Django has no public way to ask."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


@functools.cache
def project_worker() -> Worker:
    options = getattr(settings, "TOCSIN", None)
    if not isinstance(options, dict) or not options.get("app"):
        raise ImproperlyConfigured(
            'settings.TOCSIN must be a dict that names the application: TOCSIN = {"app": "shop"}'
        )
    try:
        worker = _ProjectWorker(**options)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"settings.TOCSIN is invalid: {error}") from None
    worker.before_attempt(_connections.before_attempt)
    worker.after_attempt(_connections.after_attempt)
    return worker
