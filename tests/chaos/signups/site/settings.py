"""A Django project with default settings. The drill gives it a name and a database."""

import json
import os

SECRET_KEY = "for a test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "club.views"
INSTALLED_APPS = ["tocsin.django", "club"]
DATABASES = {"default": {**json.loads(os.environ["CLUB_DATABASE"]), "CONN_MAX_AGE": 600}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "loggers": {"django.request": {"handlers": ["stderr"]}},
}
TOCSIN = json.loads(os.environ["CLUB_TOCSIN"])
