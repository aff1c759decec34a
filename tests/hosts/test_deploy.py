"""Follows the deployment pages, with the start commands of deploy/ as plain processes on hosts."""

import json
import re
import shlex
import shutil

import pytest
import yaml

from tests.docs.pages import ROOT, block
from tests.support.hosts import PATIENCE_S, healthy_leader, until
from tests.support.programs import require

DEPLOY = ROOT / "deploy"
NODES = {"n1": "a.example", "n2": "b.example", "n3": "c.example"}
ENTRYPOINT = json.loads(re.search(r"ENTRYPOINT (.*)", (DEPLOY / "Dockerfile").read_text())[1])


@pytest.fixture
def client(network):
    for program in ("curl", "tini", "prometheus"):
        require(program)
    return network.add("client.example")


def relocated(host, text):
    """Moves absolute paths into the host's home folder."""
    return re.sub(
        r"/(etc|var/lib)/tocsin", rf"{host.home}\g<0>", text.replace("/opt/tocsin/bin/", "")
    )


def mount(source, host, target):
    shutil.copytree(source, relocated(host, target))


def follow(client, tool, page="containers.md", part=None):
    """Runs the documented steps, and yields those of `tool` for the caller to stand in for."""
    for line in block(f"operations/{page}", part or tool).splitlines():
        if line.startswith(tool):
            yield line
        elif export := re.match(r"export (\w+)", line):
            client.env[export[1]] = client.run(f"{line}\nprintenv {export[1]}").stdout.strip()
        else:
            client.run(line)


def forward_ports(client, nodes, targets):
    """Forwards ports from the loopback of the client, and blocks the nodes that are no target."""
    text = "defaults\n maxconn 100\n timeout connect 5s\n timeout client 5m\n timeout server 5m\n"
    for port, target in targets.items():
        text += f"listen p{port}\n bind 127.0.0.1:{port}\n server node {target}\n"
    (client.home / "forward.cfg").write_text(text)
    client.start("haproxy -db -f forward.cfg")
    client.block(node for node in nodes if node.name not in text)


def until_succeeds(host, command):
    until(command, lambda: host.run(command, check=False).returncode == 0)


def run_a_job(client):
    client.run("tocsin job create hello --every 1s --command 'echo hi'")
    assert client.json("tocsin job trigger hello --wait")["state"] == "RUN_STATE_SUCCEEDED"


def stop(processes):
    for process in processes:
        process.terminate()
    assert [process.wait(PATIENCE_S) for process in processes] == [0] * len(processes)


def unit(kind, instance, host):
    text = (DEPLOY / f"systemd/tocsin-{kind}@.service").read_text().replace("%i", instance)
    return dict(re.findall(r"(?m)^(\w+)=(.*)", relocated(host, text)))


def test_the_systemd_commands_and_prometheus(network, client):
    client.run("tocsin cluster init prod " + " ".join(map("=".join, NODES.items())))
    client.env["TOCSIN_CREDENTIALS"] = "prod/admin.cred"
    nodes = []
    for node_id, name in NODES.items():
        host = network.add(name)
        mount(client.home / "prod" / node_id, host, "/etc/tocsin")
        nodes.append(host.start(unit("node", node_id, host)["ExecStart"]))
    healthy_leader(client)
    shutil.copytree(DEPLOY / "prometheus", client.home / "deploy/prometheus")
    config = client.home / "deploy/prometheus/prometheus.yml"
    config.write_text(config.read_text().replace("15s", "1s"))
    *setup, prometheus = block("operations/monitoring.md", "--config.file").splitlines()
    client.run("\n".join(setup))
    client.start(f"{prometheus} --storage.tsdb.path=tsdb")

    client.run("mkdir out; tocsin token create w --role worker:default --file out/default.cred")
    host = network.add("worker.example")
    mount(client.home / "out", host, "/etc/tocsin-worker")
    worker = host.start(unit("worker", "default", host)["ExecStart"])
    client.run("tocsin cluster backup first.tocsin")
    run_a_job(client)
    check_queries(client)
    stop([worker])
    stop(nodes[1:])
    until("the alert starts", lambda: query(client, 'ALERTS{alertname="TocsinNoLeader"}'))

    unconfigured = unit("node", "n1", client)
    code = client.run(unconfigured["ExecStart"], check=False).returncode
    assert str(code) in unconfigured["RestartPreventExitStatus"].split()


def query(client, expression):
    data = shlex.quote(f"query={expression}")
    answer = client.run(f"curl -fsS localhost:9090/api/v1/query --data-urlencode {data}")
    return json.loads(answer.stdout)["data"]["result"]


def check_queries(client):
    until_succeeds(client, "curl -f localhost:9090/-/ready")
    until("all nodes are scraped", lambda: query(client, "sum(up) == 3"))
    dashboard = json.loads((DEPLOY / "grafana/tocsin.json").read_text())
    panels = [
        target["expr"].replace("$job", "tocsin").replace("$__rate_interval", "1m")
        for panel in dashboard["panels"]
        for target in panel["targets"]
    ]
    (group,) = yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())["groups"]
    alerts = [rule["expr"] for rule in group["rules"]]
    variables = [variable["query"] for variable in dashboard["templating"]["list"]]
    for expression in panels:
        until(expression, lambda expression=expression: query(client, expression))
    for expression in panels + alerts + variables:
        grouped = re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", expression)))
        for selector in re.findall(r"\b(?:tocsin_\w+|up)(?:\{.*?\})?", expression):
            if "shard" in selector:  # only a sharded cluster has such series
                continue
            series = until(selector, lambda selector=selector: query(client, selector))
            # The queries group by shard too, a label that only a sharded cluster has.
            labels = series[0]["metric"].keys()
            assert labels >= set(grouped) - {"shard"}, expression
            assert "shard" not in labels, expression
    until("no alert holds", lambda: not any(query(client, alert) for alert in alerts))
    print(f"{len(panels)} dashboard queries, {len(alerts)} alerts")


def start_pod(host, workload, secrets):
    pod = workload["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    paths = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    for volume in pod["volumes"]:
        if "secret" in volume:
            # The kubelet's layout: group-readable files behind symbolic links.
            path = relocated(host, paths[volume["name"]])
            files, mode = secrets[volume["secret"]["secretName"]], volume["secret"]["defaultMode"]
            host.run(
                f"mkdir -p {path}/..data; cd {path}; "
                f"install -m {mode:o} {files} ..data; ln -sf ..data/* ."
            )
    for variable in container.get("env", ()):
        value = variable.get("value", host.name.split(".")[0]).replace("$(POD_IP)", host.address)
        host.env[variable["name"]] = relocated(host, value)
    return host.start(
        relocated(host, shlex.join(container.get("command", ENTRYPOINT) + container["args"]))
    )


def test_the_kubernetes_commands(network, client):
    *_, stateful = yaml.safe_load_all((DEPLOY / "kubernetes/nodes.yaml").read_text())
    spec = stateful["spec"]
    pods = [
        network.add(
            f"{stateful['metadata']['name']}-{n}.{spec['serviceName']}.tocsin.svc.cluster.local"
        )
        for n in range(spec["replicas"])
    ]

    def until_probe(pod, kind, status, workload=stateful):
        (container,) = workload["spec"]["template"]["spec"]["containers"]
        get = container[f"{kind}Probe"]["httpGet"]
        (port,) = [p["containerPort"] for p in container["ports"] if p["name"] == get["port"]]
        url = f"{get.get('scheme', 'http')}://{pod.address}:{port}{get['path']}"
        until_succeeds(pod, f"curl -ks -w '%{{http_code}}' {url} | grep -x {status}")

    secrets, nodes = {}, []
    for line in follow(client, "kubectl", "kubernetes.md", "apply -k kubernetes"):
        if secret := re.search(r"generic (\S+) --from-file (\S+)", line):
            path = client.home / secret[2]
            secrets[secret[1]] = path / "*" if path.is_dir() else path
        elif "apply" in line:
            nodes.append(start_pod(pods[0], stateful, secrets))
            for kind, status in (("startup", 200), ("liveness", 200), ("readiness", 503)):
                until_probe(pods[0], kind, status)
            nodes += [start_pod(pod, stateful, secrets) for pod in pods[1:]]
        elif " wait " in line:
            for pod in pods:
                until_probe(pod, "readiness", 200)
            service = f"-H 'Host: tocsin.tocsin.svc:7104' https://{pods[0].address}:7104/login"
            until_succeeds(pods[0], f"curl -fk {service}")
        elif "port-forward" in line:
            forward_ports(client, pods, {7102: f"{pods[0].name}:7102"})
    deployment = yaml.safe_load((DEPLOY / "kubernetes/worker.yaml").read_text())
    worker = start_pod(host := network.add("worker"), deployment, secrets)
    for kind in ("startup", "liveness", "readiness"):
        until_probe(host, kind, 200, deployment)
    run_a_job(client)
    stop([worker, nodes[2]])

    pods[2].run("rm -r var; mkdir etc/tocsin-flags; echo --rejoin > etc/tocsin-flags/tocsin-2")
    start_pod(pods[2], stateful, secrets)
    until_probe(pods[2], "readiness", 200)
