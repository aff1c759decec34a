"""An import uses the namespace of a team's credential, and never makes a line run twice."""

import re
from pathlib import Path

from tests.support import advice as sites

node, onboard = sites.node, sites.onboard
IMPORT = "crontab import - --tz UTC"
CRON_JOB = """
apiVersion: batch/v1
kind: CronJob
metadata: {name: tidy, namespace: blue}
spec:
  schedule: "0 4 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: tidy, image: tidy}]
"""


def jobs(team, word):
    names = team.tocsin("job list -o name", who="admin").stdout.split()
    return [name for name in names if word in name]


def test_a_crontab_goes_to_the_namespace_and_queue_of_the_credential(onboard):
    team, line = onboard("pay"), "5 * * * * /bin/rates\n"
    assert "the jobs go to pay" in team.tocsin(IMPORT, stdin=line).stderr
    (name,) = jobs(team, "rates")
    assert (name.partition("/")[0], team.json(f"job get {name}")["queue"]) == ("pay", "pay")
    team.tocsin(f"{IMPORT} --prune", stdin="6 * * * * /bin/rates\n")
    (edited,) = jobs(team, "rates")
    assert edited != name
    assert edited.startswith("pay/")


def test_an_import_that_named_its_namespace_is_not_doubled_by_one_that_does_not(onboard):
    team, line = onboard("shop"), "5 * * * * /bin/stock\n"
    team.tocsin(f"{IMPORT} --namespace shop", stdin=line)
    imported = jobs(team, "stock")
    assert "no changes" in team.tocsin(IMPORT, stdin=line).stdout
    for options in "", "--dry-run", "--partial":
        refused = team.tocsin(f"{IMPORT} {options}", 2, who="admin", stdin=f"{line}@daily new\n")
        assert "pass --namespace shop" in refused.stderr
    assert (jobs(team, "stock"), jobs(team, "new")) == (imported, [])
    team.tocsin(f"{IMPORT} --namespace default", who="admin", stdin=line)
    assert "no changes" in team.tocsin(IMPORT, who="admin", stdin=line).stdout
    assert len(jobs(team, "stock")) == 2


def test_a_credential_with_several_namespaces_is_told_the_option(onboard):
    team = onboard("two")
    file = team.credential("both")
    team.tocsin(f"token create both --role editor:two --role editor:x --file {file}", who="admin")
    refused = team.tocsin(IMPORT, 6, who="both", stdin="@daily true\n")
    assert "pass --namespace" in refused.stderr


def test_other_imports_write_files_that_the_team_can_apply(onboard, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    team = onboard("ops")
    line = "import kubernetes - --tz UTC --queue ops -o name"
    assert team.tocsin(line, stdin=CRON_JOB).stdout == "ops/tidy\n"
    team.tocsin("job apply -f imported")
    assert jobs(team, "tidy") == ["ops/tidy"]


def test_a_file_that_an_admin_imported_keeps_its_namespace(onboard, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    team = onboard("web")
    line = "import kubernetes - --tz UTC --queue web -o name"
    assert team.tocsin(line, who="admin", stdin=CRON_JOB).stdout == "default/tidy\n"
    written = Path("imported/tidy.yaml").read_text()
    assert "--namespace web --force" in team.tocsin(line, stdin=CRON_JOB).stderr
    assert Path("imported/tidy.yaml").read_text() == written
    assert team.tocsin(f"{line} --namespace web --force", stdin=CRON_JOB).stdout == "web/tidy\n"


def options_in(refused, purpose):
    return re.search(rf"{purpose}, pass ([^.]+)", refused.stderr)[1]


def test_the_same_lines_under_another_name_are_refused(onboard, tmp_path):
    team, line = onboard("twice"), "5 * * * * /bin/ledger\n"
    (tmp_path / "ct").write_text(line)
    team.tocsin(f"crontab import {tmp_path}/ct --tz UTC")
    imported = jobs(team, "ledger")
    for options in "--dry-run", "--partial", "--prune", "--namespace twice", "":
        refused = team.tocsin(f"{IMPORT} {options}", 2, stdin=f"{line}@daily /bin/fresh\n")
        assert f"stdin:1 is already the job {imported[0]}, and would run twice" in refused.stderr
    assert (jobs(team, "ledger"), jobs(team, "fresh")) == (imported, [])

    update = options_in(refused, "To update that import")
    assert "no changes" in team.tocsin(f"{IMPORT} {update}", stdin=line).stdout
    elsewhere = options_in(team.tocsin(IMPORT, 2, who="admin", stdin=line), "To update that import")
    assert "no changes" in team.tocsin(f"{IMPORT} {elsewhere}", who="admin", stdin=line).stdout

    team.tocsin(f"{IMPORT} {options_in(refused, 'crontab')}", stdin=line)
    assert "no changes" in team.tocsin(IMPORT, stdin=line).stdout
    assert len(jobs(team, "ledger")) == 2


def test_a_file_name_that_is_no_valid_prefix_gets_other_advice(onboard, tmp_path):
    team, line = onboard("names"), "5 * * * * /bin/census\n"
    (tmp_path / "Old Crontab").write_text(line)
    team.tocsin(f"crontab import '{tmp_path}/Old Crontab' --tz UTC")
    assert "name the file Old-Crontab." in team.tocsin(IMPORT, 2, stdin=line).stderr
    (tmp_path / "Old-Crontab").write_text(line)
    assert "no changes" in team.tocsin(f"crontab import {tmp_path}/Old-Crontab --tz UTC").stdout


def test_a_line_that_moves_to_another_file_never_has_two_jobs(onboard, tmp_path):
    team, line = onboard("moves"), "5 * * * * /bin/mover\n"
    first, second = tmp_path / "first", tmp_path / "second"
    first.write_text(f"@daily /bin/one\n{line}")
    second.write_text("@daily /bin/two\n")
    team.tocsin(f"crontab import {first} {second} --tz UTC")
    first.write_text("@daily /bin/one\n")
    second.write_text(f"@daily /bin/two\n{line}")
    for files in second, f"{first} {second}":
        refused = team.tocsin(f"crontab import {files} --tz UTC", 2)
        assert "If the line has moved" in refused.stderr
    team.tocsin(f"crontab import {first} {second} --tz UTC --prune")
    (name,) = jobs(team, "mover")
    assert name.startswith("moves/second-")


def test_files_of_one_import_may_share_a_line(onboard, tmp_path):
    team = onboard("pair")
    for name in "first", "second":
        (tmp_path / name).write_text("5 * * * * /bin/shared\n")
    team.tocsin(f"crontab import {tmp_path}/first --tz UTC")
    team.tocsin(f"crontab import {tmp_path}/first {tmp_path}/second --tz UTC")
    assert len(jobs(team, "shared")) == 2
