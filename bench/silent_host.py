"""The leader's host goes silent: how long until the next run starts. Needs root.

Jobs that fire each second run on a secured cluster whose hosts are network namespaces. The clock
runs from dropping all of the leader's packets to the first start that was due after that.

    python -m bench.silent_host [--cuts 20] [--jobs 50] [--load-balancer] [--json]
"""

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bench import _cluster
from tests.support import hosts
from tocsin_node import config

NODES = {"n1": "a.example", "n2": "b.example", "n3": "c.example"}
CUT_S = 4.0
SETTLE_S = 3.0  # long enough for the load balancer to use a restored node again


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--cuts", type=int, default=20)
    parser.add_argument("--jobs", type=int, default=50)
    parser.add_argument("--load-balancer", action="store_true", help="the worker sees only HAProxy")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if min(options.cuts, options.jobs) < 1:
        parser.error("--cuts and --jobs must be at least 1")
    if missing := hosts.missing_requirement():
        parser.error(missing)
    sizes = {key: value for key, value in vars(options).items() if key != "json"}
    found = {"bench": "silent_host", **sizes, **_cluster.surroundings()}
    with (
        tempfile.TemporaryDirectory(prefix="tocsin-bench-") as folder,
        hosts.network(Path(folder), Path(sys.executable).parent) as network,
    ):
        try:
            found |= measure(network, options)
        except Exception as error:
            error.add_note(network.logs())
            raise
    _cluster.report(found, as_json=options.json)


def measure(network: hosts.Network, options: argparse.Namespace) -> dict[str, Any]:
    nodes = {node_id: network.add(name) for node_id, name in NODES.items()}
    client, worker = network.add("client.example"), network.add("w1.example")
    for host in (client, worker):
        host.env["TOCSIN_CREDENTIALS"] = str(client.home / "prod/admin.cred")
        host.env["PYTHONPATH"] = str(Path(__file__).resolve().parents[1])
    client.run("tocsin cluster init prod " + " ".join(map("=".join, NODES.items())))
    for node_id, host in nodes.items():
        network.copy(client.home / "prod" / node_id, f"{host.name}:tocsin")
        host.start(f"tocsin node -c tocsin/cluster.yaml --node {node_id}")
    hosts.healthy_leader(client)
    endpoints = ",".join(f"{name}:7102" for name in NODES.values())
    if options.load_balancer:
        network.add("lb.example").start_load_balancer()
        worker.block(nodes.values())
        endpoints = "lb.example:7102"
    working = worker.start(f"python -m bench._worker {endpoints} w1 500 starts")
    apply = f"tocsin.Client().apply_jobs(bench._load.every_second({options.jobs}))"
    client.run(f"python -c 'import bench._load, tocsin; {apply}'")
    hosts.until("runs succeed", lambda: client.json("tocsin run list --state succeeded"))

    cuts_s: list[tuple[float, float]] = []  # just before and just after each cut
    for _ in range(options.cuts):
        time.sleep(SETTLE_S)
        leader = nodes[hosts.healthy_leader(client)]
        before_s = time.time()
        leader.cut()
        cuts_s.append((before_s, time.time()))
        time.sleep(CUT_S)
        leader.restore()
    time.sleep(SETTLE_S)
    working.terminate()
    working.wait(hosts.PATIENCE_S)

    notes = json.loads((worker.home / "starts.json").read_text())
    starts = [_cluster.Start(*note) for note in notes]
    waits_ms = [
        (min(s.start_time_s for s in starts if s.due_time_s > after_s) - before_s) * 1_000
        for before_s, after_s in cuts_s
    ]
    next_start_ms = _cluster.summary(waits_ms)
    timeout_ms = config.load(client.home / "prod/n1/cluster.yaml").raft.election_timeout_ms[1]
    return {
        "next_start_ms": next_start_ms,
        "p50_in_election_timeouts": round(next_start_ms["p50"] / timeout_ms, 2),
        "each_ms": [round(wait) for wait in waits_ms],
    }


if __name__ == "__main__":
    main()
