"""Checks each file in deploy/ with its own tool. tests/hosts runs their commands."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from tests.docs.pages import ROOT
from tests.support.programs import require
from tests.test_deploy_policies import OLD, roll

DEPLOY = ROOT / "deploy"

# Samples, one a minute. The first keeps the alert quiet at minute 20, and the second fires it.
ALERTS = {
    "NoLeader": ("tocsin_raft_is_leader", "1x19 0", "1x10 stale"),
    "ClockUnknown": ("tocsin_clock_known", "1x19 0", "0x20"),
    "NodeDown": ("up", "1x18 0 0", "1x10 0x10"),
    "NotScraped": ("up", "0x20", "1x5 stale"),
    "Alarm": ("tocsin_alarms", "0x19 1", "1x20"),
    "WorkersRefused": ("tocsin_workers_refused", "0x15 9x5", "9x20"),
    "ArchiveBehind": ("tocsin_archive_lag_seconds", "1x20", "0+60x20"),
    "FrequentElections": ("tocsin_raft_leader_changes_total", "9x10 12x10", "0+1x20"),
    "CertificateExpiring": (
        "tocsin_certificate_expiry_timestamp_seconds",
        "1300000x20",
        "1200000x20",
    ),
    "TokenExpiring": ("tocsin_expiring_tokens", "1x10 0x10", "0x10 1x8 stale"),
    "BackupOld": ("tocsin_last_backup_timestamp_seconds", "-170000x20", "-173000x18 stale"),
    "StorageNearLimit": ("tocsin_stored_bytes_limit", "0x20", "100x20"),
    "InternalError": ("tocsin_internal_errors", "1x10 0x10", "0x10 1x10"),
    "RunsWaiting": ("tocsin_oldest_due_age_seconds", "299x20", "301x20"),
    "JobHeldUp": ("tocsin_held_up_jobs", "0x20", "1x20"),
    "JobAlert": ("tocsin_alerts", "0x20", "1x20"),
    "RunsFailed": ("tocsin_runs_total", "5x15 0x5", "0x15 1x5"),
    "NotificationsDropped": ("tocsin_dropped_events", "3x20", "3x10 4x10"),
}


def run(program, *arguments, **options):
    done = subprocess.run(
        [require(program), *arguments], capture_output=True, text=True, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.mark.parametrize("kind", ["node", "worker"])
def test_systemd_accepts_the_unit_without_warnings(tmp_path, kind):
    text = (DEPLOY / f"systemd/tocsin-{kind}@.service").read_text()
    unit = tmp_path / f"tocsin-{kind}@one.service"
    unit.write_text(text.replace("/opt/tocsin/bin", str(Path(sys.executable).parent)))
    assert "tocsin" not in run("systemd-analyze", "verify", unit).stderr


def test_compose_accepts_the_file():
    done = run(
        "docker-compose",
        "-f",
        DEPLOY / "compose.yaml",
        "--profile=http",
        "config",
        env=os.environ | {"TOCSIN_UID": "1234"},
    )
    services = yaml.safe_load(done.stdout)["services"].values()
    assert [service["user"] for service in services] == ["1234:0"] * 5
    for service in services:
        assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()


def test_the_files_that_the_dockerfile_copies_build_the_wheel(tmp_path):
    text = (DEPLOY / "Dockerfile").read_text()
    sources = " ".join(re.findall(r"(?m)^COPY (\w.*) \S+$", text)).split()
    assert set(sources) == set(re.findall(r"!(.*)", (ROOT / ".dockerignore").read_text()))
    run("cp", "-r", *sources, tmp_path, cwd=ROOT)
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", cwd=tmp_path)
    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        (metadata,) = [wheel.read(n).decode() for n in wheel.namelist() if n.endswith("METADATA")]
    for extra in re.search(r"'\.\[(.*)\]'", text)[1].split(","):
        assert f"Provides-Extra: {extra}\n" in metadata


def test_the_manifests_match_the_kubernetes_schemas():
    folder = DEPLOY / "kubernetes"
    names = yaml.safe_load((folder / "kustomization.yaml").read_text())["resources"]
    names.append("shards.yaml")
    objects = [each for name in names for each in yaml.safe_load_all((folder / name).read_text())]
    assert len(objects) == 6
    for each in objects:
        kubernetes_validate.validate(each, "1.34", strict=True)


def test_no_file_can_found_a_second_cluster():
    files = [
        DEPLOY / "compose.yaml",
        DEPLOY / "compose-up.sh",
        DEPLOY / "Dockerfile",
        *DEPLOY.glob("systemd/*"),
        *DEPLOY.glob("kubernetes/*"),
    ]
    assert [path for path in files if "--new-cluster" in path.read_text()] == []


def evaluate(folder, series, expression, minutes, expected, *, every="1m"):
    """Checks the samples of an expression, by labels, after some minutes of the series."""
    samples = [{"labels": labels, "value": value} for labels, value in expected.items()]
    check = {"expr": expression, "eval_time": f"{minutes}m", "exp_samples": samples}
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}]
    rules = [str(DEPLOY / "prometheus/alerts.yml")]
    plan = {"rule_files": rules, "evaluation_interval": every, "tests": tests}
    (folder / "test.yml").write_text(yaml.safe_dump(plan))
    assert "SUCCESS" in run("promtool", "test", "rules", folder / "test.yml").stdout


UP, DOWN = "1x120", "1x5 0x115"
LEADS, FOLLOWS, GONE = "1x120", "0x120", "1x5 stale"


@pytest.mark.parametrize(
    ("processes", "alarm", "fires"),
    [
        ([(UP, FOLLOWS), (UP, FOLLOWS)], "0x120", True),
        ([(DOWN, GONE), (DOWN, "0x5 stale")], "0x5 1x115", True),
        ([(DOWN, GONE), (UP, "0x5 1x115")], "0x5 1x115", False),
        ([(DOWN, GONE), (DOWN, "0x5 stale")], "0x120", False),
        ([(GONE, GONE), (GONE, "0x5 stale")], "0x5 1x115", False),
    ],
    ids=["no quorum", "down everywhere", "down on one node", "removed", "removed with its targets"],
)
def test_one_shard_without_a_leader_raises_an_alert(tmp_path, processes, alarm, fires):
    series = {
        'up{job="tocsin", instance="a"}': UP,
        'tocsin_raft_is_leader{job="tocsin", instance="a", shard="0"}': LEADS,
        'tocsin_alarms{job="tocsin", instance="a", shard="0", kind="shard"}': alarm,
        # A node that has been down since before the cluster had shards.
        'up{job="tocsin", instance="b"}': DOWN,
        'tocsin_raft_is_leader{job="tocsin", instance="b"}': GONE,
    }
    for number, (up, leads) in enumerate(processes):
        series[f'up{{job="tocsin", instance="{number}"}}'] = up
        series[f'tocsin_raft_is_leader{{job="tocsin", instance="{number}", shard="1"}}'] = leads
    firing = 'ALERTS{alertname="TocsinNoLeader", alertstate="firing", severity="critical"}'
    expected = {'{shard="1"}': 1} if fires else {}
    evaluate(tmp_path, series, f"count by (shard) ({firing})", 120, expected)


@pytest.mark.parametrize(("active", "fires"), [(UP, True), (DOWN, False)], ids=["dead", "removed"])
def test_a_dead_shard_raises_an_alert_after_the_addresses_change(tmp_path, active, fires):
    home = 'job="tocsin", instance="home", shard="0"'
    series = {
        f"tocsin_raft_is_leader{{{home}}}": LEADS,
        f'tocsin_alarms{{{home}, kind="shard"}}': "0x5 1x115",
        f'tocsin_shard_active{{{home}, id="1"}}': active,
        f'tocsin_shard_active{{{home}, id="2"}}': UP,  # Its ports were never scraped.
        'tocsin_raft_is_leader{job="tocsin", instance="old", shard="1"}': GONE,
        'up{job="tocsin", instance="old"}': GONE,
        'up{job="tocsin", instance="new"}': "_x6 0x114",
    }
    firing = 'count by (shard) (ALERTS{alertname="TocsinNoLeader", alertstate="firing"})'
    evaluate(tmp_path, series, firing, 120, {'{shard="1"}': 1} if fires else {})


def test_the_rollout_script_runs_on_busybox(tmp_path):
    (tools := tmp_path / "busybox").mkdir()
    run("busybox", "--install", "-s", tools)
    outcome = roll(tmp_path, [OLD] * 3, "up slow", shell=[tools / "sh"], PATH=f"{tmp_path}:{tools}")
    assert outcome == (0, dict.fromkeys("210", "up up up"))


@pytest.mark.parametrize("shards", [[""], ["0", "1", "2"]])
def test_the_autoscaling_queries_add_up_the_shards_across_a_leader_change(tmp_path, shards):
    series = {
        f'tocsin_queue_{name}, queue="billing", shard="{shard}", instance="{node}"}}': values
        for name in ('demand{state="ready"', 'upcoming_peak{within="5m"')
        for shard in shards
        for node, values in (("a", "40x9 stale"), ("b", "_x10 40"))
    }
    queries = re.findall(r"query: (.*)", (ROOT / "docs/operations/workers.md").read_text())
    assert len(queries) == 2
    for query in queries:
        evaluate(tmp_path, series, query, 10, {"{}": 40 * len(shards)})


@pytest.mark.parametrize(("held", "days", "fires"), [(1, 6, False), (1, 8, True), (0, 8, False)])
def test_a_schema_that_is_held_for_a_week_raises_an_alert(tmp_path, held, days, fires):
    series = {'tocsin_schema_held{job="tocsin"}': f"{held}x{days * 1440}"}
    firing = 'count(ALERTS{alertname="TocsinSchemaHeld", alertstate="firing"})'
    evaluate(tmp_path, series, firing, days * 1440, {"{}": 1} if fires else {}, every="12h")


def test_each_alert_fires_only_when_it_should(tmp_path):
    rules = DEPLOY / "prometheus/alerts.yml"
    names = re.findall(r"alert: Tocsin(\w+)", rules.read_text())
    assert sorted(names) == sorted([*ALERTS, "SchemaHeld"])
    labels = '{job="tocsin", instance="a", kind="payloads", outcome="failed"}'
    tests = []
    for alert, (metric, *samples) in ALERTS.items():
        firing = f'count(ALERTS{{alertname="Tocsin{alert}", alertstate="firing"}}) or vector(0)'
        for count, values in enumerate(samples):
            series = {"up": "1x20", "tocsin_stored_bytes": "95x20", metric: values}
            inputs = [{"series": name + labels, "values": each} for name, each in series.items()]
            check = {
                "expr": firing,
                "eval_time": "20m",
                "exp_samples": [{"labels": "{}", "value": count}],
            }
            tests.append({"interval": "1m", "input_series": inputs, "promql_expr_test": [check]})
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(rules)], "tests": tests}))
    assert "SUCCESS" in run("promtool", "test", "rules", tmp_path / "test.yml").stdout
