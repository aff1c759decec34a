"""Diffs show that a secret has changed, and never its value. Events show no URL's password."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from tests.support import url_passwords
from tests.web.test_failures import site  # noqa: F401
from tocsin import Job, Param
from tocsin._job_masking import masked, masked_command
from tocsin._specs.job_diff import difference_lines, history_lines
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.types import JobChange
from tocsin.v1 import run_pb2
from tocsin_node.core.model import Event, EventKind
from tocsin_node.service import _convert

# ruff: noqa: F811

SHAPES = {
    "env": lambda x: ("shell", {"command": "true", "env": {"PGPASSWORD": x}}),
    "URL": lambda x: ("shell", {"command": f"true\npsql postgres://u:{x}@db"}),
    "assignment": lambda x: ("shell", {"command": f"PGPASSWORD='a {x}' psql"}),
    "libpq": lambda x: ("own", {"db": f"host=db password={x} dbname=shop"}),
    "Go": lambda x: ("own", {"db": f"shop:{x}@tcp(db:3306)/shop"}),
    "option": lambda x: ("shell", {"command": f"mysql --password={x} shop"}),
    "header": lambda x: ("http", {"url": "http://h", "headers": {"Authorization": f"Bearer {x}"}}),
    "argument": lambda x: ("own", {"accounts": [{"apiKey": "hunter0"}, {"apiKey": x}]}),
    "pod": lambda x: ("own", {"env": [{"name": "DB_PASS", "value": x}]}),
}


def job_with(shape, secret):
    if shape == "parameter":
        return Job(name="j", handler="own", params=(Param("token", default=secret),))
    handler, payload = SHAPES[shape](secret)
    return Job(name="j", handler=handler, payload=json.dumps(payload).encode())


@pytest.mark.parametrize("shape", [*SHAPES, "parameter"])
def test_a_diff_shows_only_that_a_secret_changed(shape):
    old, new = job_with(shape, "hunter1"), job_with(shape, "hunter2")
    text = "\n".join(difference_lines(old, new))
    assert (text.count("***changed***"), "hunter" in text) == (1, False)
    assert difference_lines(old, old) == []
    created = JobChange(principal="", time=None, kind="created", before=None, after=new)
    assert "hunter" not in "\n".join(history_lines(created))


@pytest.mark.parametrize("form", url_passwords.FORMS)
def test_a_diff_masks_what_logs_mask(form):
    old, new = (
        Job(name="j", handler="shell", payload=Job.json(command=form.format(password)))
        for password in ("hunter1", "hunter2")
    )
    text = "\n".join(difference_lines(old, new))
    assert (text.count("***changed***"), "hunter" in text) == (1, False)


def test_names_of_secrets_and_other_values_stay_visible():
    payload = {
        "command": 'PGPASSWORD="$DB" psql postgres://u:${PW}@db --key-file=a',
        "env": {"REGION": "é", "TOKEN": "{{params.token}}"},
        "secret_env": {"PGPASSWORD": "db"},
    }
    job = Job(name="j", handler="shell", payload=json.dumps(payload, indent=1).encode())
    assert masked(job) == job
    for command in 'mysql -p"$PW" shop', "curl -u a:$PW -H 'Authorization: Bearer ${KEY}'":
        assert masked_command(command) == command
    assert masked_command("A=1 API_KEY=x run; B=2") == "A=1 API_KEY=*** run; B=2"


def test_an_event_has_no_password_whichever_worker_wrote_it():
    url = "postgres://u:hunter2@db"
    texts = {"error_message": url, "output": url, "description": url, "labels": (("db", url),)}
    fields = dict.fromkeys(("index", "time_ms", "uid"), 1) | {"job": "a/j", "run": "a/j/r"}
    _convert.event(proto := run_pb2.Event(), Event(kind=EventKind.DEAD_LETTER, **fields, **texts))
    assert str(proto).count("postgres://u:***@db") == len(texts)


@pytest.mark.slow
async def test_no_command_that_deploys_prints_a_secret(site, tmp_path):
    await site.client.apply_job("backup", command="true", env={"PGPASSWORD": "hunter1"})
    file = tmp_path / "job.yaml"
    file.write_text("job: backup\ncommand: 'true'\nenv: {PGPASSWORD: hunter2}\n")
    for command in (
        f"job diff -f {file}",
        f"job diff -f {file} -o json",
        "job update backup --env PGPASSWORD=hunter2 --dry-run",
        "job create backup --update --command true --env PGPASSWORD=hunter2",
    ):
        printed = site.tocsin(command, exit_code=9 if "diff" in command.split() else 0).output
        assert ("***changed***" in printed, "hunter" in printed) == (True, False), printed


@pytest.mark.parametrize(
    "keys",
    [
        "env: ['DATABASE_URL=postgres://shop:hunter2@db/shop']",
        "env: PGPASSWORD=hunter2",
        f"max_attempts: 'postgres://shop:hunter2{'x' * 60}@db'",
        f"cron: [['postgres://shop:hunter2{'x' * 60}@db']]",
        f"queue: 'postgres://shop:hunter2{'x' * 60}@db'",
    ],
)
async def test_an_error_about_a_value_does_not_quote_its_password(site, keys):
    settings = Settings(open_client=lambda _: site.cluster.sync_client())
    words, file = ["job", "apply", "-f", "-"], f"{{job: a, command: x, {keys}}}"
    done = await asyncio.to_thread(CliRunner().invoke, cli, words, file, obj=settings)
    assert done.exit_code != 0
    assert keys.partition(":")[0] in done.stderr
    assert "hunter2" not in done.output


async def test_the_table_of_jobs_masks_a_description(site):
    await site.client.apply_job("a", command="true", description="postgres://u:hunter2@db")
    assert "postgres://u:***@db" in site.tocsin("job list -o wide").stdout
