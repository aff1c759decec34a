from tests.support.client import kit
from tests.support.http_site import dns, site

__all__ = ["dns", "kit", "site"]
