"""Gunicorn loads this before it forks, so that a killed process is replaced quickly."""

import importlib

from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
for module in ("club.views", "tocsin.django._outbox"):
    importlib.import_module(module)
