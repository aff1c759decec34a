"""The import and handover of the entries that the real django-celery-beat stores."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tocsin.cli import cli

NAME = "it's $(a) --b"
SETTINGS = """
INSTALLED_APPS = ["django_celery_beat"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
USE_TZ = True
"""
APP = """
from celery import Celery
app = Celery("shop", broker="memory://")
app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"
app.conf.beat_schedule = {"tick": {"task": "t", "schedule": 3}, "off": {"task": "t", "schedule": 9}}
app.conf.result_expires = None
"""
LOAD = """
import json
from tocsin.workers.celery import load_app
app = load_app("shop")
from django_celery_beat.models import CrontabSchedule, PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler
"""
FILL = f"""{LOAD}
from django.core.management import call_command
call_command("migrate", verbosity=0)
DatabaseScheduler(app)
PeriodicTask.objects.filter(name="off").update(enabled=False)
hourly = CrontabSchedule.objects.create(minute="5", timezone="Asia/Tokyo")
PeriodicTask.objects.create(name={NAME!r}, task="u", crontab=hourly, expire_seconds=60)
"""
STATE = f"""{LOAD}
from concurrent.futures import ThreadPoolExecutor
from celery import current_app
from tocsin._imports.celery_rows import probe
assert ThreadPoolExecutor().submit(lambda: current_app.main).result() == "shop"
states = probe([{{"app": "shop", "row": name}} for name in ("tick", "off")] + [{{}}])
sent = {{name: entry.last_run_at.year for name, entry in DatabaseScheduler(app).schedule.items()}}
print(json.dumps([sent, [state.running for state in states]]))
"""
# Stands in for the cluster only.
TOCSIN = f"""#!/bin/sh
if [ "$2" = pause ]; then echo a 2020-06-01T00:00:00Z b 2021-06-01T00:00:00Z
else exec '{sys.executable}' -m tocsin "$@"; fi
"""


@pytest.mark.slow
def test_stored_entries_are_imported_stopped_and_started_again(tmp_path):
    for name, text in {"settings.py": SETTINGS, "shop.py": APP, "tocsin": TOCSIN}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "tocsin").chmod(0o755)
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings", "PATH": path}

    def run(*command):
        return subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=300)

    run(sys.executable, "-c", FILL)
    jobs = json.loads(run("tocsin", "import", "celery", "shop", "-o", "json"))["jobs"]
    files = {job["name"]: (tmp_path / job["file"]).read_text() for job in jobs}
    paused = {name: "paused: true" in text for name, text in files.items()}
    assert paused == {"tick": False, "off": True, NAME: False}
    assert "tz: Asia/Tokyo" in files[NAME]
    assert "expires" in files[NAME]
    run("sh", "imported/.handover/celery/stop.sh")
    assert json.loads(run(sys.executable, "-c", STATE)) == [{}, [False, False, None]]
    run("sh", "imported/.handover/celery/back.sh")
    after = [{"tick": 2020, NAME: 2021}, [True, False, None]]
    assert json.loads(run(sys.executable, "-c", STATE)) == after


def test_an_application_that_is_not_here_gets_a_remedy():
    done = CliRunner().invoke(cli, "import celery-rows no_such_shop digest")
    assert done.exit_code == 2
    assert "run this in the application's directory" in done.stderr
