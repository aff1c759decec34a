"""What the files in deploy/ make systemd and Kubernetes do when something fails."""

import configparser
import os
import subprocess

import pytest
import yaml

from tests.docs.pages import ROOT

DEPLOY = ROOT / "deploy"

# Three pods, each a file that holds its revision and readiness, under a budget of one disruption.
KUBECTL = """#!/bin/sh
pod=$(echo "$*" | sed -n 's|.*\\(tocsin-[0-9]\\).*|\\1|p')
case "$*" in
  *eneration*) echo 2 ;;
  *updateRevision*) echo new ;;
  *replicas*) echo 3 ;;
  *revision-hash*) cut -d ' ' -f 1 "$pod" ;;
  *Ready*) cut -d ' ' -f 2 "$pod" ;;
  "create --raw /api/v1/namespaces/tocsin/pods/$pod/eviction -f -")
    grep -q "\\"name\\": \\"$pod\\"" || exit 2
    grep -l False tocsin-? | grep -qv "$pod" && exit 1
    echo "$pod" >> evicted
    echo "new $NEW_IS_READY" > "$pod" ;;
  *) exit 2 ;;
esac
"""


def unit(kind):
    parser = configparser.ConfigParser(interpolation=None)
    parser.read(DEPLOY / f"systemd/tocsin-{kind}@.service")
    return parser


def test_a_node_that_cannot_start_stays_failed():
    node = unit("node")
    pause_s = int(node["Service"]["RestartSec"])
    burst, interval_s = (int(node["Unit"][f"StartLimit{key}"]) for key in ("Burst", "IntervalSec"))
    assert burst * (pause_s + 120) < interval_s  # even if each start loads data for two minutes
    assert node["Service"]["Restart"] == "on-failure"  # a removed node exits with 0


def test_a_recycled_worker_restarts_and_a_revoked_one_does_not():
    service = unit("worker")["Service"]
    assert service["Restart"] == "always"
    assert service["RestartPreventExitStatus"].split() == ["2", "6"]


@pytest.mark.parametrize("kind", ["node", "worker"])
def test_a_child_that_runs_out_of_memory_does_not_stop_the_unit(kind):
    assert unit(kind)["Service"]["OOMPolicy"] == "continue"


def test_applying_the_manifests_restarts_no_node():
    text = (DEPLOY / "kubernetes/nodes.yaml").read_text()
    specs = {each["kind"]: each["spec"] for each in yaml.safe_load_all(text)}
    assert specs["StatefulSet"]["updateStrategy"] == {"type": "OnDelete"}
    budget = specs["PodDisruptionBudget"]
    assert (budget["maxUnavailable"], budget["selector"]) == (1, specs["StatefulSet"]["selector"])


@pytest.mark.parametrize(
    ("pods", "new_is_ready", "code", "evicted"),
    [
        (["old True"] * 3, True, 0, "210"),
        (["old False", "old True", "old True"], True, 0, "021"),
        (["old False", "old True", "old True"], False, 1, "0"),
        (["new False", "old True", "old True"], True, 1, ""),
        (["old True"] * 3, False, 1, "2"),
        (["old True", "new True", "new True"], True, 0, "0"),
        (["new True"] * 3, True, 0, ""),
    ],
)
def test_a_rollout_never_takes_down_a_second_node(tmp_path, pods, new_is_ready, code, evicted):
    for name, text in (("kubectl", KUBECTL), ("sleep", "#!/bin/sh\n"), ("evicted", "")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    for number, state in enumerate(pods):
        (tmp_path / f"tocsin-{number}").write_text(f"{state}\n")
    env = {"PATH": f"{tmp_path}:{os.defpath}", "TRIES": "2", "NEW_IS_READY": str(new_is_ready)}
    done = subprocess.run(
        [DEPLOY / "kubernetes/roll.sh"], cwd=tmp_path, env=env, timeout=60, check=False
    )
    assert done.returncode == code
    assert (tmp_path / "evicted").read_text().split() == [f"tocsin-{each}" for each in evicted]
