"""Loses every node's host, then follows "Restore a backup" word for word."""

import os
import re
import shlex
import shutil

from tests.docs.pages import ROOT, block
from tests.support.hosts import healthy_leader, until

NODES = {"n1": "a.example", "n2": "b.example", "n3": "c.example"}
RECORD = 'echo "$TOCSIN_RUN $TOCSIN_FENCING_TOKEN" >> "$HOME/started"'
LISTENERS = "ss --listening --tcp --no-header"
CHECKS = ("tocsin cluster status", "tocsin doctor")
ASKS = ("tocsin token reactivate --suspended", "tocsin cluster resume")


class Operator:
    def __init__(self, network):
        self.network = network
        self.host = network.add("admin.example")
        self.nodes = []

    def follow(self, script):
        """Runs each line on the host that its comment names, or on this one. Returns the output."""
        output = ""
        for line in script.splitlines():
            words = shlex.split(line, comments=True)
            remote = re.search(r"# on (\S+\.example)", line)
            host = self.network.hosts[remote[1]] if remote else self.host
            printed = ""
            if words[0] == "scp":
                self.network.copy(host.home / words[-2], words[-1])
            elif words[1] == "node":
                self.nodes.append(host.start(line))
            elif line in CHECKS:
                printed = until_it_passes(host, line)
            elif line in ASKS:
                printed = answer_yes(host, line)
            else:
                done = host.run(line)
                printed = done.stdout + done.stderr
            print(f"$ {line}\n{printed}", end="")
            output += printed
        return output


def until_it_passes(host, line):
    def output():
        done = host.run(line, check=False)
        return "" if done.returncode else done.stdout

    return until(f"{line} passes", output)


def answer_yes(host, line):
    """Runs a command with a terminal as its input, and types y."""
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"y\n")
        done = host.run(f"{line} < {os.ttyname(terminal)}")
    finally:
        os.close(terminal)
        os.close(keyboard)
    return done.stderr + done.stdout


def steps():
    """The commands of each numbered step."""
    page = (ROOT / "docs/operations/recovery.md").read_text()
    section = page.split("## Steps\n")[1].split("\n##")[0]
    scripts = [re.findall(r"(?s)```sh\n(.*?) *```", s) for s in re.split(r"\n\d\. ", section)[1:]]
    return [re.sub(r"(?m)^ +", "", "".join(each)) for each in scripts]


def started(workers):
    files = [each.home / "started" for each in workers]
    lines = [line.split() for f in files if f.exists() for line in f.read_text().splitlines()]
    return [(run, int(token)) for run, token in lines]


def test_the_recovery_page_restores_a_lost_cluster_under_running_workers(network):
    hosts = [network.add(name) for name in NODES.values()]
    workers = [network.add("w1.example"), network.add("w2.example")]
    for host in hosts:
        host.env["TOCSIN_LIMITS__RUNS_PER_JOB"] = "1000"  # keep every run for the final check
    operator = Operator(network)
    admin = operator.host
    operator.follow(block("operations/deploy.md", "scp -r prod/n3"))
    operator.follow(block("operations/deploy.md", "--node n3"))
    admin.env["TOCSIN_CREDENTIALS"] = str(admin.home / "prod/admin.cred")
    healthy_leader(admin)
    for host, queue in zip(workers, ("red", "blue"), strict=True):
        admin.run(f"tocsin access onboard {queue}")
        network.copy(admin.home / f"{queue}-worker.cred", f"{host.name}:worker.cred")
    worker = "tocsin worker shell --credentials worker.cred --queue"
    processes = [workers[0].start(f"{worker} red")]
    record = f"--command {shlex.quote(RECORD)}"
    admin.run(
        "tocsin job create red/tick --queue red --every 2s --overlap allow --misfire all "
        f"--max-attempts 3 {record}\n"
        f"tocsin job create blue/pay --queue blue {record}\n"
        "tocsin token create leaked --role admin"
    )
    pay = admin.run("tocsin job trigger blue/pay -o name").stdout.strip()
    until("the schedule runs", lambda: started(workers))

    # A run that is pending in the backup succeeds afterwards, and a token is revoked.
    operator.follow(block("operations/recovery.md", "tocsin backup check monday.tocsin"))
    processes.append(workers[1].start(f"{worker} blue"))
    admin.run(f"tocsin run wait {pay}")
    revoke = "tocsin token revoke $(tocsin token list leaked -o name)"
    admin.run(revoke)

    for process in operator.nodes:
        process.kill()
        process.wait()
    for host in hosts:
        until("the node's web process has ended", lambda host=host: not host.run(LISTENERS).stdout)
        shutil.rmtree(host.home / "tocsin")

    folders, first, others, start, review, resume = steps()
    assert not others
    operator.follow(folders)
    commands = re.findall(r"on the machine of (\w+), run: (.*)", operator.follow(first))
    assert [node for node, _ in commands] == ["n2", "n3"]
    assert re.findall(r"of (\w+), run: (.*)", operator.follow(first)) == commands
    for node, command in commands:
        operator.follow(f"{command}  # on {NODES[node]}")
    operator.follow(start)
    until("the status shows the pause", lambda: "2 queues paused" in operator.follow(CHECKS[0]))
    for host in workers:
        until("the worker waits", lambda host=host: "token reactivate" in host.log.read_text())
    before = started(workers)

    def has_waiting_ticks():
        return admin.json("tocsin run list red/tick --state pending")

    until("missed occurrences wait", has_waiting_ticks)
    shown = operator.follow(review)
    for text in ("red-worker", "leaked", "run blue/pay: 1 waiting", "run red/tick: "):
        assert text in shown
    admin.run(f"{revoke}\ntocsin run cancel {pay}")

    reactivate, *rest = resume.splitlines()
    assert "after the backup are lost" in operator.follow(reactivate)
    until("both workers are back", lambda: len(admin.json("tocsin worker list")) == 2)
    assert started(workers) == before
    operator.follow("\n".join(rest))
    assert "plan:" not in operator.follow("\n".join(ASKS))

    admin.run("tocsin job pause --schedule-only red/tick")

    def states():
        return {run["state"] for run in admin.json("tocsin run list red/tick --limit 0")}

    until("every occurrence has run", lambda: states() == {"RUN_STATE_SUCCEEDED"})
    assert [int(each["faultCount"]) for each in admin.json("tocsin job audit")] == [0, 0]
    after = set(started(workers)) - set(before)
    assert min(token for _, token in after) > max(token for _, token in before)
    recorded = {run["name"] for run in admin.json("tocsin run list red/tick --limit 0")}
    assert recorded | {pay} == {run for run, _ in started(workers)}
    assert [run for run, _ in started(workers)].count(pay) == 1
    assert admin.run("tocsin whoami --credentials leaked.cred", check=False).returncode == 6
    assert [process.poll() for process in processes] == [None, None]
