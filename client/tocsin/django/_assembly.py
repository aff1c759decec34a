"""Builds the project's worker from `settings.TOCSIN`, with its outbox, relay, tasks and hooks."""

import functools
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import autodiscover_modules

from tocsin._loading import import_failure
from tocsin._signature import Parameters
from tocsin.client._handlers import DEFAULT_QUEUE
from tocsin.django import _connections, _timers
from tocsin.django._triggering import OutboxTriggering
from tocsin.django._worker import ProjectWorker, is_test_cluster
from tocsin.errors import SyncError
from tocsin.worker._declaring._declared import make_handler
lazy from tocsin._specs import job_code
lazy from tocsin.client import Client
lazy from tocsin.django import _relay, _task_jobs
lazy from tocsin.sync_report import SyncReport


class _AssembledWorker(ProjectWorker):
    """A worker whose jobs are triggered through the outbox, and that serves its relay."""

    _triggering = OutboxTriggering

    def __init__(self, **options: Any) -> None:
        if _has_tasks() and "queues" not in options:
            own = options.get("queue") or DEFAULT_QUEUE
            options["queues"] = list(dict.fromkeys([own, *_task_jobs.queues()]))
        super().__init__(**options)

    def sync(self, client: Client | None = None, **options: Any) -> SyncReport:
        # A sync would delete the jobs of each app that has not been imported.
        try:
            import_jobs()
        except Exception as error:
            raise SyncError([str(import_failure("the project's jobs", error))]) from error
        return super().sync(client, **options)

    def _load(self) -> None:
        super()._load()
        if apps.ready and _has_tasks():
            _task_jobs.declare_all()
        if self._declarations and _relay.handler_name(self) not in self._handlers:
            self.add_handler(_relay.handler_name(self), make_handler(Parameters(_relay.relay)))

    def _generated(self, client: Client) -> list[job_code.Declaration]:
        # A relay alone would defeat the refusal of a sync that removes all of the jobs.
        if is_test_cluster(client) or not self._declarations:
            return []
        return _relay.declarations(self, client._own_namespace() or "default")


def import_jobs() -> None:
    """Sets up Django, imports the `jobs` module of each installed app, and finds the tasks."""
    if not apps.ready:
        django.setup()
    autodiscover_modules("jobs")
    if _has_tasks():
        _task_jobs.declare_all()


def _has_tasks() -> bool:
    """Whether the settings name Tocsin as a backend of `django.tasks`."""
    return django.VERSION >= (6, 0) and bool(_task_jobs.backends())


@functools.cache
def build() -> ProjectWorker:
    options = getattr(settings, "TOCSIN", None)
    if not isinstance(options, dict) or not options.get("app"):
        raise ImproperlyConfigured(
            'settings.TOCSIN must be a dict that names the application: TOCSIN = {"app": "shop"}'
        )
    try:
        worker = _AssembledWorker(**options)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"settings.TOCSIN is invalid: {error}") from None
    worker.before_attempt(_connections.before_attempt)
    worker.before_attempt(_timers.check)
    worker.after_attempt(_connections.after_attempt)
    return worker
