"""Sends sign-ups to Django sites while web processes and leaders die, and the cluster is down.

Each database has a site of its own, with Gunicorn and a worker. They share one secured cluster of
three nodes, and so its faults. A third of the sign-ups comes before the outage, and a third after.
"""

import contextlib
import http.client
import json
import random
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg

from tests.chaos.signups import plan
from tests.chaos.signups.judge import Answer, Call, Step, Verdict
from tests.support.cluster import ProcessCluster
from tests.support.postgres import running_pgbouncer, running_postgres
from tests.support.waiting import until
from tocsin import ApiError, Client
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

SITE = Path(__file__).with_name("site")
DATABASES = "postgres", "pgbouncer", "sqlite"
JOBS = "welcome", "post", "remind", "expire"
WEB_PROCESSES = 2
WITHIN_S = 120
DEFAULT_RELAY_S = 300


class Site:
    """The project on one database, in a namespace of that name."""

    def __init__(self, name, database, scratch, size, seed):
        self.name = name
        self.signups = plan.draw(f"{seed} {name}", size)
        self.answers = {}
        self._database = database
        self._scratch = scratch
        self._size = size
        self._calls = scratch.folder / f"{name}.calls"
        (self._port,) = free_ports(1)

    def start(self):
        self._calls.touch()
        self._python("-m", "tocsin", "access", "onboard", self.name)
        editor = self._variables("editor")
        self._python("-m", "django", "migrate", "--run-syncdb", **editor)
        self._python("-m", "django", "tocsin_sync", **editor)
        accounts = f"Account.objects.bulk_create(map(Account, range(1, {self._size.accounts + 1})))"
        self._python("-m", "django", "shell", "-c", accounts, **editor)
        self._spawn("worker", self._variables("worker"), "django", "tocsin_worker")
        options = f"--bind=127.0.0.1:{self._port}", f"--workers={WEB_PROCESSES}", "--preload"
        self._spawn("web", editor, "gunicorn", *options, "--no-control-socket", "wsgi")
        until(lambda: self._request("GET", "/absent") == 404, "the site answers", logs=self.logs)

    def _variables(self, role):
        options = {"app": self.name}
        if self._size.relay_s is not None:
            options["relay_every"] = f"{self._size.relay_s}s"
        inherited = self._scratch.client_environment().get("PYTHONPATH")
        return {
            "PYTHONPATH": f"{SITE}:{inherited}" if inherited else str(SITE),
            "DJANGO_SETTINGS_MODULE": "settings",
            "TOCSIN_CREDENTIALS": str(self._scratch.folder / f"{self.name}-{role}.cred"),
            "CLUB_TOCSIN": json.dumps(options),
            "CLUB_DATABASE": json.dumps(self._database),
            "CLUB_CALLS": str(self._calls),
        }

    def _python(self, *arguments, **variables):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self._scratch.folder,
            env=self._scratch.client_environment() | variables,
            capture_output=True,
            text=True,
            timeout=WITHIN_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def _spawn(self, role, variables, *arguments):
        self._scratch.environment[f"{self.name}-{role}"] = variables
        self._scratch.start(f"{self.name}-{role}", ["-m", *arguments])

    def _query(self, sql):
        name = self._database["NAME"]
        if self.name == "sqlite":
            connection = sqlite3.connect(name, timeout=WITHIN_S)
        else:
            connection = psycopg.connect(host=self._database["HOST"], user="tocsin", dbname=name)
        with contextlib.closing(connection):
            return connection.execute(sql).fetchall()

    def _request(self, method, path, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=WITHIN_S)
        with contextlib.closing(connection), contextlib.suppress(ConnectionError):
            connection.request(method, path, body)
            return connection.getresponse().status
        return None

    def send(self, third, seconds=0):
        """Sends a third of the sign-ups, spread over at least this long."""
        count = len(self.signups)
        signups = self.signups[count * third // 3 : count * (third + 1) // 3]
        start = time.monotonic()

        def send_one(index):
            time.sleep(max(0, start + seconds * index / len(signups) - time.monotonic()))
            began = time.time()
            status = self._request("POST", "/", json.dumps(signups[index]).encode())
            self.answers[signups[index]["number"]] = Answer(status, began, time.time())

        with ThreadPoolExecutor(WEB_PROCESSES) as clients:
            list(clients.map(send_one, range(len(signups))))

    def row_count(self):
        [[count]] = self._query("SELECT count(*) FROM tocsin_outbox")
        return count

    def verdict(self):
        rows = self._query("SELECT name, kind, key, call_time, due_time FROM club_step ORDER BY id")
        calls = [Call(*json.loads(line)) for line in self._calls.read_text().splitlines()]
        return Verdict(self.signups, self.answers, [Step(*row) for row in rows], calls)

    def logs(self):
        return "\n".join(self._scratch.tail(f"{self.name}-{role}") for role in ("web", "worker"))


class Drill:
    def __init__(self, cluster, client, sites, size, seed):
        self._cluster = cluster
        self._scratch = cluster.scratch
        self._client = client
        self._sites = sites
        self._size = size
        self._rng = random.Random(seed)
        self._start = time.monotonic()

    def run(self):
        until(self._leader, "a node leads")
        with ThreadPoolExecutor(len(self._sites)) as pool:
            list(pool.map(Site.start, self._sites))
        kills = self._size.leader_kills
        self._send(0, leader_kills=kills // 2)
        self._outage()
        self._send(2, leader_kills=kills - kills // 2)
        self._say("all sign-ups are sent")
        relay_s = self._size.relay_s or DEFAULT_RELAY_S
        within_s = 2 * relay_s + self._size.outage_s + WITHIN_S
        for site in self._sites:
            self._until_idle(site, within_s)
        assert self._scratch.dead() == {}

    def _send(self, third, leader_kills=0, seconds=0):
        """Kills leaders at random points of the first site's progress."""
        first = self._sites[0]
        sent = len(first.answers)
        points = [sent + self._rng.randrange(len(first.signups) // 4) for _ in range(leader_kills)]
        with ThreadPoolExecutor(len(self._sites)) as pool:
            sending = [pool.submit(site.send, third, seconds) for site in self._sites]
            for point in sorted(points):
                self._kill_leader_at(first, point)
            for each in sending:
                each.result()

    def _kill_leader_at(self, site, point):
        until(lambda: len(site.answers) >= point, within_s=WITHIN_S + point, logs=site.logs)
        leader = until(self._leader, "a node leads", within_s=WITHIN_S)
        self._scratch.kill(leader)
        self._say(f"killed the leader {leader}")
        self._scratch.start_node(leader)
        self._cluster.until_listening(leader)

    def _outage(self):
        for node in self._scratch.node_ids:
            self._scratch.kill(node)
        self._say("killed all nodes")
        end = time.monotonic() + self._size.outage_s
        self._send(1, seconds=self._size.outage_s)
        time.sleep(max(0, end - time.monotonic()))
        self._say("restarting all nodes")
        self._cluster.start()

    def _leader(self):
        with contextlib.suppress(ApiError):
            return self._client.cluster_status().leader_id
        return None

    def _until_idle(self, site, within_s):
        def is_idle():
            time.sleep(0.5)
            if site.row_count():
                return False
            with contextlib.suppress(ApiError):
                jobs = (self._client.get_job(f"{site.name}/{job}") for job in JOBS)
                return not any(job.active_run_count for job in jobs)
            return False

        until(is_idle, f"{site.name} has no rows or runs", within_s=within_s, logs=site.logs)
        self._say(f"{site.name} is idle")

    def _say(self, event):
        states = (f"{s.name} {len(s.answers)} sent, {s.row_count()} rows" for s in self._sites)
        print(f"{time.monotonic() - self._start:6.0f} s  {event} ({'; '.join(states)})", flush=True)


def play(folder, seed, size, databases=DATABASES):
    """Plays a drill, prints its figures, and returns the verdict of each database."""
    with contextlib.ExitStack() as stack:
        settings = _start_databases(stack, folder, databases)
        scratch = Scratch(folder, ["n1", "n2", "n3"], "", secured=True)
        stack.callback(scratch.stop)
        cluster = ProcessCluster(scratch)
        cluster.start()
        client = stack.enter_context(Client(credentials=scratch.credentials))
        sites = [Site(name, settings[name], scratch, size, seed) for name in databases]
        Drill(cluster, client, sites, size, seed).run()
        verdicts = {site.name: site.verdict() for site in sites}
    for site in sites:
        times = sorted(each.end_time - each.start_time for each in site.answers.values())
        print(f"{site.name}: {dict(verdicts[site.name].counts)}")
        print(f"  requests: median {times[len(times) // 2]:.3f} s, slowest {times[-1]:.3f} s")
    return verdicts


def _start_databases(stack, folder, names):
    """Returns Django's settings for each database."""
    settings = {"sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "club.db")}}
    if set(names) == {"sqlite"}:
        return settings
    server = stack.enter_context(running_postgres())
    host = str(server.folder)
    with psycopg.connect(host=host, user="tocsin", dbname="postgres", autocommit=True) as admin:
        admin.execute("CREATE DATABASE direct")
    shared = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "USER": "tocsin"}
    settings["postgres"] = shared | {"NAME": "direct"}
    if "pgbouncer" in names:
        stack.enter_context(running_pgbouncer(server))
        settings["pgbouncer"] = shared | {"NAME": "postgres", "PORT": 6432}
    return settings
