"""Prometheus and Alertmanager on loopback with the shipped files, and a receiver for their pages.

Only addresses and waits are changed. The receiver `pay` also sends to mocks of PagerDuty's and
Opsgenie's APIs.
"""

import json
import re
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import yaml

from tests.docs.pages import ROOT, block
from tests.support.programs import require
from tocsin_node.runtime.ports import free_ports

SHIPPED = ROOT / "deploy/prometheus"
WAIT_S = 3  # replaces the two minutes of the rules
HOUR_S = 15  # replaces the hour between two pages of a job


class Incident(NamedTuple):
    summary: str
    is_open: bool


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/v2/enqueue":
            is_open = message["event_action"] == "trigger"
            self.server.incidents[message["dedup_key"]] = Incident(
                message["payload"]["summary"], is_open
            )
        elif self.path == "/v2/alerts":
            self.server.titles.append(message["message"])
        elif not self.path.startswith("/v2/alerts/"):  # That closes one of Opsgenie's alerts.
            self.server.pages += [(self.path.strip("/"), alert) for alert in message["alerts"]]
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


class Paging:
    """`pages` has each delivered alert, with its receiver. `incidents` is by PagerDuty's key."""

    def __init__(self, prometheus, receiver, start_prometheus):
        self._prometheus, self._start_prometheus = prometheus, start_prometheus
        self._process = start_prometheus()
        self.pages, self.incidents = receiver.pages, receiver.incidents
        self.opsgenie_titles = receiver.titles

    def query(self, expression):
        return self._get(f"query?{urllib.parse.urlencode({'query': expression})}")["result"]

    def alert_states(self):
        """By the name of each alert that is pending or firing. Empty while Prometheus starts."""
        try:
            alerts = self._get("alerts")["alerts"]
        except OSError:
            return {}
        return {alert["labels"]["alertname"]: alert["state"] for alert in alerts}

    def restart_prometheus(self):
        self._process.terminate()
        self._process.wait()
        self._process = self._start_prometheus()

    def _get(self, path):
        url = f"http://{self._prometheus}/api/v1/{path}"
        try:
            with urllib.request.urlopen(url, timeout=30) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            error.close()
            raise


@contextmanager
def paging(folder, targets, evaluation_interval="1s"):
    prometheus, alertmanager = (f"127.0.0.1:{port}" for port in free_ports(2))
    with ExitStack() as stack:
        receiver = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Receiver))
        receiver.pages, receiver.incidents, receiver.titles = [], {}, []
        thread = threading.Thread(target=receiver.serve_forever)
        thread.start()
        stack.callback(thread.join)
        stack.callback(receiver.shutdown)

        def start(program, *arguments):
            log = stack.enter_context((folder / f"{program}.log").open("ab"))
            process = subprocess.Popen([require(program), *arguments], stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        start(
            "prometheus-alertmanager",
            f"--config.file={_alertmanager_file(folder, receiver.server_port)}",
            f"--storage.path={folder / 'alertmanager'}",
            f"--web.listen-address={alertmanager}",
            "--cluster.listen-address=",
        )
        start_prometheus = partial(
            start,
            "prometheus",
            f"--config.file={_prometheus_file(folder, targets, alertmanager, evaluation_interval)}",
            f"--storage.tsdb.path={folder / 'tsdb'}",
            f"--web.listen-address={prometheus}",
            "--rules.alert.resend-delay=10s",
        )
        yield Paging(prometheus, receiver, start_prometheus)


def _alertmanager_file(folder, port):
    config = yaml.safe_load((SHIPPED / "alertmanager.yml").read_text())
    config["route"] |= {"group_wait": "0s", "group_interval": "1s"}
    for receiver in config["receivers"]:
        if receiver["name"] == "nobody":
            continue
        (webhook,) = receiver["webhook_configs"]
        webhook["url"] = f"http://127.0.0.1:{port}{urllib.parse.urlsplit(webhook['url']).path}"
        if receiver["name"] == "pay":
            url = f"http://127.0.0.1:{port}/v2/enqueue"
            receiver["pagerduty_configs"] = [{"routing_key": "test", "url": url}]
            (shown,) = yaml.safe_load(block("operations/paging.md", "opsgenie_configs"))
            (opsgenie,) = shown["opsgenie_configs"]
            receiver["opsgenie_configs"] = [opsgenie | {"api_url": f"http://127.0.0.1:{port}/"}]
    (path := folder / "alertmanager.yml").write_text(yaml.safe_dump(config))
    return path


def _prometheus_file(folder, targets, alertmanager, evaluation_interval):
    config = yaml.safe_load(block("operations/paging.md", "rule_files"))
    for name in config["rule_files"]:
        rules = re.sub(r"for: 2m\b", f"for: {WAIT_S}s", (SHIPPED / name).read_text())
        rules = rules.replace("interval: 15s", "interval: 1s")
        if name == "paging.yml":
            rules = rules.replace("3600", str(HOUR_S))
        (folder / name).write_text(rules.replace(">= 2 * 60", f">= {WAIT_S}"))
    (manager,) = config["alerting"]["alertmanagers"]
    manager["static_configs"] = [{"targets": [alertmanager]}]
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": evaluation_interval}
    config["scrape_configs"] = [{"job_name": "tocsin", "static_configs": [{"targets": targets}]}]
    (path := folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    return path
