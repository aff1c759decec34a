"""Follows the manual's Kubernetes page, with the chart's pods as containers."""

import contextlib
import json
import re
import shutil

import pytest

from tests.containers.pods import Pods, control_plane
from tests.kubernetes.control_plane import until
from tests.kubernetes.releases import NODES, documented, shell
from tests.support.containers import IMAGE
from tests.support.released import PREVIOUS, extract
from tocsin_node.core.command import SCHEMA

ROLL = "deploy/kubernetes/roll.sh"


class Operator:
    def __init__(self, plane, pods, stack):
        self.plane, self.pods, self._stack = plane, pods, stack
        engine = pods.engine
        self.folder = engine.folder / "checkout"
        self.folder.mkdir()
        podman = f'exec {" ".join(engine.enter)} podman exec -i "$pod" "$@"'
        self.env = engine.env | plane.operator(self.folder, podman)

    def run(self, command, **options):
        return shell(command, self.folder, self.env, **options)

    def json(self, command):
        return json.loads(self.run(f"{command} -o json").stdout)

    def follow(self, lines):
        for line in lines:
            if "port-forward" in line:
                for port in re.findall(r"\d{4}", line):
                    self._stack.enter_context(self.pods.forwarding(int(port)))
            elif line.startswith("export"):
                for name in re.findall(r"(\w+)=", line):
                    self.env[name] = self.run(f"{line}; printenv {name}").stdout.strip()
            else:
                done = self.run(line.replace("IMAGE", IMAGE))
        return done

    def output_of(self, command):
        """Runs a shell job, and returns its run log."""
        self.run(f"tocsin job create probe --update --command '{command}'")
        run = self.json("tocsin job trigger probe --wait")
        assert run["state"] == "RUN_STATE_SUCCEEDED"
        return self.run(f"tocsin logs {run['name']}").stdout

    def names(self, component):
        pods = [each["metadata"] for each in self.plane.pods("tocsin")]
        return [p["name"] for p in pods if p["labels"]["app.kubernetes.io/component"] == component]


@pytest.fixture
def operator(engine):
    with contextlib.ExitStack() as stack:
        plane = stack.enter_context(control_plane(engine))
        pods = stack.enter_context(Pods(plane, engine).running())
        yield Operator(plane, pods, stack)
        for path in sorted(engine.folder.glob("tocsin-*.log")):
            print("---", path.name, *path.read_text().splitlines()[-15:], sep="\n")


def test_the_manual_leads_to_a_job_a_backup_and_no_second_cluster(operator):
    first = documented("cluster init prod --kubernetes")
    assert len(first) == 5
    operator.follow(first)
    until(lambda: "SUCCEEDED" in operator.run("tocsin run list -o json").stdout)
    check_the_confinement(operator)
    add_workers_and_take_backups(operator)

    # A reinstall finds its data.
    operator.run("helm -n tocsin uninstall tocsin")
    until(lambda: not operator.plane.pods("tocsin"))
    assert [operator.pods.exits[node] for node in NODES] == [[0, 0]] * 3
    operator.follow(first[1:2])
    operator.run("tocsin job get hello")

    lost = operator.pods.claim(f"data-{NODES[2]}")
    operator.follow(documented("--from-literal tocsin-c-0=--rejoin"))
    assert operator.pods.claim(f"data-{NODES[2]}") != lost
    operator.output_of("true")

    lose_every_volume(operator, first[1])
    restore(operator)
    assert "again" in operator.output_of("echo again")
    operator.run("tocsin job get hello")


def check_the_confinement(operator):
    until(lambda: not operator.plane.get("Secret", "tocsin-setup"))
    assert not operator.plane.get("ConfigMap", "tocsin-founding")
    seen = operator.output_of(
        "id -u; ls /etc/tocsin*; touch here /tmp/x; touch /opt/x || echo kept"
    )
    assert {"10001", "default.cred", "kept"} <= set(seen.split())
    assert "here" not in seen
    for worker in operator.names("worker"):
        assert "kept" not in operator.pods.log(worker)
    for node in NODES:
        files = operator.run(f"kubectl -n tocsin exec {node} -- ls /etc/tocsin").stdout.split()
        assert files == ["ca.crt", "cluster.yaml", f"{node}.crt", f"{node}.key"]
    service = "curl -fsk -H 'Host: tocsin.tocsin.svc' https://localhost:7104/login"
    operator.run(service)


def add_workers_and_take_backups(operator):
    """Copies the newest backup to monday.tocsin."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    path = "/api/v1/namespaces/tocsin/persistentvolumeclaims"
    operator.plane.call("POST", path, {"metadata": {"name": "tocsin-backups"}, "spec": claim})
    folder = operator.pods.claim("tocsin-backups")
    folder.mkdir()
    for year in (2001, 2002):
        (folder / f"backup-{year}0101T000000Z.tocsin").touch()
    values = "\n".join(documented("# values.yaml"))
    values = values.replace("claim:", "schedule: '* * * * *', keep: 2, claim:")
    (operator.folder / "values.yaml").write_text(values)
    operator.follow(documented("-f values.yaml"))
    operator.run("kubectl -n tocsin rollout status deployment/tocsin-worker-web --timeout 2m")
    operator.run("curl -fsk -H 'Host: cron.example' https://localhost:7104/login")

    until(lambda: [0] in map(operator.pods.exits.get, operator.names("backup")))
    assert not (folder / "backup-20010101T000000Z.tocsin").exists()
    _, newest = sorted(folder.glob("backup-*"))
    shutil.copy(newest, operator.folder / "monday.tocsin")


def lose_every_volume(operator, install):
    """The nodes refuse to start, also after a reinstall, and with another cluster's permission."""

    def refuse():
        operator.pods.exits.clear()
        until(lambda: all(1 in operator.pods.exits[node] for node in NODES))
        for node in NODES:
            assert "has no data, and raft.found_before" in operator.pods.log(node)
            assert not list(operator.pods.claim(f"data-{node}").iterdir())

    operator.run("helm -n tocsin uninstall tocsin; kubectl -n tocsin delete pvc --all")
    operator.run("tocsin cluster init other --kubernetes tocsin | kubectl create -f -", check=False)
    operator.run("kubectl -n tocsin delete secret tocsin-setup")
    assert operator.plane.get("ConfigMap", "tocsin-founding")
    operator.follow([f"{install.replace('--wait', '')} --set workers.default.replicas=0"])
    refuse()
    operator.run("kubectl -n tocsin delete configmap tocsin-founding")
    for node in NODES:  # kubectl can hang if it deletes several pods that are then replaced
        operator.run(f"kubectl -n tocsin delete pod {node}")
    refuse()


def restore(operator):
    *prepare, copy, first = documented("tocsin-a-0=wait")
    operator.follow(prepare)
    for node in NODES:
        line = copy.replace(NODES[0], node)
        until(lambda line=line: operator.run(line, check=False).returncode == 0)
    done = operator.run(first)
    printed = re.findall(r"on the machine of (\S+), run: (.*)", done.stdout + done.stderr)
    assert [node for node, _ in printed] == NODES[1:]
    for node, command in printed:
        operator.run(f"kubectl -n tocsin exec {node} -- {command}")
    operator.run(f"kubectl -n tocsin delete configmap tocsin-flags; {ROLL}")
    operator.run("tocsin token reactivate --suspended --yes; tocsin cluster resume --yes")
    operator.run("kubectl -n tocsin scale deployment/tocsin-worker-default --replicas 1")


def test_a_rollback_across_releases_works_only_while_the_schema_is_held(operator):
    def status():
        done = operator.run(
            'curl -fsk -H "Authorization: Bearer $(cat prod/monitor.token)" '
            "https://localhost:7103/metrics"
        )
        return int(re.search(r"(?m)^tocsin_schema (\d+)", done.stdout)[1])

    def images():
        return {operator.plane.get("Pod", n)["spec"]["containers"][0]["image"] for n in NODES}

    old, engine = f"localhost/tocsin:{PREVIOUS}", operator.pods.engine
    (engine.folder / "old").mkdir()
    extract(engine.folder / "old", PREVIOUS.commit)
    (engine.folder / "old/Dockerfile").write_text(
        f"FROM {IMAGE}\nUSER 0\nCOPY . /old\nRUN python3 -m compileall -q /old\n"
        "ENV PYTHONPATH=/old/client:/old/node\nUSER 10001\n"
    )
    engine.run(f"podman build --pull=never --isolation chroot --tag {old} old")
    init, install, forward, *rest = documented("cluster init prod --kubernetes")
    # Only that release writes a cluster file that its nodes accept.
    init = f"PYTHONPATH={engine.folder}/old/client:{engine.folder}/old/node {init}"
    install += f" --set nodes.image={old},workers.default.replicas=1"
    operator.follow([init, install, f"{forward} 7103", *rest])
    upgrade = documented("holdSchema=")
    rollback = [line.replace("REVISION", "1") for line in documented("helm rollback")]

    operator.follow(upgrade)
    assert (images(), status()) == ({IMAGE}, PREVIOUS.schema)
    operator.follow(rollback)
    assert (images(), status()) == ({old}, PREVIOUS.schema)
    operator.output_of("true")

    operator.follow(upgrade)
    operator.run("tocsin cluster upgrade finalize --yes")
    done = operator.run(rollback[0], check=False)
    assert done.returncode == 1
    refusal = f"uses schema {SCHEMA}, and this image reads at most {PREVIOUS.schema}"
    assert any(refusal in operator.pods.log(name) for name in operator.names("check-schema"))
    operator.run(ROLL)
    assert (images(), status()) == ({IMAGE}, SCHEMA)
    operator.output_of("true")
