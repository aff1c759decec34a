"""A stand-in for the kubelet, which runs the pods of a real API server as podman containers.

`podman kube play` does not fit: it has no projected volumes, fsGroup or cluster DNS names.
"""

import base64
import contextlib
import ctypes
import http.client
import ipaddress
import os
import re
import select
import shlex
import socket
import socketserver
import ssl
import threading
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from tests.kubernetes.releases import NODES, ChartPlane, StatusKeeper
from tests.support.containers import NETWORK

API_SERVER = "192.0.2.1"  # the first Service address, which the API server's certificate names


class MissingError(Exception):
    """An object that a pod needs does not exist yet."""


@dataclass
class Container:
    process: object
    address: str
    has_started: bool = False
    stopping: object = None


@contextlib.contextmanager
def control_plane(engine):
    """Moves this thread, and those that it starts, into the engine's network, with a plane."""
    libc = ctypes.CDLL(None, use_errno=True)
    pid = engine.enter[1].removeprefix("--target=")
    with contextlib.ExitStack() as stack:
        outer = stack.enter_context(Path("/proc/thread-self/ns/net").open())
        inner = stack.enter_context(Path(f"/proc/{pid}/ns/net").open())
        assert libc.setns(inner.fileno(), 0) == 0, os.strerror(ctypes.get_errno())
        stack.callback(libc.setns, outer.fileno(), 0)
        engine.run(f"ip address add {API_SERVER}/32 dev lo; mkdir plane")
        plane = ChartPlane(engine.folder / "plane", bind_address="0.0.0.0")  # noqa: S104
        stack.callback(plane.stop)
        plane.start()
        yield plane


class Pods(StatusKeeper):
    """Attributes:
    exits: the exit codes of each pod's containers, by the pod's name.
    """

    def __init__(self, plane, engine):
        super().__init__(plane)
        self.engine = engine
        self.exits = defaultdict(list)
        self._containers = {}  # by the pod's uid
        self._ready = {}  # addresses by the pod's name
        (network,) = engine.json(f"podman network inspect {NETWORK}")
        self._addresses = iter(list(ipaddress.ip_network(network["subnets"][0]["subnet"]))[10:-1])
        self._assigned = defaultdict(lambda: str(next(self._addresses)))

    def log(self, name):
        path = self.engine.folder / f"{name}.log"
        return path.read_text() if path.exists() else ""

    def claim(self, name):
        """The folder of a PersistentVolumeClaim."""
        uid = self._object("PersistentVolumeClaim", name)["metadata"]["uid"]
        return self.engine.folder / "claims" / uid

    def observe(self, pod):
        uid, name = pod["metadata"]["uid"], pod["metadata"]["name"]
        if pod["status"]["phase"] in ("Succeeded", "Failed"):
            return None
        self._ready.pop(name, None)
        try:
            volumes = {each["name"]: self._volume(pod, each) for each in pod["spec"]["volumes"]}
        except MissingError:
            return None
        if uid not in self._containers:
            self._containers[uid] = self._start(pod, volumes)
        container = self._containers[uid]
        if (code := container.process.poll()) is not None:
            self.exits[name].append(code)
            del self._containers[uid]
            state, policy = {"terminated": {"exitCode": code}}, pod["spec"]["restartPolicy"]
            if policy == "Always" or (code and policy == "OnFailure"):
                return "Running", {"waiting": {"reason": "CrashLoopBackOff"}}, False
            return "Failed" if code else "Succeeded", state, False
        (own,) = pod["spec"]["containers"]
        container.has_started = container.has_started or _passes(own, "startup", container)
        is_ready = container.has_started and all(
            _passes(own, kind, container) for kind in ("liveness", "readiness")
        )
        if is_ready:
            self._ready[name] = container.address
        return "Running", {"running": {"startedAt": pod["metadata"]["creationTimestamp"]}}, is_ready

    def stop(self, pod):
        uid, name = pod["metadata"]["uid"], pod["metadata"]["name"]
        self._ready.pop(name, None)
        if (container := self._containers.get(uid)) is None:
            return True
        if (code := container.process.poll()) is not None:
            self.exits[name].append(code)
            del self._containers[uid]
            return True
        # Stopping fails while podman still creates the container.
        if container.stopping is None or container.stopping.poll() is not None:
            grace = pod["spec"]["terminationGracePeriodSeconds"]
            command = f"podman stop --time {grace} {name}"
            container.stopping = self.engine.start(command, "stop.log")
        return False

    @contextlib.contextmanager
    def forwarding(self, port):
        """Stands in for `kubectl port-forward service/tocsin`."""
        ready = self._ready

        class Handler(socketserver.BaseRequestHandler):
            def handle(self):
                address = next(filter(None, map(ready.get, NODES)), None)
                with contextlib.suppress(OSError):
                    if address:
                        with socket.create_connection((address, port)) as pod:
                            _relay(self.request, pod)

        with socketserver.ThreadingTCPServer(("127.0.0.1", port), Handler) as server:
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            try:
                yield
            finally:
                server.shutdown()

    def _start(self, pod, volumes):
        spec, name = pod["spec"], pod["metadata"]["name"]
        (own,) = spec["containers"]
        address = self._assigned[pod["metadata"]["uid"]]
        env = {"KUBERNETES_SERVICE_HOST": API_SERVER, "KUBERNETES_SERVICE_PORT": self.plane.port}
        for variable in own["env"]:
            source = variable.get("valueFrom", {})
            if field := source.get("fieldRef"):
                fields = {"metadata.name": name, "status.podIP": address}
                env[variable["name"]] = fields[field["fieldPath"]]
            elif key := source.get("configMapKeyRef"):
                if data := self._data("ConfigMap", key["name"], key):
                    env[variable["name"]] = data[key["key"]].decode()
            else:
                env[variable["name"]] = _expanded(variable.get("value", ""), env)
        limits = own["securityContext"]
        words = ["podman", "run", "--rm", "--pull=never", f"--name={name}", f"--hostname={name}"]
        words += [f"--network={NETWORK}", f"--ip={address}"]
        if subdomain := spec.get("subdomain"):
            words.append(f"--network-alias={name}.{subdomain}.{self.namespace}.svc")
        words.append(f"--group-add={spec['securityContext']['fsGroup']}")
        words += [f"--read-only={limits['readOnlyRootFilesystem']}", "--read-only-tmpfs=false"]
        words += [f"--cap-drop={each}" for each in limits["capabilities"]["drop"]]
        words += ["--security-opt=no-new-privileges"] * (not limits["allowPrivilegeEscalation"])
        words += [f"--env={key}={value}" for key, value in env.items()]
        for mount in own["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            words.append(f"--volume={volumes[mount['name']]}:{mount['mountPath']}:{mode}")
        program = [_expanded(word, env) for word in own.get("command", []) + own["args"]]
        if "command" in own:
            words.append(f"--entrypoint={program.pop(0)}")
        command = shlex.join([*words, own["image"], *program])
        return Container(self.engine.start(command, f"{name}.log"), address)

    def _volume(self, pod, volume):
        """Creates or updates a volume, owned by root and the pod's fsGroup."""
        group = pod["spec"]["securityContext"]["fsGroup"]
        if claim := volume.get("persistentVolumeClaim"):
            folder = self.claim(claim["claimName"])
        else:
            folder = self.engine.folder / "pods" / pod["metadata"]["uid"] / volume["name"]
        folder.mkdir(parents=True, exist_ok=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2775)
        if claim or "emptyDir" in volume:
            return folder
        (source,) = (value for key, value in volume.items() if key != "name")
        files = {}
        for each in source.get("sources", [volume]):
            files |= self._files(pod, each, folder)
        for path in folder.iterdir():
            if path.name not in files:
                path.unlink()
        for name, content in files.items():
            if not (folder / name).exists() or (folder / name).read_bytes() != content:
                (staged := folder / ".new").write_bytes(content)
                staged.chmod(source["defaultMode"])
                staged.rename(folder / name)
        return folder

    def _files(self, pod, source, folder):
        if "downwardAPI" in source:
            return {"namespace": self.namespace.encode()}
        if "serviceAccountToken" in source:
            if (folder / "token").exists():
                return {"token": (folder / "token").read_bytes()}
            account = pod["spec"]["serviceAccountName"]
            return {"token": self.plane.token(self.namespace, account, pod=pod).encode()}
        kind, own = (
            ("Secret", source["secret"])
            if "secret" in source
            else ("ConfigMap", source["configMap"])
        )
        data = self._data(kind, own.get("secretName") or own["name"], own)
        if data and "items" in own:
            return {item["path"]: data[item["key"]] for item in own["items"]}
        return data

    def _data(self, kind, name, reference):
        try:
            data = self._object(kind, name)["data"]
        except MissingError:
            if reference.get("optional"):
                return {}
            raise
        decode = base64.b64decode if kind == "Secret" else str.encode
        return {key: decode(value) for key, value in data.items()}

    def _object(self, kind, name):
        if (found := self.plane.get(kind, name, self.namespace)) is None:
            raise MissingError(name)
        return found


def _expanded(text, env):
    """Kubernetes replaces $(NAME) if the variable exists, and $$ with $."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda m: str(env.get(m[1], m[0])) if m[1] else "$", text)


def _passes(own, kind, container):
    if (probe := own.get(f"{kind}Probe")) is None:
        return True
    get = probe["httpGet"]
    (port,) = [each["containerPort"] for each in own["ports"] if each["name"] == get["port"]]
    if get["scheme"] == "HTTPS":
        tls = ssl._create_unverified_context()  # noqa: S323
        link = http.client.HTTPSConnection(container.address, port, timeout=1, context=tls)
    else:
        link = http.client.HTTPConnection(container.address, port, timeout=1)
    try:
        with contextlib.closing(link):
            link.connect()
            link.sock.settimeout(probe["timeoutSeconds"])
            link.request("GET", get["path"])
            with link.getresponse() as response:
                return response.status == 200
    except OSError, http.client.HTTPException:
        return False


def _relay(one, other):
    while True:
        for source in select.select([one, other], [], [])[0]:
            if not (data := source.recv(65536)):
                return
            (other if source is one else one).sendall(data)
