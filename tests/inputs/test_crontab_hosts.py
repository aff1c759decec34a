"""The crontab import on hosts that differ from a plain Debian installation."""

import getpass
import json
import os

import pytest

LINE = "0 3 * * * root /bin/true\n"


def test_commands_find_local_and_snap_programs(run, client):
    run("crontab import tab --tz UTC", {"tab": "@daily certbot renew\n"})
    (job,) = client.list_jobs()
    folders = json.loads(job.payload)["env"]["PATH"].split(":")
    assert folders[0] == "/usr/bin"
    assert {"/usr/local/bin", "/usr/local/sbin", "/snap/bin"} < set(folders)


def test_a_program_outside_the_jobs_path_is_reported(run, tmp_path, monkeypatch):
    (tmp_path / "my-report").touch(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin")
    tab = f"@daily cd /srv && my-report\n@daily ls\nPATH={tmp_path}\n@hourly my-report; echo\n"
    done = run("crontab import tab --tz UTC -o json", {"tab": tab})
    (problem,) = json.loads(done.stdout)["problems"]
    assert problem["line"] == 1
    assert str(tmp_path / "my-report") in problem["message"]


@pytest.mark.parametrize("kind", ["owner", "mode", "newline", "syntax"])
def test_files_that_debians_cron_ignores_are_reported_or_skipped(run, tmp_path, monkeypatch, kind):
    texts = {"newline": LINE + LINE.replace("3", "4").strip(), "syntax": LINE + "99 " + LINE[2:]}
    folder = tmp_path / "cron.d"
    folder.mkdir()
    for name, text in {"good": LINE + "@reboot root x\n", "bad": texts.get(kind, LINE)}.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o664 if (name, kind) == ("bad", "mode") else 0o644)
    monkeypatch.setattr(
        "tocsin.crontab._machine._is_roots",
        lambda path: (path.name, kind) != ("bad", "owner"),
    )
    command = "crontab import cron.d --tz UTC --dry-run --partial -o name"
    warned = run(command)
    assert "cron.d/bad: warning: Debian's cron runs none of its lines" in warned.stderr
    assert "cron.d/good: warning" not in warned.stderr
    assert "default/bad-" in warned.stdout
    (name,) = run(f"{command} --skip-ignored").stdout.split()
    assert name.startswith("default/good-")


def test_a_user_id_without_an_account_can_import(run, monkeypatch):
    def getuser():
        raise OSError("No username set in the environment")

    monkeypatch.setattr(getpass, "getuser", getuser)
    tab = f"@daily {os.geteuid()} /bin/true\n"
    assert "1 created" in run("crontab import tab --tz UTC --system", {"tab": tab}).stdout
