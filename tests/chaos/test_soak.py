"""Runs every kind of worker for ten minutes, and checks that what each one holds levels off.

Each round ends attempts in every way, and then measures the idle workers with their descendants.
`TOCSIN_SOAK_MINUTES` changes the duration. It needs PostgreSQL.
"""

import contextlib
import functools
import os
import signal
import threading
import time
from collections import Counter, defaultdict
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
import pytest

from tests.chaos import soak_worker
from tests.chaos.levels import assert_level, held_by
from tests.chaos.soak_worker import SLOTS
from tests.support import waiting
from tests.support.postgres import running_postgres
from tocsin import Client, Job, RetryPolicy, RunState
from tocsin_node.verify.scratch import Scratch, free_ports

MINUTES = float(os.environ.get("TOCSIN_SOAK_MINUTES", "10"))
PYTHON_KINDS = ("thread", "interrupt", "async", "process", "django", "django-async")
KINDS = (*PYTHON_KINDS, "shell", "http")
LEASE = timedelta(seconds=6)
WITHIN = 120
ROUNDS_MIN = 3
# How far the median of the last third of the rounds may exceed that of the first. Ten minutes put
# over ten rounds between them, so one leaked thread or descriptor in each round is too much.
GROWTH_MAX = {
    "MiB": 24,
    "threads": 5,
    "descriptors": 5,
    "connections": 2,
    "processes": 2,
    "files": 0,
}
COMMANDS = {"succeed": "seq 60000", "raise": "echo failing; exit 1", "wait": "echo hi; sleep 3600"}
# The handler's action, and the attempt's outcome.
ENDINGS = {
    "succeeds": ("succeed", "SUCCEEDED"),
    "raises": ("raise", "FAILED"),
    "times-out": ("wait", "FAILED"),
    "cancelled": ("wait", "CANCELLED"),
    "loses-lease": ("wait", "LEASE_EXPIRED"),
}


class Endpoint(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        with contextlib.suppress(OSError):
            if self.path == "/wait":
                self.rfile.read(1)  # until the worker hangs up
                self.close_connection = True
                return
            self.send_response(200 if self.path == "/succeed" else 500)
            self.send_header("Content-Length", "500000")
            self.end_headers()
            self.wfile.write(b"x" * 500_000)

    def log_message(self, *arguments):
        pass


until = functools.partial(waiting.until, within_s=WITHIN)


class Soak:
    def __init__(self, scratch, client, database):
        self.scratch, self.client, self.database = scratch, client, database
        self.counts = Counter()

    def define(self, url):
        for kind in KINDS:
            for ending, (action, _) in ENDINGS.items():
                arguments = {
                    "shell": {"command": COMMANDS[action]},
                    "http": {"url": f"{url}/{action}", "method": "GET"},
                }.get(kind, {"action": action})
                job = Job(
                    name=f"{kind}-{ending}",
                    handler=kind,
                    payload=Job.json(**arguments),
                    overlap_policy="ALLOW",
                    retry_policy=RetryPolicy(max_attempts=1),
                    lease_duration=LEASE if ending == "loses-lease" else timedelta(seconds=30),
                    attempt_timeout=timedelta(seconds=2 if ending == "times-out" else WITHIN),
                )
                self.client.apply_job(job)

    def trigger(self, ending, kinds=KINDS):
        return [(ending, self.client.trigger(f"{kind}-{ending}").name) for kind in kinds]

    def finish(self, runs):
        for ending, name in runs:
            attempt = self.client.wait_run(name, WITHIN).attempts[-1]
            assert attempt.outcome == ENDINGS[ending][1], (name, attempt)
            if attempt.outcome == "FAILED":
                assert (attempt.error.kind == "timed-out") == (ending == "times-out"), attempt
            self.counts[ending] += 1

    def signal_workers(self, number):
        for kind in KINDS:
            self.scratch.signal(kind, number)

    def play_round(self):
        cancelled, lost = self.trigger("cancelled"), self.trigger("loses-lease")
        for _, name in cancelled + lost:
            until(lambda name=name: self.client.get_run(name).state == RunState.LEASED)
        self.finish(self.trigger("times-out"))
        self.client.cancel_runs([name for _, name in cancelled], check=False)
        self.finish(cancelled)
        self.signal_workers(signal.SIGSTOP)
        try:
            self.finish(lost)
        finally:
            self.signal_workers(signal.SIGCONT)
        cheap = [kind for kind in KINDS if kind != "process"]
        self.finish(self.trigger("raises") + self.trigger("succeeds", [*KINDS * 2, *cheap * 6]))
        for kinds in (KINDS, cheap, cheap):
            time.sleep(3)
            self.finish(self.trigger("succeeds", kinds))
        time.sleep(3)

    def measure(self, kind):
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = %s"
        held = held_by(self.scratch.processes[kind].pid)
        held["connections"] = self.database.execute(query, [kind]).fetchone()[0]
        held["files"] = len(list((self.scratch.folder / "tmp" / kind).iterdir()))
        return held


@pytest.fixture
def soak(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        postgres = stack.enter_context(running_postgres())
        address = f"host={postgres.folder} user=tocsin dbname=postgres"
        database = stack.enter_context(psycopg.connect(address, autocommit=True))
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Endpoint))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        scratch = Scratch(tmp_path / "cluster", ("n1",), "")
        web = f'web: "127.0.0.1:{free_ports(1)[0]}", api:'  # so that workers upload run logs
        scratch.config.write_text(scratch.config.read_text().replace("api:", web))
        stack.callback(scratch.stop)
        scratch.start_node("n1")
        client = stack.enter_context(Client(scratch.config, timeout=WITHIN))
        soak = Soak(scratch, client, database)
        soak.define(f"http://127.0.0.1:{server.server_port}")
        for kind in KINDS:
            (folder := scratch.folder / "tmp" / kind).mkdir(parents=True)
            monkeypatch.setenv("TMPDIR", str(folder))
            scratch.start(kind, worker_arguments(kind, scratch.config, postgres.folder))
        until(lambda: len(client.list_workers()) == len(KINDS))
        yield soak


def worker_arguments(kind, config, postgres_folder):
    if kind in PYTHON_KINDS:
        return [soak_worker.__file__, kind, str(config), str(postgres_folder)]
    allowed = ["--allow-network=127.0.0.1/32"] if kind == "http" else []
    return ["-m", "tocsin", "-c", str(config), "worker", kind, f"--slots={SLOTS}", *allowed]


def test_what_workers_hold_levels_off(soak):
    samples, end = defaultdict(list), time.monotonic() + MINUTES * 60
    while time.monotonic() < end or len(samples[KINDS[0]]) < ROUNDS_MIN:
        soak.play_round()
        assert not soak.scratch.dead()
        for kind in KINDS:
            samples[kind].append(soak.measure(kind))
    print(f"\n{len(samples[KINDS[0]])} rounds: {dict(soak.counts)}")
    assert_level(samples, GROWTH_MAX)
    for kind, rounds in samples.items():
        assert max(each["connections"] for each in rounds) <= SLOTS + 2, kind
