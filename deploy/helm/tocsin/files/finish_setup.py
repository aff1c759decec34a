"""Waits for the cluster, withdraws the permission to found it, and registers the first tokens.

It deletes the admin credential last. Every step is safe to repeat.
"""

import http.client
import os
import ssl
import subprocess
import time
from http import HTTPStatus
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
SETUP = Path("/etc/tocsin-setup")


def is_ready(address):
    tls = ssl.create_default_context(cafile="/etc/tocsin-monitor/ca.crt")
    tls.check_hostname = False  # The CA signs only this cluster's nodes.
    try:
        link = http.client.HTTPSConnection(address, timeout=3, context=tls)
        link.request("GET", "/readyz")
        return link.getresponse().status == HTTPStatus.OK
    except (OSError, http.client.HTTPException):
        return False


def delete(path):
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Many clusters' certificates lack key identifiers.
    link = http.client.HTTPSConnection(host, port, timeout=30, context=tls)
    url = f"/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
    link.request(
        "DELETE", url, headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"}
    )
    status = link.getresponse().status
    if status not in (HTTPStatus.OK, HTTPStatus.ACCEPTED, HTTPStatus.NOT_FOUND):
        raise SystemExit(f"error: cannot delete {path}: status {status}")


for node in os.environ["NODES"].split(","):
    print(f"waiting for {node}", flush=True)
    while not is_ready(node):
        time.sleep(0.5)
delete("configmaps/tocsin-founding")
if (SETUP / "access.yaml").exists():
    files = [f"--file={SETUP}/access.yaml", f"--credentials={SETUP}/admin.cred"]
    subprocess.run(["tocsin", "access", "apply", *files], check=True)
delete("secrets/tocsin-setup")
print("the cluster is set up")
