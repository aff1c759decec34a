"""Puts HAProxy in front of a company's API ports, with the manual's settings."""

import re
import subprocess

import yaml

from bench.fleet.company import ROOT, WORKER_CORES, Company
from tocsin_node.runtime.ports import free_ports

PAGE = "docs/operations/network.md"


def start_haproxy(company: Company, *, commit: str = "", maxconn: int = 0) -> str:
    """Returns its address.

    Args:
        commit: whose manual to follow. Default: this checkout's.
        maxconn: replaces the example's limit on connections.
    """
    show = ["git", "-C", ROOT, "show", f"{commit}:{PAGE}"]
    page = subprocess.check_output(show, text=True) if commit else (ROOT / PAGE).read_text()
    config = page.split("```haproxy\n")[1].split("listen tocsin-web")[0]
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = config.replace("bind :7102", f"bind {address}")
    config = config.replace("default-server check-ssl verify none", "")  # no HTTPS on loopback
    if maxconn:
        config = re.sub(r"maxconn \d+", f"maxconn {maxconn}", config)
    for node in yaml.safe_load(company.scratch.config.read_text())["nodes"]:
        server = f"{node['api']} port {node['http'].rpartition(':')[2]}"
        config = re.sub(r"\w\.example:7102 port 7103", server, config, count=1)
    path = company.scratch.folder / "haproxy.cfg"
    path.write_text(config)
    with path.with_suffix(".log").open("w") as log:
        company.scratch.processes["haproxy"] = subprocess.Popen(
            [*WORKER_CORES, "haproxy", "-db", "-f", path], stdout=log, stderr=log
        )
    return address
