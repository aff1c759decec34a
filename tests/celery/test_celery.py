"""What the entries of a Celery application become."""

import enum
import json
import os
import random
import re
import select
import socket
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery.schedules import crontab, schedule

import celery
from celery import Celery
from tests.inputs import conftest as commands
from tests.support.imports import NOW, findings, job_of
from tocsin import Cron, Param
from tocsin._imports.celery import import_schedule
from tocsin.cli._options import Settings
from tocsin.cli.doctor._work import survey_work
from tocsin.testing import Cluster
from tocsin.workers.celery import CeleryError, create_celery_worker

cluster, client, run = commands.cluster, commands.client, commands.run


def new_app(**settings):
    app = Celery(set_as_current=False, fixups=[], broker="memory://")
    app.conf.update(settings)
    return app


def one(app=None, **entry):
    app = app or new_app()
    app.conf.beat_schedule = {"a": {"task": "t", "schedule": crontab(0, 7), **entry}}
    return import_schedule(app, "app", now=NOW)[0]


@pytest.mark.parametrize(
    ("theirs", "cron"),
    [
        (crontab(hour=3), "* 3 * * *"),
        (crontab(0, 7, 1), "0 7 * * MON"),
        (crontab(0, "22-2"), "0 0-2,22,23 * * *"),
        (crontab(0, 9, "mon", "1-7"), "0 9 * * MON#1"),
    ],
)
def test_crontabs_keep_their_meaning(theirs, cron):
    imported = one(schedule=theirs)
    assert (imported.job["cron"], imported.verdict) == (cron, "same")
    assert ("minute=0" in imported.findings[0].detail) == cron.startswith("*")


class Custom(crontab):
    pass


CYCLE = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize(
    "entry",
    [
        {"schedule": crontab(0, 0, "fri", 13)},
        {"schedule": crontab(set())},
        {"schedule": Custom()},
        {"schedule": 0.5},
        {"schedule": float("nan")},
        {"schedule": None},
        {"schedule": schedule(60, relative=True)},
        {"schedule": timedelta(hours=1), "relative": True},
        {"task": None},
        {"args": "text"},
        {"args": [NOW]},
        {"args": CYCLE},
        {"args": [0] * 1_000_000},
        {"kwargs": {"a": {1: 2}}},
        {"options": {"expires": NOW}},
        {"option": {}},
    ],
)
def test_what_has_no_equivalent_is_refused(entry):
    assert len(findings(one(**entry), "refused")) == 1


def test_settings_of_the_application():
    app = new_app(timezone="Asia/Tokyo", beat_cron_starting_deadline=300, task_serializer="pickle")
    imported = one(app, args=[(1, 2)])
    assert (imported.job["tz"], imported.job["start_deadline"]) == ("Asia/Tokyo", "5m")
    assert set(findings(imported, "different")) == {"beat_cron_starting_deadline 300", "args"}


IMPORT = "import celery app -o name"


@pytest.fixture
def unnamed(monkeypatch):
    """An application whose entries Celery has named after their arguments."""
    app = new_app()
    app.finalize()
    app.add_periodic_task(60, app.signature("sync", kwargs={"password": "hunter2"}))
    app.add_periodic_task(120, app.signature("sync", args=["hunter3"]))
    app.add_periodic_task(60, app.signature("ping"))
    app.add_periodic_task(60, app.signature("sync", args=["eu"]), name="sync (Europe)")
    monkeypatch.setattr("tocsin.cli.importing.celery.load_app", lambda _: app)
    return app


def test_no_argument_enters_a_name(run, client, unnamed):
    names = run(IMPORT).stdout.split()
    shapes = [re.sub("-[0-9a-f]{6}$", "-HASH", name.partition("/")[2]) for name in names]
    assert sorted(shapes) == ["ping", "sync-HASH", "sync-HASH", "sync-europe"]
    run("job apply -f imported")
    assert "hunter" not in repr([replace(job, payload=b"") for job in client.list_jobs()])
    unnamed.add_periodic_task(120, unnamed.signature("sync", args=["other"]))
    assert "give each a name" in run("import celery app --dry-run", code=4).output


def test_a_name_with_arguments_stays_until_doctors_advice_is_followed(
    run, cluster, client, unnamed, monkeypatch
):
    def secrets():
        settings = Settings(open_client=lambda _: cluster.sync_client())
        report = list(survey_work(settings))
        assert "hunter2" not in repr(report)
        return [(each.subject, each.level) for each in report if each.check == "secrets"]

    with monkeypatch.context() as as_before:
        as_before.setattr("tocsin._imports.celery._is_named_after_arguments", lambda *_: False)
        names = run(IMPORT).stdout.split()
    old = ["sync-password-hunter2", "sync-hunter3"]
    assert {f"default/{name}" for name in old} < set(names)
    assert run(IMPORT).stdout.split() == names
    run("job apply -f imported")
    assert run(f"{IMPORT} --out elsewhere").stdout.split() == names
    assert secrets() == [("default/sync-***", "warning"), ("default", "note")]

    for name in old:
        run(f"job delete {name} --yes")
        Path(f"imported/{name}.yaml").unlink()
    run(IMPORT)
    run("job apply -f imported")
    assert (len(list(client.list_jobs())), secrets()) == (4, [])


def test_entries_in_a_database_are_not_passed_over_silently():
    app = new_app(beat_scheduler="django_celery_beat.schedulers:DatabaseScheduler")
    (imported,) = import_schedule(app, "app", now=NOW)
    assert imported.verdict == "refused"


@pytest.mark.slow
def test_random_arguments_reach_the_job_unchanged():
    seed = int(os.environ.get("SEED", "1"))
    print("SEED", seed)
    rng = random.Random(seed)
    words = ["", "true", "null", "~", "<<", "1", "1e3", "a: b", "#", " ", "\n", "\x85", "é", "@f"]

    def value(depth):
        text = "".join(rng.choices(words, k=rng.randint(1, 3)))
        if depth and rng.random() < 0.7:
            return rng.choice(([value(depth - 1), text], {text: value(depth - 1)}))
        return rng.choice((text, text, None, True, -3, 10**30, 1e-7, 1e22, 0.5))

    app = new_app()
    for _ in range(300):
        args = [value(3)]
        assert json.loads(job_of(one(app, args=args)).payload)["args"] == args


async def test_the_worker_sends_the_task_as_beat_does():
    app = new_app(task_routes={"t": {"queue": "import-test"}})

    @app.task(name="t", shared=False)
    def task(number, region, note): ...

    imported = job_of(one(app, args=(1,), kwargs={"region": "eu"}, options={"expires": 3600}))
    assert imported.schedules == (Cron("0 7 * * *"),)
    async with Cluster.embedded(now="2027-01-01T06:59:58Z") as cluster:
        await cluster.serve(create_celery_worker(app, None))
        await cluster.client.apply_job(replace(imported, params=[Param("note", default="$(a)\n")]))
        await cluster.advance("5s")
        (run,) = await cluster.runs(imported.name)
    with app.connection() as connection, connection.SimpleQueue("import-test") as queue:
        message = queue.get_nowait()
        message.ack()
    assert run.result_json == {"task_id": message.headers["id"]}
    assert message.decode()[:2] == [[1], {"region": "eu", "note": "$(a)\n"}]
    assert (message.headers["task"], message.headers["celery_beat_task"]) == ("t", True)
    assert datetime.fromisoformat(message.headers["expires"]) > datetime.now(UTC)


APP = """
from celery import Celery
from celery.schedules import crontab

print("loading")
app = Celery("shop", broker="amqp://127.0.0.1:{port}", backend="rpc://", include=["more"])
app.conf.beat_schedule = {{"Daily digest": {{"task": "digest", "schedule": crontab(0, 7)}}}}

@app.on_after_configure.connect
def configured(sender, **_):
    sender.add_periodic_task(30, sender.signature("ping"), name="ping")
"""
MORE = """
from shop import app

@app.on_after_finalize.connect
def finalized(sender, **_):
    sender.add_periodic_task({seconds}, sender.signature("sweep"), name="sweep")
"""


@pytest.mark.slow
@pytest.mark.parametrize("seconds", ["60", "missing_name"])
def test_the_command_loads_the_application_and_leaves_the_broker_alone(tmp_path, seconds):
    with socket.create_server(("127.0.0.1", 0)) as broker:
        (tmp_path / "shop.py").write_text(APP.format(port=broker.getsockname()[1]))
        (tmp_path / "more.py").write_text(MORE.format(seconds=seconds))
        done = subprocess.run(
            [sys.executable, "-m", "tocsin", "import", "celery", "shop", "-o", "name"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert select.select([broker], [], [], 0)[0] == []
    assert "loading shop, which runs its code" in done.stderr
    if seconds == "60":
        names = ["default/daily-digest", "default/ping", "default/sweep"]
        assert sorted(done.stdout.split()) == names, done.stderr
    else:
        assert (done.returncode, done.stdout) == (2, "")
        assert "NameError" in done.stderr


def test_a_task_that_the_application_does_not_define_is_pointed_out():
    app = new_app()

    @app.task(name="known", shared=False)
    def known(): ...

    assert "does not define it" in findings(one(app, task="typo"), "same")["task typo"]
    assert "does not define it" not in findings(one(app, task="known"), "same")["task known"]


def test_enums_and_expire_seconds_become_options_that_celery_understands():
    queues = enum.StrEnum("queues", ["slow"])
    imported = one(options={"queue": queues.slow, "expire_seconds": 60})
    options = json.loads(job_of(imported).payload)["options"]
    assert options == {"queue": "slow", "expires": 60}


def test_the_limit_is_checked_before_any_entry_is_translated():
    with pytest.raises(CeleryError, match="limit"):
        import_schedule(new_app(beat_schedule=dict.fromkeys(range(10_001))), "app", now=NOW)


@pytest.mark.parametrize(("version", "verdict"), [((5, 4, 0), "different"), ((5, 5, 0), "same")])
def test_a_skipped_time_depends_on_celerys_version(monkeypatch, version, verdict):
    monkeypatch.setattr(celery, "VERSION", version)
    assert one(new_app(timezone="Europe/Berlin"), schedule=crontab(30, 2)).verdict == verdict
    assert one(new_app(timezone="Europe/Berlin"), schedule=crontab(30, 4)).verdict == "same"
