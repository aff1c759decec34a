"""An imported job runs as it did at its source, and its export deploys without a change."""

import getpass
import subprocess
from pathlib import Path

import pytest
import yaml

from tocsin.workers.shell import create_shell_worker

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
# Each leaves a file `effects`. Cron and `sh -c` report only the exit code of the last program.
COMMANDS = [
    "printf mail >> effects; grep ERROR /dev/null",
    "grep ERROR /dev/null; printf after >> effects",
    "cat missing | cat; yes | head -1 >> effects",
]


def import_line(run, command, folder):
    run("crontab import tab --tz UTC", {"tab": f"HOME={folder}\n0 3 * * * {command}\n"})


def import_timer(run, command, folder):
    files = {
        "a.timer": "[Timer]\nOnCalendar=03:00\n",
        "a.service": f"[Service]\nUser={getpass.getuser()}\nWorkingDirectory={folder}\n"
        f"ExecStart=/bin/sh -c '{command}'\n",
    }
    run("import systemd a.timer --tz UTC", files)
    run("job apply -f imported")


def assert_export_changes_nothing(run, client):
    before = {job.name: job.etag for job in client.list_jobs()}
    run("job apply -f exported.yaml", {"exported.yaml": run("job export").stdout})
    assert before
    assert {job.name: job.etag for job in client.list_jobs()} == before


@pytest.mark.parametrize("imports", [import_line, import_timer])
@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_has_the_effects_and_result_of_its_source(
    run, cluster, tmp_path, command, imports
):
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    expected = subprocess.run(["/bin/sh", "-c", command], cwd=source, check=False)
    imports(run, command, target)
    with cluster.sync_client() as client:
        assert_export_changes_nothing(run, client)
        cluster.serve(create_shell_worker())
        cluster.advance("4h")
        (done,) = client.list_runs()
    assert done.state == ("FAILED" if expected.returncode else "SUCCEEDED")
    assert (target / "effects").read_text() == (source / "effects").read_text()


@pytest.mark.parametrize(
    "words",
    [
        f"{ROOT}/examples/crontab.user",
        f"{ROOT}/examples/crontab.user2 --partial",
        f"{ROOT}/examples/crontab.system --all-users --partial",
    ],
)
def test_the_export_of_a_crontab_changes_nothing(run, client, words):
    run(f"crontab import {words} --tz UTC")
    assert_export_changes_nothing(run, client)
    assert "no changes" in run(f"crontab import {words} --tz UTC").stdout
    assert {job.retry_policy.max_attempts for job in client.list_jobs()} == {1}


def test_a_cron_job_keeps_its_attempts_through_an_export(run, client):
    text = (ROOT / "tests/data/cronjobs/report.yaml").read_text()
    run("import kubernetes report.yaml --tz UTC", {"report.yaml": text})
    run("job apply -f imported")
    assert_export_changes_nothing(run, client)
    (job,) = client.list_jobs()
    (manifest,) = yaml.safe_load_all(text)
    retries = manifest["spec"]["jobTemplate"]["spec"].get("backoffLimit", 6)
    assert job.retry_policy.max_attempts == retries + 1


def test_a_crontab_that_outgrows_its_quota_changes_nothing(run, client):
    run("crontab import tab --tz UTC", {"tab": "0 1 * * * one\n"})
    run("namespace set default --max-jobs 2")
    (before,) = client.list_jobs()
    longer = {"tab": "A=1\n0 1 * * * one\n0 2 * * * two\n0 3 * * * three\n"}
    assert "nothing was imported" in run("crontab import tab --tz UTC", longer, code=4).stderr
    assert [(job.name, job.payload) for job in client.list_jobs()] == [
        (before.name, before.payload)
    ]
