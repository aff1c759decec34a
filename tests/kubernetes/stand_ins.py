"""The kubelet, as the tests play it, and a faulty network between a worker and the API server."""

import contextlib
import http.server
import json
import socket
import ssl
import threading
from collections import defaultdict
from datetime import UTC, datetime
from urllib.parse import parse_qs, urlsplit

from tests.kubernetes.control_plane import NAMESPACE, path_of, until


class _Server(http.server.ThreadingHTTPServer):
    def __init__(self, handler, tls=None):
        super().__init__(("127.0.0.1", 0), handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def handle(self):
        with contextlib.suppress(OSError):  # The other side may hang up at any time.
            self.handle_one_request()

    def begin(self, status):
        self.send_response(status)
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("Connection", "close")
        self.end_headers()

    def chunk(self, data):
        """Empty data ends the response."""
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))


class Kubelet(_Server):
    """Binds pods to its node, sets their status and serves their logs. It runs no container."""

    def __init__(self, plane):
        self.plane = plane
        self.changed = threading.Condition()
        self.logs = defaultdict(list)  # by pod and container
        self.ended = set()
        self.cuts = 0
        self.follow_errors = {}  # by pod: the text with which each followed log ends
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(plane.certificate, plane.certificate.with_suffix(".key"))
        super().__init__(_Logs, tls)
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self.server_port}},
        }
        plane.call("POST", "/api/v1/nodes", {"metadata": {"name": "node"}, "status": status})

    def admit(self, namespace=NAMESPACE):
        """Waits for a new pod, and binds it."""
        pods = self.plane.pods
        (pod,) = until(lambda: [p for p in pods(namespace) if "nodeName" not in p["spec"]])
        return self.bind(pod)

    def bind(self, pod):
        binding = {"metadata": {"name": name_of(pod)}, "target": {"name": "node"}}
        self.plane.call("POST", f"{path_of(pod)}/binding", binding)
        return pod

    def start(self, namespace=NAMESPACE):
        pod = self.admit(namespace)
        self.report(pod, "Running", {"running": {}})
        return pod

    def report(self, pod, phase, state, **status):
        """Gives every container the same state."""
        states = [container(each["name"], state) for each in pod["spec"]["containers"]]
        status = {"phase": phase, "containerStatuses": states, **status}
        self.plane.call("PATCH", f"{path_of(pod)}/status", {"status": status})

    def exit(self, pod, code=0, why="Error", **status):
        with self.changed:
            self.ended.add(name_of(pod))
            self.changed.notify_all()
        state = {"terminated": {"exitCode": code, "reason": why}}
        self.report(pod, "Failed" if code else "Succeeded", state, **status)

    def wait_for_deletion(self, pod):
        path = path_of(pod)
        until(lambda: "deletionTimestamp" in self.plane.call("GET", path)["metadata"])

    def terminate(self, pod, code=143):
        """Stops a pod once it has been deleted."""
        self.wait_for_deletion(pod)
        self.exit(pod, code)
        self.plane.request("DELETE", path_of(pod), {"gracePeriodSeconds": 0})

    def print(self, pod, text, container="main"):
        stamp = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%f000Z")
        with self.changed:
            self.logs[name_of(pod), container].append(f"{stamp} {text}")
            self.changed.notify_all()

    def cut_logs(self):
        with self.changed:
            self.cuts += 1
            self.changed.notify_all()


class _Logs(_Handler):
    def do_GET(self):
        kubelet, url = self.server, urlsplit(self.path)
        pod, name = url.path.split("/")[-2:]
        query = parse_qs(url.query)
        assert query["timestamps"] == ["true"]
        since = query.get("sinceTime", [""])[0].removesuffix("Z")
        with kubelet.changed:
            cuts, sent = kubelet.cuts, 0
            self.begin(200)
            while cuts == kubelet.cuts:
                for line in kubelet.logs[pod, name][sent:]:
                    sent += 1
                    if line >= since:
                        self.chunk(line.encode())
                if query.get("follow") != ["true"]:
                    break
                if error := kubelet.follow_errors.get(pod):
                    self.chunk(error.encode())
                    break
                if pod in kubelet.ended:
                    break
                kubelet.changed.wait()
        self.chunk(b"")


def name_of(item):
    return item["metadata"]["name"]


def container(name, state):
    return {"name": name, "state": state, "image": "x", "imageID": "", "ready": False}


class Network(_Server):
    """Forwards a worker's requests to the API server."""

    def __init__(self, plane):
        self.plane = plane
        self.lose = []  # methods whose next answer is dropped
        self.is_down = False
        self.is_revoked = False  # The API server then gets a token that it does not know.
        self.refused = 0
        self.answered = []  # method and status
        self.watches = []
        self.events = []  # the lines that watches have delivered
        self.upstream = []  # sockets to the API server
        self.lock = threading.Lock()
        super().__init__(_Forward)
        self.url = f"http://127.0.0.1:{self.server_port}"

    def close(self):
        """Also ends the threads that wait for a watch's next event."""
        self.is_down = True
        super().close()
        for each in self.upstream:
            with contextlib.suppress(OSError):  # already closed
                socket.socket.shutdown(each, socket.SHUT_RDWR)  # below TLS, which a thread reads

    def expire_watches(self):
        """Ends the open watches as the API server does when their version is too old."""
        status = {"kind": "Status", "status": "Failure", "reason": "Expired", "code": 410}
        with self.lock:
            for watch in self.watches:
                watch.chunk(json.dumps({"type": "ERROR", "object": status}).encode() + b"\n")
                watch.chunk(b"")
            self.watches.clear()


class _Forward(_Handler):
    def forward(self):
        network = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with contextlib.closing(network.plane.connection()) as connection:
            connection.connect()
            network.upstream.append(connection.sock)
            if network.is_down:
                network.refused += 1
                return
            if network.is_revoked:
                self.headers.replace_header("Authorization", "Bearer revoked")
            connection.request(self.command, self.path, body, dict(self.headers))
            with connection.getresponse() as response:
                network.answered.append((self.command, response.status))
                if self.command in network.lose:
                    network.lose.remove(self.command)
                    return
                self.begin(response.status)
                if is_watch := "watch=true" in self.path:
                    network.watches.append(self)
                with contextlib.suppress(http.client.HTTPException):
                    for line in response if is_watch else iter(response.read1, b""):
                        with network.lock:
                            if is_watch and self not in network.watches:
                                return
                            self.chunk(line)
                            network.events += [line] * is_watch
                    self.chunk(b"")

    do_GET = do_POST = do_PATCH = do_DELETE = forward  # noqa: N815
