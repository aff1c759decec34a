"""The worker's credentials for the API server."""

import json
import sys

import pytest
from kubernetes.config import incluster_config

from tests.kubernetes.control_plane import NAMESPACE, until
from tocsin.errors import ConfigError
from tocsin.workers.kubernetes import _connection, connect
from tocsin.workers.kubernetes._connection import KubernetesError

PLUGIN = """\
import json, sys
status = {"token": open(sys.argv[1]).read().strip()}
print(json.dumps({"apiVersion": sys.argv[2], "kind": "ExecCredential", "status": status}))
"""


def kubeconfig(plane, token_file, kind="file"):
    version = "client.authentication.k8s.io/v1"
    words = ["-c", PLUGIN, str(token_file), version]
    plugin = {"apiVersion": version, "command": sys.executable, "args": words}
    path = plane.kubeconfig("rotating", "")
    config = json.loads(path.read_text())
    user = {"tokenFile": str(token_file)} if kind == "file" else {"exec": plugin}
    config["users"][0]["user"] = user
    path.write_text(json.dumps(config))
    return path


@pytest.fixture
def token_file(tmp_path, monkeypatch):
    monkeypatch.setattr(_connection, "RELOAD_S", 0)
    (tmp_path / "token").write_text("expired\n")
    return tmp_path / "token"


@pytest.mark.parametrize("kind", ["file", "plugin"])
def test_refused_credentials_are_reloaded(plane, token_file, kind):
    api = connect(NAMESPACE, kubeconfig=kubeconfig(plane, token_file, kind))
    with pytest.raises(ConfigError, match=r"refused the worker: Unauthorized \(HTTP 401\)"):
        api.check_access()
    token_file.unlink()  # The worker must not continue as an anonymous user, which gets 403.
    assert api.try_lists().status == 401
    token_file.write_text(f"{plane.worker_token}\n")
    assert api.find("jobs") == []


def test_the_token_of_the_workers_own_pod_is_reloaded(plane, token_file, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(plane.port))
    monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(token_file))
    monkeypatch.setattr(incluster_config, "SERVICE_CERT_FILENAME", str(plane.certificate))
    api = connect(NAMESPACE, kubeconfig=None)
    token_file.write_text(plane.worker_token)
    assert api.find("jobs") == []


def test_a_reload_never_changes_the_cluster(plane, network):
    api = connect(NAMESPACE, kubeconfig=plane.kubeconfig("moving", "expired"))
    plane.kubeconfig("moving", plane.worker_token, network.url)
    with pytest.raises(KubernetesError, match="HTTP 401"):
        api.find("jobs")
    assert network.answered == []


def test_an_attempt_outlasts_a_refusal(kubelet, network, attempt):
    network.is_revoked = True
    one = attempt()
    until(lambda: "HTTP 401" in one.text)
    network.is_revoked = False
    kubelet.exit(kubelet.start())
    assert one.result()["exit_code"] == 0


def test_a_worker_exits_if_its_credentials_stay_refused(plane, network, cluster):
    scratch = cluster.scratch
    impatient = (
        "import runpy; from tocsin.workers.kubernetes import _access; "
        "_access.REFUSED_S = _access.CHECK_S = 1; runpy.run_module('tocsin', run_name='__main__')"
    )
    words = ["-c", impatient, "-c", str(scratch.config), "worker", "kubernetes"]
    path = plane.kubeconfig("revoked", plane.worker_token, network.url)
    scratch.start("worker", [*words, f"--kubeconfig={path}", f"--kube-namespace={NAMESPACE}"])
    until(lambda: len(network.answered) > 3)  # The start has three checks.
    network.is_revoked = True
    assert until(scratch.dead) == {"worker": 2}
    assert "refused the worker's credentials for 1 s" in scratch.tail("worker")
