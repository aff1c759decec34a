"""What the recording of `billing.tar.gz` and its tests observe: handler calls and paging series."""

import json
import urllib.request
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.cluster import PATIENCE_S
from tests.support.waiting import until
from tocsin_node import config

WORKER = Path(__file__).with_name("billing_worker.py")


def calls(file):
    lines = file.read_text().splitlines(keepends=True) if file.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def paging_series(cluster_folder):
    """The job and kind of each series, once the leader has looked at every job."""
    address = config.load(cluster_folder / "n1/cluster.yaml", {}).node("n1").http_address
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def after_scan():
        with opener.open(f"http://{address}/metrics", timeout=PATIENCE_S) as response:
            families = text_string_to_metric_families(response.read().decode())
        samples = [sample for family in families for sample in family.samples]
        is_complete = any(s.name == "tocsin_job_scan_complete" and s.value for s in samples)
        return samples if is_complete else None

    found = (each.labels for each in until(after_scan) if each.name == "tocsin_job_needs_attention")
    return sorted(f"{labels['tocsin_job']} {labels['kind']}" for labels in found)


def in_three_kinds(recorded):
    """The series that replace those of a release which also had the kind `failing`."""
    return {each.replace(" failing", " undone") for each in recorded}
