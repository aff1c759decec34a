"""Uses SQLite, or PostgreSQL if PGDATABASE is set. libpq reads PGHOST, PGUSER and PGPASSWORD."""

import os

INSTALLED_APPS = ["tocsin.django", "shop"]
TOCSIN = {"app": "shop", "slots": 4}

_ENGINE = "postgresql" if "PGDATABASE" in os.environ else "sqlite3"
DATABASES = {
    "default": {
        "ENGINE": f"django.db.backends.{_ENGINE}",
        "NAME": os.environ.get("PGDATABASE", "shop.db"),
        "CONN_MAX_AGE": 600,
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
