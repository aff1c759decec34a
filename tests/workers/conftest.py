from tests.support.client import kit
from tests.support.http_jobs import run_log
from tests.support.http_site import dns, site

__all__ = ["dns", "kit", "run_log", "site"]
