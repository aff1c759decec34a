"""Runs the client, the CLI and workers from another environment against a real node.

Usage: python -m scripts.check_oldest PYTHON (see `make check-oldest`).
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.release.single_node import USER_PROGRAM, single_node

IMPORT_ALL = """
import importlib, pkgutil, tocsin
for module in pkgutil.walk_packages(tocsin.__path__, "tocsin."):
    is_extra = f"{module.name}.".startswith(("tocsin.django.", "tocsin.workers.kubernetes."))
    if module.name != "tocsin.__main__" and not is_extra:
        importlib.import_module(module.name)
"""

HTTP_JOB = """
import http.server, threading
from tocsin.testing import run_handler
from tocsin.workers.http import AddressPolicy, Proxy, run_http
from tocsin.workers.http_payload import HttpPayload
server = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_port}"
HttpPayload(url="http://bücher.example")
for proxy in (None, Proxy(url)):
    payload, policy = HttpPayload(url=url, expected_status=[501]), AddressPolicy(True)
    run_handler(lambda ctx: run_http(ctx, payload, policy=policy, proxy=proxy))
"""


def main(python: str) -> None:
    old_dateutil = "ignore::DeprecationWarning:dateutil.tz.tz"  # calls utcfromtimestamp
    subprocess.run([python, "-W", "error", "-W", old_dateutil, "-c", IMPORT_ALL], check=True)
    subprocess.run([python, "-c", HTTP_JOB], check=True, timeout=60)
    with tempfile.TemporaryDirectory() as folder, single_node(Path(folder)) as cluster:
        cluster.start()
        subprocess.run([python, USER_PROGRAM, cluster.scratch.config], check=True, timeout=180)


if __name__ == "__main__":
    main(sys.argv[1])
