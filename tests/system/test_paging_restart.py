"""A restart of the real Prometheus does not interrupt a team's alerts."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.paging import paging
from tests.support.waiting import until

SERIES = b"""\
tocsin_job_scan_complete 1
tocsin_job_needs_attention{cause="no_worker",kind="blocked",tocsin_job="pay/a",tocsin_namespace="pay"} 1
tocsin_job_needs_attention{cause="undone",kind="undone",tocsin_job="pay/b",tocsin_namespace="pay"} 1
tocsin_job_undone_count{tocsin_job="pay/b",tocsin_namespace="pay"} 1
tocsin_job_undone_time_seconds{tocsin_job="pay/b",tocsin_namespace="pay"} 60
tocsin_omitted_jobs{kind="blocked",tocsin_namespace="data"} 7
"""  # noqa: E501
ALERTS = {"TocsinJobBlocked", "TocsinJobUndone", "TocsinJobsOmitted"}


class Leader(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(SERIES)

    def log_message(self, *_):
        pass


@pytest.fixture
def pager(tmp_path):
    with ThreadingHTTPServer(("127.0.0.1", 0), Leader) as leader:
        thread = threading.Thread(target=leader.serve_forever)
        thread.start()
        try:
            with paging(tmp_path, [f"127.0.0.1:{leader.server_port}"]) as pager:
                yield pager
        finally:
            leader.shutdown()
            thread.join()


def test_alerts_fire_at_the_first_evaluation_after_a_restart(pager):
    def states():
        found = pager.alert_states()
        return found.keys() >= ALERTS and {found[name] for name in ALERTS}

    until(lambda: {alert["labels"]["alertname"] for _, alert in pager.pages} >= ALERTS)
    pager.restart_prometheus()
    assert until(states) == {"firing"}
