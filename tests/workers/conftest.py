import os

import pytest

from tests.support.client import kit
from tests.support.http_jobs import run_log
from tests.support.http_site import dns, site

__all__ = ["dns", "kit", "run_log", "site"]


@pytest.fixture(autouse=True)
def _no_public_cas(monkeypatch):
    """No test calls a public server, and loading the system's bundle takes longer than most."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
