"""A node that runs on the release's cluster file, moved to free ports."""

import re
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.released import V0_1, python
from tocsin_node import config
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

USER_PROGRAM = Path(__file__).with_name("user_program.py")
# A queue has series only while it is in use.
LEAVE_A_RUN = "import sys, tocsin; tocsin.Client(sys.argv[1]).trigger('double')"


@contextmanager
def single_node(folder):
    """The cluster, not yet started. Its certificates are created at the first start."""
    scratch, ports = Scratch(folder, ["n1"], None), free_ports(3)
    text = (V0_1.data / "cluster.yaml").read_text().replace("  certs: certificates\n", "")
    scratch.config.write_text(re.sub(r":7\d01", lambda _: f":{ports.pop()}", text))
    try:
        yield ProcessCluster(scratch)
    finally:
        scratch.stop()


def metrics_after_use(folder, variables):
    """The type and label names of each metric that a node serves after it has run jobs."""
    with single_node(folder) as cluster:
        cluster.scratch.environment["n1"] = variables
        cluster.start()
        python(variables, USER_PROGRAM, cluster.scratch.config)
        python(variables, "-c", LEAVE_A_RUN, cluster.scratch.config)
        address = config.load(cluster.scratch.config, {}).node("n1").http_address
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        deadline = time.monotonic() + PATIENCE_S
        while True:  # gauges are refreshed periodically
            with opener.open(f"http://{address}/metrics", timeout=PATIENCE_S) as response:
                text = response.read().decode()
            # The queues' series have a period of their own. Early releases lack them.
            awaits_queues = "TYPE tocsin_queue_demand " in text and "queue_demand{" not in text
            if "tocsin_jobs 2.0" in text and not awaits_queues:
                break
            assert time.monotonic() < deadline, text
            time.sleep(0.1)
    return {
        family.name: {
            "type": family.type,
            "labels": sorted({label for sample in family.samples for label in sample.labels}),
        }
        for family in text_string_to_metric_families(text)
    }
