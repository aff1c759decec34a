"""Follows "Set up" in the deployment guide word for word, then cuts off the leader and a worker.

An `each_host` job runs beside the others.
"""

import re
import shlex
import shutil
import time
from collections import Counter
from datetime import datetime
from typing import NamedTuple

from tests.docs.pages import ROOT
from tests.support.hosts import healthy_leader, until

NODES = {"n1": "a.example", "n2": "b.example", "n3": "c.example"}
# Runs overlap, so that every cut interrupts some.
TICK = 'echo "$TOCSIN_RUN $TOCSIN_NOMINAL_TIME $TOCSIN_FENCING_TOKEN" >> "$HOME/ticks"; sleep 3'
EACH = 'echo "$TOCSIN_RUN $TOCSIN_COVERS_FROM $TOCSIN_COVERS_TO" >> "$HOME/each"'


class Tick(NamedTuple):
    run: str
    second: int
    token: int


def follow_guide(network, client):
    """Runs each line on the client, or in the background on the host that its comment names."""
    page = (ROOT / "docs/operations/deploy.md").read_text()
    section = page.split("## Set up\n")[1].split("\n## ")[0]
    for line in "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines():
        print("$", line)
        words = shlex.split(line, comments=True)
        if not words:
            continue
        if remote := re.search(r"# on (\S+\.example)", line):
            network.hosts[remote[1]].start(line)
        elif words[0] == "scp":
            source = client.home / words[-2]
            assert source.is_file() or "-r" in words
            network.copy(source, words[-1])
        elif words[0] == "export":
            name = words[1].partition("=")[0]
            client.env[name] = client.run(f"{line}\nprintenv {name}").stdout.strip()
        elif words[1:3] == ["cluster", "status"]:
            until(line, lambda line=line: client.run(line, check=False).returncode == 0)
        else:
            client.run(line)


def ticks(worker):
    path = worker.home / "ticks"
    lines = path.read_text().splitlines() if path.exists() else []
    return [
        Tick(run, seconds(nominal), int(token)) for run, nominal, token in map(str.split, lines)
    ]


def until_each_starts_a_new_run(*workers):
    now = time.time()
    until(
        f"new runs start on {[worker.name for worker in workers]}",
        lambda: all(any(tick.second > now for tick in ticks(worker)) for worker in workers),
    )


def start_each_host_job(client, direct, balanced):
    shell = "tocsin worker shell --credentials workers.cred --label role=web --host"
    direct.start(f"{shell} {direct.name}")
    balanced.start(f"{shell} {balanced.name} -e lb.example:7102")
    until("both hosts join", lambda: len(client.json("tocsin host list")) == 2)
    client.run(
        "tocsin job create each --cron '*/2 * * * * *' --each-host role=web --overlap queue_all "
        f"--misfire all --lease 10s --command {shlex.quote(EACH)}"
    )


def covered(worker):
    """Each run of the `each_host` job that a host executed, with the times that it covered."""
    path = worker.home / "each"
    lines = path.read_text().splitlines() if path.exists() else []
    return [
        (run, range(seconds(first), seconds(last) + 1, 2))
        for run, first, last in map(str.split, lines)
    ]


def seconds(text):
    return int(datetime.fromisoformat(text).timestamp())


def children_on(client, worker):
    return client.json(f"tocsin run list each --filter host={worker.name} --limit 0")


def missed_since(client, worker, since):
    return [
        child["parent"]
        for child in children_on(client, worker)
        if child["stateReason"].startswith("host-absent") and seconds(child["nominalTime"]) > since
    ]


def check_each_host_job(client, workers):
    client.run("tocsin job pause --schedule-only each")
    until("its runs end", lambda: not int(client.json("tocsin job get each")["activeRunCount"]))
    parents = client.json("tocsin run list each --limit 0")
    times = {seconds(parent["nominalTime"]) for parent in parents}
    assert sorted(times) == list(range(min(times), max(times) + 1, 2))
    for worker in workers:
        children = children_on(client, worker)
        assert sorted(child["parent"] for child in children) == sorted(p["name"] for p in parents)
        executed = Counter(run for run, _ in covered(worker))
        assert all(run.endswith(f"@{worker.name}") for run in executed)
        assert all(executed[child["name"]] <= child["attemptCount"] for child in children)
        succeeded = {child["name"] for child in children if child["state"].endswith("SUCCEEDED")}
        spans = {run: span for run, span in covered(worker) if run in succeeded}
        assert Counter(second for span in spans.values() for second in span) == Counter(times)
        print(f"{worker.name}: {len(times)} occurrences in {executed.total()} executions")
    client.run("tocsin job delete each --erase --yes")


def test_a_crontab_runs_through_the_loss_of_the_leader_and_of_a_worker(network):
    nodes = {node_id: network.add(name) for node_id, name in NODES.items()}
    client = network.add("client.example")
    workers = direct, balanced = network.add("w1.example"), network.add("w2.example")
    balanced.block(nodes.values())
    network.add("lb.example").start_load_balancer()
    shutil.copytree(ROOT / "examples", client.home / "examples")

    for node in nodes.values():
        node.env["TOCSIN_LIMITS__RUNS_PER_JOB"] = "1000"  # keep every run for the final check

    follow_guide(network, client)
    # As in cron, an imported line has one attempt, which the loss of its worker would use up.
    for job in client.json("tocsin job list"):
        if "crontab" in job.get("labels", {}):
            client.run(f"tocsin job update {job['name']} --max-attempts 3 --lease 30s")
    client.run(
        "tocsin job create tick --every 1s --overlap allow --misfire all --lease 10s "
        f"--max-attempts 5 --command {shlex.quote(TICK)}"
    )
    start_each_host_job(client, *workers)
    until_each_starts_a_new_run(*workers)

    # The second cut also shows that the restored node counts towards the quorum again.
    cut_times = []
    for _ in range(2):
        leader = healthy_leader(client)
        nodes[leader].cut()
        cut_times.append(time.time())
        until_each_starts_a_new_run(*workers)
        status = client.json("tocsin cluster status", check=False)
        assert status["leaderId"] in nodes.keys() - {leader}
        nodes[leader].restore()
    healthy_leader(client)

    until_each_starts_a_new_run(direct)
    direct.cut()
    interrupted, down_since = ticks(direct)[-1], time.time()
    until(
        "the other worker retries the interrupted run",
        lambda: any(tick.run == interrupted.run for tick in ticks(balanced)),
    )
    until("three occurrences are missed", lambda: missed_since(client, direct, down_since)[2:])
    newest = missed_since(client, direct, down_since)[0]
    until("the other host runs", lambda: any(r.startswith(newest) for r, _ in covered(balanced)))
    direct.restore()
    until_each_starts_a_new_run(*workers)
    up_since = time.time()
    until("the host catches up", lambda: any(span[-1] > up_since for _, span in covered(direct)))
    assert max(len(span) for _, span in covered(direct)) >= 4
    check_each_host_job(client, workers)

    def runs(arguments=""):
        return client.json(f"tocsin run list {arguments} --limit 0")

    until("the crontab has run", lambda: "hello from a crontab" in str(runs()))
    client.run("tocsin job pause --schedule-only tick")
    until("all runs succeed", lambda: {run["state"] for run in runs()} == {"RUN_STATE_SUCCEEDED"})

    audits = client.json("tocsin job audit")
    assert len(audits) == 15
    assert [audit["name"] for audit in audits if int(audit["faultCount"])] == []

    # The workers' own records, independent of the ledger.
    started = ticks(direct) + ticks(balanced)
    times = sorted({tick.second for tick in started})
    assert times == list(range(times[0], times[-1] + 1))
    assert len({tick.run for tick in started}) == len(times)
    assert len(set(started)) == len(started)
    repeated = {run for run, count in Counter(tick.run for tick in started).items() if count > 1}
    partitioned = {t.run for t in ticks(direct) if abs(t.second - interrupted.second) <= 5}
    # A lease that was granted just before a cut may not be confirmed in time.
    unconfirmed = {t.run for t in started if any(0 <= cut - t.second < 1 for cut in cut_times)}
    assert repeated <= partitioned | unconfirmed
    recorded = runs("tick")
    assert sorted(run["name"] for run in recorded) == sorted({tick.run for tick in started})
    for run in recorded:
        accepted = [
            int(a["fencingToken"])
            for a in run["attempts"]
            if a["outcome"] == "ATTEMPT_OUTCOME_SUCCEEDED"
        ]
        assert accepted == [max(tick.token for tick in started if tick.run == run["name"])]
    assert [process.args[-1] for process in network.processes if process.poll() is not None] == []
    print(f"{len(times)} occurrences, {len(repeated)} retried")
