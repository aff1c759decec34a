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

DEPLOY = ROOT / "deploy"

# Samples, one a minute. The first keeps the alert quiet at minute 20, and the second fires it.
ALERTS = {
    "NoLeader": ("tocsin_raft_is_leader", "1x19 0", "1x10 stale"),
    "ClockUnknown": ("tocsin_clock_known", "1x19 0", "0x20"),
    "NodeDown": ("up", "1x18 0 0", "1x10 0x10"),
    "NotScraped": ("up", "0x20", "1x5 stale"),
    "Alarm": ("tocsin_alarms", "0x19 1", "1x20"),
    "FrequentElections": ("tocsin_raft_leader_changes_total", "9x10 12x10", "0+1x20"),
    "CertificateExpiring": (
        "tocsin_certificate_expiry_timestamp_seconds",
        "1300000x20",
        "1200000x20",
    ),
    "StorageNearLimit": ("tocsin_stored_bytes_limit", "0x20", "100x20"),
    "InternalError": ("tocsin_internal_errors", "1x10 0x10", "0x10 1x10"),
    "RunsWaiting": ("tocsin_oldest_due_age_seconds", "299x20", "301x20"),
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
        "config",
        env=os.environ | {"TOCSIN_UID": "1234"},
    )
    services = yaml.safe_load(done.stdout)["services"].values()
    assert [service["user"] for service in services] == ["1234:0"] * 4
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
        DEPLOY / "Dockerfile",
        *DEPLOY.glob("systemd/*"),
        *DEPLOY.glob("kubernetes/*"),
    ]
    assert [path for path in files if "--new-cluster" in path.read_text()] == []


def test_one_shard_without_a_leader_raises_an_alert(tmp_path):
    series = {
        'up{job="tocsin"}': "1x5",
        'tocsin_raft_is_leader{job="tocsin", shard="0"}': "1x5",
        'tocsin_raft_is_leader{job="tocsin", shard="1"}': "0x5",
    }
    check = {
        "expr": 'count by (shard) (ALERTS{alertname="TocsinNoLeader", alertstate="firing"})',
        "eval_time": "5m",
        "exp_samples": [{"labels": '{shard="1"}', "value": 1}],
    }
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}]
    rules = [str(DEPLOY / "prometheus/alerts.yml")]
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": rules, "tests": tests}))
    assert "SUCCESS" in run("promtool", "test", "rules", tmp_path / "test.yml").stdout


def test_each_alert_fires_only_when_it_should(tmp_path):
    rules = DEPLOY / "prometheus/alerts.yml"
    assert re.findall(r"alert: Tocsin(\w+)", rules.read_text()) == list(ALERTS)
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
