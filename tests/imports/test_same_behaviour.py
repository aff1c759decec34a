"""An imported job runs as it did at its source, and its export deploys without a change."""

import getpass
import subprocess
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from tests.support.cluster import PATIENCE_S, SETTINGS, running
from tocsin import Client
from tocsin.cli import cli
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
async def test_a_command_has_the_effects_and_result_of_its_source(
    run, cluster, tmp_path, command, imports
):
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    expected = subprocess.run(["/bin/sh", "-c", command], cwd=source, check=False)  # noqa: ASYNC221
    imports(run, command, target)
    with cluster.sync_client() as client:
        assert_export_changes_nothing(run, client)
        await cluster.serve(create_shell_worker())
        await cluster.advance("4h")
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


def test_a_crontab_that_outgrows_its_quota_changes_nothing(tmp_path, monkeypatch):
    settings = SETTINGS.replace("limits: {", "limits: {jobs_per_namespace: 2, ")
    monkeypatch.setattr("tests.support.cluster.SETTINGS", settings)
    with running(tmp_path, 1) as cluster:
        config = str(cluster.scratch.config)

        def import_(text):
            words = ["-c", config, "crontab", "import", "-", "--tz", "UTC"]
            return CliRunner().invoke(cli, words, input=text)

        with Client(config, timeout=PATIENCE_S) as client:
            assert import_("0 1 * * * one\n").exit_code == 0
            (before,) = client.list_jobs()
            done = import_("A=1\n0 1 * * * one\n0 2 * * * two\n0 3 * * * three\n")
            assert done.exit_code
            assert "nothing was imported" in done.stderr
            assert [job.payload for job in client.list_jobs()] == [before.payload]
