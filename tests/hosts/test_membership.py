"""Follows the membership page through 1, 3, 5 and 3 nodes, with one client and one worker.

Afterwards it reads the earlier run logs, also from a host that cannot resolve the nodes' names.
"""

import json
import shlex
import time
from itertools import pairwise

from tests.docs.pages import block
from tests.support.hosts import PATIENCE_S, healthy_leader, until

LOAD = """
import pathlib, time, tocsin
with tocsin.Client(timeout=60) as client, open("acked", "w", buffering=1) as acked:
    while not pathlib.Path("stop").exists():
        print(client.trigger("load").name, time.time(), file=acked)
        time.sleep(0.1)
"""
WORKER = """
import tocsin
worker = tocsin.Worker()
started = open("started", "w", buffering=1)

@worker.handler
async def record(context):
    print(context.run, file=started)

worker.run()
"""
WRITE_LOGS = """
import tocsin
with tocsin.Client(timeout=60) as client:
    for run in [client.trigger("chatty") for _ in range(6)]:
        print(run.wait(timeout=50).name)
"""
READ_LOGS = """
import sys, tocsin
expected = "".join(f"{number}\\n" for number in range(1, 20001)).encode()
with tocsin.Client() as client:
    for run in sys.argv[1:]:
        assert b"".join(map(bytes, client.read_log(run))) == expected, run
"""


class Operator:
    def __init__(self, network):
        self.network = network
        self.host = network.add("admin.example")
        self.nodes = {}

    def follow(self, part, **names):
        script = block("operations/membership.md", part)
        for old, new in names.items():
            script = script.replace(old, new)
        for line in script.splitlines():
            words = shlex.split(line, comments=True)
            if words[0] == "scp":
                self.network.add(words[-1].partition(":")[0])
                self.network.copy(self.host.home / words[-2], words[-1])
            elif words[1] == "node":
                host = self.network.hosts[line.split()[-1]]
                host.env["TOCSIN_LIMITS__RUNS_PER_JOB"] = "10000"
                self.nodes[words[-2]] = host, host.start(line)
            else:
                done = self.host.run(line)
                print(f"$ {line}\n{done.stderr}{done.stdout}")

    def add(self, node):
        self.follow("--join", **{"n4": node, "d.example": f"{node}.example"})

    def remove(self, node):
        self.follow("member remove", n1=node)
        self.host.run(f"rm -r prod/{node}")
        return self.nodes.pop(node)[1]

    def rotate_ca(self, app):
        prod = self.host.home / "prod"
        old = (prod / "ca.crt").read_text()
        for step in ("trust", "reissue", "finish"):
            self.host.run(f"tocsin certs rotate prod {step}")
            for node, (host, _) in self.nodes.items():
                self.network.copy(prod / node / "certs", f"{host.name}:tocsin")
            self.network.copy(prod / "ca.crt", f"{app.name}:ca.crt")
            app.run("tocsin certs trust ca.crt app.cred")
        self.host.run("tocsin certs rotate prod check")
        assert old not in json.loads((app.home / "app.cred").read_text())["ca"]

    def check_members(self):
        leader = healthy_leader(self.host)
        assert self.host.run("tocsin cluster member list -o name").stdout.split() == [*self.nodes]
        return leader


def write_logs(host):
    """Returns runs whose logs are far longer than an excerpt, once they are uploaded."""
    runs = host.run(f"python -c {shlex.quote(WRITE_LOGS)}").stdout.split()
    until("the logs are stored", lambda: not host.run(read_logs(runs), check=False).returncode)
    return runs


def read_logs(runs):
    return f"python -c {shlex.quote(READ_LOGS)} {' '.join(runs)}"


def check_from_outside(operator, runs):
    network, nodes = operator.network, [host for host, _ in operator.nodes.values()]
    outside, balancer = network.add("outside.example"), network.add("lb.example")
    balancer.start_load_balancer(nodes)
    network.copy(operator.host.home / "prod/admin.cred", "outside.example:admin.cred")
    outside.env["TOCSIN_CREDENTIALS"] = "admin.cred"
    (outside.home / "hosts").write_text(f"{balancer.address} lb.example\n")
    documented = block("operations/network.md", "TOCSIN_WEB_URLS")
    for number, host in enumerate(nodes, 1):
        documented = documented.replace(f"localhost:7{number}0", f"{host.address}:710")
    commands = [line for line in documented.splitlines() if line.startswith("tocsin")]
    balanced = "\n".join(["export TOCSIN_ENDPOINTS=lb.example:7102", "rm *.tocsin", *commands])
    for script in (documented, balanced):
        done = outside.run(f"mount --bind hosts /etc/hosts\n{script}\n{read_logs(runs)}")
        print(done.stdout)
        assert "quorum 3/3" in done.stdout
    tunnel = f"mount --bind hosts /etc/hosts; export TOCSIN_ENDPOINTS={nodes[0].address}:7102"
    done = outside.run(f"{tunnel}; tocsin cluster backup one; tocsin cluster status", check=False)
    assert (done.returncode, (outside.home / "one").exists()) == (8, True)
    assert "up, but not reachable from here" in done.stdout


def lines(path):
    return path.read_text().splitlines() if path.exists() else []


def test_every_founder_is_replaced_under_load(network):
    operator = Operator(network)
    admin, app = operator.host, network.add("app.example")
    operator.follow("--new-cluster")
    admin.env["TOCSIN_CREDENTIALS"] = "prod/admin.cred"
    healthy_leader(admin)
    admin.run("tocsin job create load --handler record --overlap allow")
    admin.run("tocsin job create tick --handler record --every 1s --overlap allow --misfire all")
    network.copy(admin.home / "prod/admin.cred", "app.example:app.cred")
    app.env["TOCSIN_CREDENTIALS"] = "app.cred"
    worker, client = (app.start(f"python -c {shlex.quote(code)}") for code in (WORKER, LOAD))
    admin.run("tocsin job create chatty --overlap allow --command 'seq 20000'")
    app.start("tocsin worker shell")
    logged = write_logs(admin)
    phases = []

    def begin(phase):
        acked = len(lines(app.home / "acked"))
        run = until("a write", lambda: lines(app.home / "acked")[acked:])[0].split()[0]
        until("its run starts", lambda: run in lines(app.home / "started"))
        phases.append((phase, time.time()))

    begin("growing")
    for pair in (("n2", "n3"), ("n4", "n5")):
        for node in pair:
            operator.add(node)
        operator.check_members()
        logged += write_logs(admin)

    begin("shrinking")
    removed = [operator.remove("n1"), operator.remove("n2")]
    assert [process.wait(PATIENCE_S) for process in removed] == [0, 0]
    dead = "n3"  # the last of the first three
    transfer = f"tocsin cluster leader transfer {dead}"
    until("n3 leads", lambda: admin.run(transfer, check=False) and operator.check_members() == dead)

    begin("replacing a dead leader")
    host, process = operator.nodes[dead]
    host.cut()
    process.kill()
    operator.remove(dead)
    operator.add("n6")
    operator.check_members()

    begin("rotating the CA")
    operator.rotate_ca(app)
    admin.run("tocsin cluster leader transfer")  # so that the worker connects with the new CA
    operator.check_members()

    begin("end")
    (app.home / "stop").touch()
    assert client.wait(PATIENCE_S) == 0
    admin.run("tocsin job pause --schedule-only tick")

    def finished():
        runs = admin.json("tocsin run list --limit 0")
        return {run["state"] for run in runs} == {"RUN_STATE_SUCCEEDED"} and runs

    names = sorted(run["name"] for run in until("all runs succeed", finished))
    acked = dict(map(str.split, lines(app.home / "acked")))
    assert [name for name in names if "/load/" in name] == sorted(acked)
    assert sorted(lines(app.home / "started") + logged) == names
    assert {int(audit["faultCount"]) for audit in admin.json("tocsin job audit")} == {0}
    assert worker.poll() is None
    assert list(json.loads((app.home / "app.cred").read_text())["endpoints"]) == ["n1"]
    admin.run(read_logs(logged))
    check_from_outside(operator, logged)
    print(f"{len(acked)} writes, {len(names)} runs")
    writes = list(pairwise(map(float, acked.values())))
    for (phase, start), (_, end) in pairwise(phases):
        gap = max(after - before for before, after in writes if start < after <= end)
        print(f"longest write gap while {phase}: {gap:.2f} s")
