"""The summary by cause, the report file and skipped files."""

import json

import click
import pytest
from click.testing import CliRunner

from tocsin._imports.report import Imported
from tocsin.cli.importing import _shared


@pytest.fixture
def finish(tmp_path, monkeypatch):
    """Runs an import that finds the given definitions, and cannot read the given files."""
    monkeypatch.chdir(tmp_path)

    def finish(found, *arguments, unreadable=(), code=0):
        @click.command()
        @_shared.import_options
        def command(settings, /, **options):
            skipped = _shared.SkippedFiles(named=["./named"], is_partial=options["partial"])
            for file in unreadable:
                skipped.add(file, "it is binary")
            extra = {"worker.yaml": "kind: Deployment\n"}
            _shared.finish(settings, "test", found, options, skipped=skipped, extra_files=extra)

        done = CliRunner().invoke(command, arguments)
        assert done.exit_code == code, done.output
        return done

    return finish


def definitions(count):
    job = {"cron": "0 3 * * *", "command": "true"}
    return [Imported(f"j{number}", "a.conf", dict(job)) for number in range(count)]


def test_a_large_import_prints_a_summary_and_writes_the_details(finish, tmp_path):
    found = definitions(12)
    for each in found:
        each.bookkeeping("history: 3", "runs are kept instead")
    for number, each in enumerate(found[:5]):
        each.different(f"deadline: {number}", f"start_deadline: {number}s", cause="it counts more")
    found[0].refuse("Sandbox=yes", "no equivalent")
    found[0].refuse("Limit=1", "no equivalent")
    assert finish(found, "--partial").stdout.splitlines() == [
        "Refused, so these stay in the old scheduler:",
        "   1  Sandbox, Limit: no equivalent (j0)",
        "Different behaviour:",
        "   4  deadline: it counts more (j1, j2, j3 and 1 more)",
        "Bookkeeping, with no effect on runs:",
        "  11  history: runs are kept instead (j1, j2, j3 and 8 more)",
        "Full report: imported/.handover/test/report.txt",
        "7 same, 4 different, 1 refused; wrote 11 files to imported",
    ]
    report = (tmp_path / "imported/.handover/test/report.txt").read_text()
    for text in (report, finish(found, "--partial", "--dry-run", "-o", "wide").stdout):
        assert "it counts more (j1, j2, j3, j4)" in text
        assert "deadline: 4: start_deadline: 4s" in text
    data = json.loads(finish(found, "--partial", "-o", "json").stdout)
    assert data["jobs"][-1]["verdict"] == "same"
    assert data["jobs"][-1]["settings"][0]["bookkeeping"] is True
    counts = {each["kind"]: len(each["names"]) for each in data["summary"]}
    assert counts == {"refused": 1, "behaviour": 4, "bookkeeping": 11}


def test_any_number_of_causes_and_skipped_files_fits_in_40_lines(finish):
    found = definitions(60)
    for number, each in enumerate(found):
        (each.refuse, each.different, each.bookkeeping)[number % 3](f"k{number}", f"{number}")
    done = finish(
        found, "--partial", "--start", "+1h", unreadable=[f"f{number}" for number in range(50)]
    )
    assert len(done.output.splitlines()) <= 40
    assert "and 8 more in the full report: k37, k40, k43 and 5 more" in done.stdout


def test_an_unreadable_file_is_named_and_skipped_unless_it_was_asked_for(finish, tmp_path):
    finish(definitions(1), unreadable=["secret"], code=2)
    finish(definitions(1), "--partial", unreadable=["named"], code=2)
    assert not (tmp_path / "imported").exists()
    done = finish(definitions(1), "--partial", "-o", "json", unreadable=["secret"])
    assert "warning: skipped secret: it is binary" in done.stderr
    assert json.loads(done.stdout)["skipped"] == [{"file": "secret", "reason": "it is binary"}]
    assert "secret: it is binary" in (tmp_path / "imported/.handover/test/report.txt").read_text()


@pytest.mark.parametrize("options", ["", "-R", "--prune --namespace default"])
def test_apply_ignores_the_handover_folder(finish, run, options):
    finish(definitions(1))
    assert "skipped" not in run(f"job apply -f imported {options}").stderr
