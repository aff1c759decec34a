"""A newly onboarded team works from the command line without typing its name or queue."""

import json
import subprocess
import sys

import pytest

from tests.support import advice as sites
from tests.support import cluster
from tests.support import released as releases
from tests.support.released import V0_8
from tests.support.waiting import until

onboard, released = sites.onboard, releases.released


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "SETTINGS", cluster.SETTINGS + "\narchive: {enabled: true}\n")
        with cluster.running(tmp_path_factory.mktemp("teams"), 1, secured=True) as started:
            yield started.scratch


def jobs(folder, bill="echo bill"):
    log = folder / "calls"
    return json.dumps(
        [
            {"job": "report", "after": ["bill"], "command": f"echo report >> {log}"},
            {"job": "bill", "command": f"{bill} >> {log}", "max_attempts": 1},
        ]
    )


def calls(folder):
    log = folder / "calls"
    return log.read_text().split() if log.exists() else []


def test_a_team_deploys_fails_and_repairs(onboard, tmp_path):
    other, team = onboard("other"), onboard("shop")
    other.tocsin("job apply -f -", stdin=jobs(tmp_path, "echo other"))
    applied = team.tocsin("job apply -f -", stdin=jobs(tmp_path, "false"))
    assert "shop/bill" in applied.stdout
    assert "default" not in applied.output
    team.start("tocsin worker shell")
    team.tocsin("job trigger bill --wait", 10)
    for scope in "", "bill", "shop", "shop/bill":
        assert "shop/bill" in team.tocsin(f"job list {scope} --undone").stdout
    for line in "bill", "shop/bill", "bill --filter '*'", "--filter job=bill":
        assert team.tocsin(f"job list {line} -o name").stdout.split() == ["shop/bill"]
    assert "shop/bill" in team.tocsin("run export --filter job=bill").stdout
    for line in "run cancel --yes", "run retry --yes", "run watch", "run export":
        assert "did you mean shop/bill?" in team.tocsin(f"{line} --filter job=bil", 3).stderr
    assert "shop/bill" in team.tocsin("doctor --team", 8).stdout

    team.tocsin("job diff -f -", 9, stdin=jobs(tmp_path))
    team.tocsin("job apply -f -", stdin=jobs(tmp_path))
    team.tocsin("job diff -f -", stdin=jobs(tmp_path))
    team.tocsin("job repair bill --yes")
    until(lambda: calls(tmp_path) == ["bill", "report"])
    for line in "job get", "run list", "run get", "logs", "job audit", "run export", "job export":
        assert "shop/bill" in team.tocsin(f"{line} bill").output, line
    until(lambda: "updated" in team.tocsin("job history bill").stdout)
    created = team.json("job history bill")[-1]["time"]
    earlier = until(lambda: team.tocsin(f"job export bill --as-of {created}").stdout)
    assert "shop/bill  updated" in team.tocsin("job apply -f -", stdin=earlier).stdout
    for line in "job dismiss bill", "job reconcile bill", "job pause bill", "job resume bill":
        assert "default" not in team.tocsin(line).output, line
    for line in "doctor --team", "doctor --team shop":
        team.tocsin(line)
    assert "--team --search other/" in team.tocsin("doctor --team other", 2).stderr
    team.tocsin("job delete report bill --yes")
    assert other.tocsin("job list -o name").stdout.split() == ["other/bill", "other/report"]


def test_a_prune_removes_only_what_the_files_lack(onboard, tmp_path):
    team = onboard("pruning")
    team.tocsin("job create old --command true --cron @yearly")
    assert "--namespace" in team.tocsin("job apply -f - --prune -y", 2, stdin=jobs(tmp_path)).stderr
    for _ in range(2):
        team.tocsin("job apply -f - --prune --namespace pruning -y", stdin=jobs(tmp_path))
        assert team.tocsin("job list -o name").stdout.split() == ["pruning/bill", "pruning/report"]


def test_a_bulk_change_reaches_only_the_named_job(onboard, tmp_path):
    team = onboard("bulk")
    for name in "bulk", "other":
        team.tocsin(f"job create {name} --command 'echo {name} >> {tmp_path}/calls'")
        team.tocsin(f"job trigger {name}")
    team.tocsin("run cancel --filter '*' --job bulk --yes")
    team.start("tocsin worker shell --slots 1")
    team.tocsin("run wait other")
    assert calls(tmp_path) == ["other"]


@pytest.mark.parametrize(
    ("role", "code", "reason"),
    [
        ("viewer:elsewhere", 6, "such as wider6/NAME"),
        ("editor:default", 2, "wider2/bill would be removed"),
    ],
)
def test_a_prune_with_a_second_namespace_is_refused(onboard, tmp_path, role, code, reason):
    name = f"wider{code}"
    team = onboard(name)
    team.tocsin("job apply -f -", stdin=jobs(tmp_path))
    principals = {f"{name}-editor": {"roles": [f"editor:{name}", role]}}
    team.tocsin("access apply -f -", who="admin", stdin=json.dumps({"principals": principals}))
    prune = f"job apply -f - --prune --namespace {name} -y"
    assert reason in team.tocsin(prune, code, stdin=jobs(tmp_path)).stderr
    assert team.tocsin("job list -o name").stdout.split() == [f"{name}/bill", f"{name}/report"]


def test_an_admin_can_still_move_a_job_to_default_by_dropping_its_namespace(onboard):
    team = onboard("moving")
    prune = "job apply -f - --prune --label set=moving --allow-empty -y"
    keys = {"labels": {"set": "moving"}, "cron": "@yearly"}
    for name in "moving/export", "export":
        job = {"job": name, "command": "true", "queue": "moving" if "/" in name else "default"}
        team.tocsin(prune, who="admin", stdin=json.dumps([job | keys]))
    listed = team.tocsin("job list --filter label.set=moving -o name", who="admin")
    assert listed.stdout.split() == ["default/export"]


def test_the_namespace_option_explains_bare_names_to_an_admin(onboard, tmp_path):
    team = onboard("named")
    line = "job apply -f - --namespace named"
    refused = team.tocsin(line, 2, who="admin", stdin=jobs(tmp_path))
    assert "write job: named/report, or use a credential" in refused.stderr
    assert "named/report" in team.tocsin(line, stdin=jobs(tmp_path)).stdout


def test_a_job_with_both_of_its_names_is_refused(onboard):
    text = json.dumps([{"job": name, "command": "true"} for name in ("a", "twice/a")])
    refused = onboard("twice").tocsin("job apply -f -", 2, stdin=text)
    assert "twice/a is defined with and without its namespace" in refused.stderr


@pytest.mark.parametrize("release", [V0_8], ids=str)  # the last one without bare names
def test_a_forgotten_client_gets_bare_names_but_cannot_prune_by_them(
    onboard, released, release, tmp_path
):
    team = onboard(f"old-{release.schema}")
    team.tocsin("job apply -f -", stdin=jobs(tmp_path))
    env = team.scratch.client_environment() | released

    def command(line, who="editor"):
        return [
            sys.executable,
            "-m",
            "tocsin",
            *line.split(),
            "--credentials",
            team.credential(who),
        ]

    def run(line):
        given = jobs(tmp_path).encode()
        return subprocess.run(command(line), env=env, input=given, check=False).returncode

    assert run(f"job apply -f - --prune --namespace {team.team} --yes") == 6
    team.processes.append(subprocess.Popen(command("worker shell", "worker"), env=env))
    assert run("job trigger bill") == 0
    until(lambda: calls(tmp_path) == ["bill", "report"])
