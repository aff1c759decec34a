"""Builds the project's worker from `settings.TOCSIN`."""

from __future__ import annotations

import functools

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from tocsin.django import _connections
from tocsin.worker import Worker


@functools.cache
def project_worker() -> Worker:
    options = getattr(settings, "TOCSIN", None)
    if not isinstance(options, dict) or not options.get("app"):
        raise ImproperlyConfigured(
            'settings.TOCSIN must be a dict that names the application: TOCSIN = {"app": "shop"}'
        )
    try:
        worker = Worker(**options)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"settings.TOCSIN is invalid: {error}") from None
    worker.before_attempt(_connections.before_attempt)
    worker.after_attempt(_connections.after_attempt)
    return worker
