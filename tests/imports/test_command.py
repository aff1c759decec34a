"""The files, the report and the handover, which all imports share."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from tocsin._imports.job_files import job_names
from tocsin.testing import NOW

FILES = {
    "units/Night_Run.timer": "[Timer]\nOnCalendar=3:00\nRandomizedDelaySec=60\n",
    "units/Night_Run.service": "[Service]\nExecStart=/bin/true\n",
    "units/boot.timer": "[Timer]\nOnBootSec=60\n",
    "units/boot.service": "[Service]\nExecStart=/bin/true\n",
}
WHOLE_IMPORT = "import systemd units --tz Europe/Berlin"
IMPORT = f"{WHOLE_IMPORT} --partial"


def test_the_files_apply_and_start_at_the_handover(run, client, tmp_path):
    done = run(f"{IMPORT} --start 2090-01-01T03:00 --namespace ops --queue old", FILES)
    assert "2090-01-01 03:00 CET, 2090-01-02 03:00 CET, 2090-01-03 03:00 CET" in done.stdout
    assert done.stdout.endswith("0 same, 1 different, 1 refused; wrote 1 file to imported\n")
    assert "disable --now Night_Run.timer  # before 2090-01-01 02:00:00Z" in done.stderr
    assert "boot.timer" not in done.stderr
    (file,) = (tmp_path / "imported").glob("[!.]*")
    assert "# Different: RandomizedDelaySec=60" in file.read_text()
    assert "handover" not in run("job apply -f imported").stderr
    job = client.get_job("ops/night_run")
    assert (job.queue, job.labels) == ("old", {"imported-from": "systemd"})
    assert job.schedules[0].start_time == datetime(2090, 1, 1, 2, tzinfo=UTC)


def test_apply_warns_when_it_creates_a_job_after_the_handover(run, client, tmp_path):
    run(f"{IMPORT} --start 2090-01-01T00:00Z", FILES)
    file = tmp_path / "imported/night_run.yaml"
    file.write_text(file.read_text().replace("2090", "2020"))
    own = "job: own\ncron: 0 0 * * *\nstart: 2020-01-01T00:00:00Z\ncommand: a\n"
    warning = "the handover time 2020-01-01 00:00:00Z has passed for default/night_run."
    assert warning in run("job apply -f imported --dry-run", {"imported/own.yaml": own}).stderr
    assert warning in run("job apply -f imported").stderr
    assert "handover" not in run("job apply -f imported").stderr


def test_an_edited_file_is_replaced_only_on_request(run, tmp_path):
    run(IMPORT, FILES)
    run(IMPORT)
    file = tmp_path / "imported/night_run.yaml"
    file.write_text("edited")
    assert "--force" in run(IMPORT, code=2).stderr
    assert file.read_text() == "edited"
    run(f"{IMPORT} --force")
    assert "cron: 0 3 * * *" in file.read_text()


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("--dry-run --partial", 0),
        ("--dry-run", 4),
        ("", 4),
        ("--start 2020-01-01T00:00Z", 2),
        ("--tz Mars/Base", 2),
        ("--namespace ../x", 2),
        ("missing.timer", 2),
        ("units/boot.service", 2),
    ],
)
def test_nothing_is_written(run, tmp_path, options, code):
    run(f"{WHOLE_IMPORT} {options}", FILES, code)
    assert not (tmp_path / "imported").exists()


def test_a_name_is_imported_once(run):
    copies = {name.replace("units", "more"): text for name, text in FILES.items()}
    jobs = json.loads(run(f"{IMPORT} more -o json", FILES | copies).stdout)["jobs"]
    assert [job["file"] for job in jobs] == ["imported/night_run.yaml", None, None, None]


def test_names_are_valid_and_distinct():
    names = job_names(["a b", "a/b", "../c", "é", "x" * 70, "x" * 71])
    assert len(set(names)) == 6
    assert names[2:4] == ["c", "job"]
    assert max(map(len, names)) == 63


def test_the_warning_of_a_late_handover_has_a_backfill_that_runs_the_missed_times(run, client):
    start = min(NOW, datetime.now(UTC).replace(microsecond=0)) - timedelta(hours=2, minutes=30)
    job = f"every: 1h\nstart: {start.isoformat()}\ncommand: a\nlabels: {{imported-from: systemd}}\n"
    files = {"late.yaml": f"job: late\n{job}---\njob: suspended\npaused: true\n{job}"}
    printed = run("job apply -f late.yaml", files).stderr.splitlines()
    (warning,) = (line for line in printed if "the handover time" in line)
    run(warning.partition("tocsin ")[2].partition("`")[0].replace("JOB", "late"))
    assert client.get_backfill("late").total_count == 3
    assert "suspended" not in warning


def test_apply_warns_when_an_import_replaces_another_job(run):
    run("job create night_run --every 1h --command mine")
    run(IMPORT, FILES)
    warning = "default/night_run was not imported from systemd"
    for command in ("diff -f imported", "apply -f imported --dry-run", "apply -f imported"):
        assert warning in run(f"job {command}", code=9 if "diff" in command else 0).stderr
    run(f"{IMPORT} --queue other --force")
    assert "warning" not in run("job apply -f imported").stderr


def test_a_list_of_names_reports_refusals_on_stderr(run):
    done = run(f"{IMPORT} -o name", FILES)
    assert done.stdout == "default/night_run\n"
    assert "refused: boot (units/boot.timer): " in done.stderr


def test_a_dry_run_does_not_ask_to_apply_files_that_it_did_not_write(run):
    assert "job apply" not in run(f"{IMPORT} --dry-run", FILES).stderr


def test_the_handover_names_the_grant_that_the_jobs_need(run):
    assert "grant" not in run(IMPORT, FILES).stderr
    assert "access grant ops --queue default\n" in run(f"{IMPORT} --namespace ops --out a").stderr
    assert "access grant default --queue old\n" in run(f"{IMPORT} --queue old --out b").stderr


def test_a_paused_job_is_not_shown_as_running(run):
    files = {name.replace("units", "etc/systemd/system"): text for name, text in FILES.items()}
    done = run("import systemd etc/systemd/system --partial --start +1h", files)
    assert "paused; if resumed: " in done.stdout
    assert "# before" not in done.stderr


@pytest.mark.parametrize(
    ("path", "message"),
    [("unit", "No such file or directory"), ("units/boot.service", "name the timer")],
)
def test_a_wrong_path_is_explained(run, path, message):
    assert message in run(f"import systemd {path}", FILES, 2).stderr
