"""etcd, the API server and its controllers on loopback, with the objects from deploy/."""

import contextlib
import functools
import http.client
import json
import os
import secrets
import ssl
import subprocess
from pathlib import Path

import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support import waiting
from tocsin_node.runtime.ports import free_ports

ROOT = Path(__file__).parents[2]
PROGRAMS = ROOT / ".tools/kubernetes/bin"
NAMESPACE = "tocsin-jobs"
JOBS = f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
PATIENCE_S = 120


until = functools.partial(waiting.until, within_s=PATIENCE_S)


def collection(kind, namespace=None, version="v1"):
    """The path of the objects of a kind, in one namespace or in all."""
    group = "/api/v1" if version == "v1" else f"/apis/{version}"
    return f"{group}{f'/namespaces/{namespace}' if namespace else ''}/{kind.lower()}s"


def path_of(pod):
    return f"{collection('Pod', pod['metadata']['namespace'])}/{pod['metadata']['name']}"


class ControlPlane:
    CONTROLLERS = "job,cronjob,garbagecollector,ttl-after-finished,serviceaccount"

    def __init__(self, folder, bind_address="127.0.0.1"):
        self.bind_address = bind_address
        self.folder = folder
        self.port, *self._etcd_ports = free_ports(3)
        self.certificate = folder / "apiserver.crt"
        self.admin_token = secrets.token_hex()
        self._processes = {}

    def start(self):
        folder = self.folder
        clients, peers = (f"http://127.0.0.1:{port}" for port in self._etcd_ports)
        self._run(
            "etcd",
            data_dir=folder / "etcd",
            listen_client_urls=clients,
            advertise_client_urls=clients,
            listen_peer_urls=peers,
            initial_advertise_peer_urls=peers,
            initial_cluster=f"default={peers}",
        )
        key = ec.generate_private_key(ec.SECP256R1())
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        (folder / "accounts.key").write_bytes(pem)
        (folder / "tokens.csv").write_text(f"{self.admin_token},admin,1,system:masters\n")
        self._run(
            "kube-apiserver",
            etcd_servers=clients,
            bind_address=self.bind_address,
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            secure_port=self.port,
            cert_dir=folder,
            token_auth_file=folder / "tokens.csv",
            authorization_mode="RBAC",
            allow_privileged="true",
            service_account_issuer=f"https://127.0.0.1:{self.port}",
            service_account_key_file=folder / "accounts.key",
            service_account_signing_key_file=folder / "accounts.key",
            service_cluster_ip_range="192.0.2.0/24",
        )
        until(self._is_ready)
        self._run(
            "kube-controller-manager",
            kubeconfig=self.kubeconfig("admin", self.admin_token),
            controllers=self.CONTROLLERS,
            root_ca_file=self.certificate,
            secure_port=0,
            leader_elect="false",
            kube_api_qps=200,
            kube_api_burst=400,
        )
        self._populate()

    def _populate(self):
        self.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "tocsin"}})
        deploy = ROOT / "deploy/kubernetes-worker"
        for name in yaml.safe_load((deploy / "kustomization.yaml").read_text())["resources"]:
            for item in yaml.safe_load_all((deploy / name).read_text()):
                self.create(item)
        self.worker_token = self.token("tocsin", "tocsin-kubernetes-worker")
        self._wait_for_controllers()

    def stop(self):
        for process in self._processes.values():
            process.kill()
            process.wait()

    def token(self, namespace, account, audiences=None, pod=None):
        """A service account's token. With `pod`, it is what the kubelet projects into that pod."""
        spec = {"audiences": audiences, "expirationSeconds": 7200}
        if pod:
            bound = {key: pod["metadata"][key] for key in ("name", "uid")}
            spec["boundObjectRef"] = {"apiVersion": "v1", "kind": "Pod", **bound}
        path = f"{collection('ServiceAccount', namespace)}/{account}/token"
        return self.call("POST", path, {"spec": spec})["status"]["token"]

    def kubeconfig(self, name, token, server=None):
        cluster = {
            "server": server or f"https://127.0.0.1:{self.port}",
            "certificate-authority": str(self.certificate),
        }
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path = self.folder / f"{name}.kubeconfig"
        path.write_text(json.dumps(config))
        return path

    def connection(self):
        context = ssl.create_default_context(cafile=self.certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=context)

    def request(self, method, path, body=None, token=None, *, anonymous=False):
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {
            "Authorization": f"Bearer {token or self.admin_token}",
            "Content-Type": f"application/{kind}",
        }
        if anonymous:
            del headers["Authorization"]
        with contextlib.closing(self.connection()) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()

    def call(self, method, path, body=None):
        """A request by the administrator, which must succeed."""
        status, answer = self.request(method, path, body)
        assert status < 300, answer
        return json.loads(answer)

    def jobs(self, namespace=NAMESPACE):
        return self.call("GET", collection("Job", namespace, "batch/v1"))["items"]

    def pods(self, namespace=NAMESPACE):
        return self.call("GET", collection("Pod", namespace))["items"]

    def evict(self, pod):
        """What `kubectl drain` does to each pod."""
        named = {key: pod["metadata"][key] for key in ("name", "namespace")}
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": named}
        self.call("POST", f"{path_of(pod)}/eviction", eviction)

    def clear(self, namespace=NAMESPACE):
        jobs = collection("Job", namespace, "batch/v1")
        self.call("DELETE", jobs, {"propagationPolicy": "Background"})

        def is_empty():
            self.call("DELETE", collection("Pod", namespace), {"gracePeriodSeconds": 0})
            return not self.jobs(namespace) and not self.pods(namespace)

        until(is_empty)

    def create(self, item):
        path = collection(item["kind"], item["metadata"].get("namespace"), item["apiVersion"])
        return self.call("POST", f"{path}?fieldValidation=Strict", item)

    def _wait_for_controllers(self):
        """The Job controller creates a pod, and the garbage collector deletes it."""
        spec = {
            "serviceAccountName": "tocsin-job",
            "restartPolicy": "Never",
            "containers": [{"name": "main", "image": "none"}],
        }
        self.call("POST", JOBS, {"metadata": {"name": "up"}, "spec": {"template": {"spec": spec}}})
        until(self.pods)
        self.call("DELETE", f"{JOBS}/up", {"propagationPolicy": "Foreground"})
        until(lambda: not self.jobs() and not self.pods())

    def _is_ready(self):
        for name, process in self._processes.items():
            assert process.poll() is None, (self.folder / f"{name}.log").read_text()[-3000:]
        with contextlib.suppress(OSError):
            return self.request("GET", "/readyz")[0] == 200
        return False

    def _run(self, program, **flags):
        if not (PROGRAMS / program).exists():
            stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
            stop(f"{program} is not installed; use make test-kubernetes")
        words = [f"--{flag.replace('_', '-')}={value}" for flag, value in flags.items()]
        with (self.folder / f"{program}.log").open("wb") as log:
            # An empty environment names no other cluster.
            self._processes[program] = subprocess.Popen(
                [PROGRAMS / program, *words], stdout=log, stderr=log, env={}
            )
