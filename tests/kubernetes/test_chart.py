"""The Helm chart, rendered and on a real API server. tests/containers runs its pods."""

import base64
import contextlib
import importlib.metadata
import json
import subprocess

import kubernetes_validate
import pytest
import yaml

from tests.kubernetes.control_plane import PROGRAMS, ROOT, until
from tests.kubernetes.releases import CHART, NODES, ChartPlane, StatusKeeper, documented, shell

EVERYTHING = {
    "nodes": {"count": 5, "shardPorts": [7112], "spread": "preferred"},
    "workers": {"web": {"args": ["http"], "drainSeconds": 60, "credential": {"secret": "web"}}},
    "backup": {"enabled": True, "claim": "backups"},
    "ingress": {"enabled": True, "host": "cron.example", "tlsSecret": "cron"},
    "serviceMonitor": {"enabled": True},
    "alertRules": {"enabled": True},
}
IMAGES = "jsonpath='{.items[*].spec.template.spec.containers[0].image}'"


@pytest.fixture(scope="module")
def helm(tmp_path_factory):
    if not (PROGRAMS / "helm").exists():
        pytest.skip("helm is not installed; use make test-kubernetes")
    env = {"HOME": str(tmp_path_factory.mktemp("helm"))}

    def run(*words, values):
        command = [PROGRAMS / "helm", *words, CHART, "--namespace=tocsin", "--values=-"]
        text = json.dumps({"image": "tocsin", **values})
        return subprocess.run(
            command, input=text, env=env, capture_output=True, text=True, check=False
        )

    return run


@pytest.fixture(scope="module")
def render(helm):
    def run(**values):
        done = helm("template", values=values)
        assert done.returncode == 0, done.stderr
        return by_name(done.stdout)

    return run


def by_name(text):
    items = filter(None, yaml.safe_load_all(text))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in items}


def pod_of(item):
    spec = item.get("spec", {})
    return spec.get("jobTemplate", item).get("spec", {}).get("template", {}).get("spec")


def env_of(pod):
    return {each["name"]: each.get("value", each) for each in pod["containers"][0]["env"]}


def mounted(pod):
    """Each mounted key, with its Secret. A Secret that is mounted whole raises KeyError."""
    sources = [each for v in pod["volumes"] for each in v.get("projected", {}).get("sources", [v])]
    secrets = [each["secret"] for each in sources if "secret" in each]
    return {(s.get("name") or s["secretName"], i["key"]) for s in secrets for i in s["items"]}


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "everything"])
def test_the_chart_passes_lint_and_matches_the_schemas(helm, render, values):
    done = helm("lint", "--strict", values=values)
    assert done.returncode == 0, done.stdout
    for item in render(**values).values():
        if not item["apiVersion"].startswith("monitoring"):
            kubernetes_validate.validate(item, "1.34", strict=True)
    described = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert described["appVersion"] == importlib.metadata.version("tocsin")


def test_each_pod_gets_only_its_own_keys(render):
    items = render(**EVERYTHING)
    assert not [name for name in items if name.startswith("Secret/")]
    (setup,) = [name for name in items if name.startswith("Job/tocsin-setup")]
    nodes = {
        f"StatefulSet/tocsin-{n}": {
            ("tocsin-cluster", "cluster.yaml"),
            *((f"tocsin-{n}-0", key) for key in ("ca.crt", "tls.crt", "tls.key")),
        }
        for n in "abcde"
    }
    ca = ("tocsin-monitor", "ca.crt")
    pods = {name: pod for name, item in items.items() if (pod := pod_of(item))}
    assert {name: mounted(pod) for name, pod in pods.items()} == {
        **nodes,
        "Deployment/tocsin-worker-default": {("tocsin-worker", "default.cred")},
        "Deployment/tocsin-worker-web": {("web", "default.cred")},
        "CronJob/tocsin-backup": {("tocsin-backup", "backup.cred")},
        "Job/tocsin-check-schema": {ca, ("tocsin-monitor", "token")},
        setup: {ca, ("tocsin-setup", "admin.cred"), ("tocsin-setup", "access.yaml")},
    }
    assert [n for n, pod in pods.items() if pod.get("automountServiceAccountToken", 1)] == [setup]


def test_existing_secrets_can_have_any_name(render):
    items = render(secrets={"cluster": "file", "nodes": ["x", "y", "z"], "monitor": "m"})
    assert {name for name, _ in mounted(pod_of(items["StatefulSet/tocsin-b"]))} == {"file", "y"}
    assert {name for name, _ in mounted(pod_of(items["Job/tocsin-check-schema"]))} == {"m"}


def group(**values):
    return {"workers": {"default": values}}


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"image": ""}, "image is required"),
        ({"nodes": {"count": 4}}, "/nodes/count"),
        ({"nodes": {"replicas": 5}}, "replicas"),
        ({"nodes": {"count": 5}, "secrets": {"nodes": ["a", "b", "c"]}}, "one Secret for each"),
        ({"secrets": {"nodes": ["a", "a", "c"]}}, "/secrets/nodes"),
        ({"holdSchema": "eight"}, "/holdSchema"),
        ({"holdSchema": 12}, "/holdSchema"),
        ({"workers": {"Bad_Name": {}}}, "Bad_Name"),
        (group(drainSecond=5), "drainSecond"),
        (group(probeGraceSeconds=0), "probeGraceSeconds"),
        (group(drainSeconds=0), "drainSeconds"),
        (group(credential={"secret": "tocsin-setup"}), "must not use the Secret tocsin-setup"),
        (group(credential={"secret": "own", "key": "admin.cred"}), "must not use admin.cred"),
        (group(envFrom=[{"secretRef": {"name": "tocsin-b-0"}}]), "must not use the Secret"),
        ({"backup": {"enabled": True}}, "backup.claim is required"),
        ({"backup": {"enabled": True, "credential": {"secret": "tocsin-setup"}}}, "must not use"),
        ({"backup": {"keep": 0}}, "/backup/keep"),
        ({"ingress": {"enabled": True}}, "ingress.host is required"),
    ],
)
def test_wrong_values_are_refused(helm, values, error):
    done = helm("template", values=values)
    assert (done.returncode, error in done.stderr) == (1, True), done.stderr


def test_a_group_overrides_the_defaults_and_its_grace_period_follows_its_drain(render):
    groups = {"default": None, "a": {"replicas": 0, "drainSeconds": 25, "echoOutput": True}}
    groups["b"] = {"replicas": "auto", "readOnlyRootFilesystem": False}
    items = render(workers=groups)
    a, b = (item for item in items.values() if item["kind"] == "Deployment")
    assert (a["spec"]["replicas"], "replicas" in b["spec"]) == (0, False)
    scratch = ",".join(each["name"] for each in pod_of(a)["volumes"] if "emptyDir" in each)
    assert a["spec"]["template"]["metadata"]["annotations"] == {
        "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes": scratch
    }
    a, b = pod_of(a), pod_of(b)
    assert (env_of(a)["TOCSIN_DRAIN_TIMEOUT"], a["terminationGracePeriodSeconds"]) == ("25s", 55)
    assert [env_of(each).get("TOCSIN_ECHO_OUTPUT") for each in (a, b)] == ["true", None]
    assert not b["containers"][0]["securityContext"]["readOnlyRootFilesystem"]


@pytest.mark.parametrize(
    ("values", "seconds"), [({}, 60), ({"probeGraceSeconds": 900}, 900), ({"drainSeconds": 5}, 35)]
)
def test_a_failed_probe_has_its_own_grace_period(render, values, seconds):
    pod = pod_of(render(workers={"default": values})["Deployment/tocsin-worker-default"])
    for probe in "startupProbe", "livenessProbe":
        assert pod["containers"][0][probe]["terminationGracePeriodSeconds"] == seconds


@pytest.mark.parametrize(
    ("claim", "size"), [("20Gi", "20480MiB"), ("1.5Ti", "1572864MiB"), ("5G", "4768MiB")]
)
def test_the_nodes_know_the_size_of_their_claim(render, claim, size):
    pod = pod_of(render(nodes={"storage": {"size": claim}})["StatefulSet/tocsin-a"])
    assert env_of(pod)["TOCSIN_VOLUME_SIZE"] == size


def test_the_examples_of_the_manual_render(render):
    values = yaml.safe_load("\n".join(documented("# values.yaml")))
    assert {"Deployment/tocsin-worker-web", "Ingress/tocsin"} <= render(**values).keys()


def test_the_paging_rules_are_optional(render):
    name = "PrometheusRule/tocsin-paging"
    rules = yaml.safe_load((ROOT / "deploy/prometheus/paging.yml").read_text())
    assert render(alertRules={"paging": True})[name]["spec"] == rules
    assert name not in render(alertRules={"enabled": True})


def test_monitoring_covers_every_shard_with_the_shipped_rules(render):
    items = render(**EVERYTHING)
    rules = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yml").read_text())
    assert items["PrometheusRule/tocsin"]["spec"] == rules
    monitor = items["ServiceMonitor/tocsin"]["spec"]
    ports = {
        port["name"]: port["port"]
        for item in items.values()
        if item["kind"] == "Service"
        and item["metadata"]["labels"].items() >= monitor["selector"]["matchLabels"].items()
        and item["spec"]["publishNotReadyAddresses"]
        for port in item["spec"]["ports"]
    }
    assert [ports[each["port"]] for each in monitor["endpoints"]] == [7103, 7113]


def test_argo_cd_may_not_prune_a_node(render):
    nodes = [each["metadata"] for each in render().values() if each["kind"] == "StatefulSet"]
    options = [each["annotations"]["argocd.argoproj.io/sync-options"] for each in nodes]
    assert options == ["Prune=false"] * 3


def test_the_chart_agrees_with_the_plain_manifests(render):
    def same(ours, theirs, keys):
        assert [ours[key] for key in keys.split()] == [theirs[key] for key in keys.split()]

    def manifests(name):
        return by_name((ROOT / "deploy" / name).read_text())

    chart, plain = render(), manifests("kubernetes/nodes.yaml")
    for name in ("Service/nodes", "Service/tocsin"):
        assert chart[name]["spec"] == plain[name]["spec"]
    budget = chart["PodDisruptionBudget/tocsin"]["spec"]
    theirs = plain["PodDisruptionBudget/tocsin"]["spec"]
    assert budget == {"minAvailable": 3 - theirs["maxUnavailable"], "selector": theirs["selector"]}
    probes = "ports startupProbe livenessProbe readinessProbe"

    ours, theirs = chart["StatefulSet/tocsin-a"], plain["StatefulSet/tocsin"]
    same(ours["spec"], theirs["spec"], "serviceName updateStrategy volumeClaimTemplates")
    ours, theirs = pod_of(ours), pod_of(theirs)
    same(ours, theirs, "automountServiceAccountToken enableServiceLinks securityContext")
    assert (
        ours["affinity"]["podAntiAffinity"].items() >= theirs["affinity"]["podAntiAffinity"].items()
    )
    assert env_of(ours).items() >= env_of(theirs).items()
    (ours,), (theirs,) = ours["containers"], theirs["containers"]
    same(ours, theirs, f"name command {probes} resources securityContext volumeMounts")
    assert all(line in ours["args"][0] for line in theirs["args"][0].partition("`")[0].split("; "))

    ours = chart["Deployment/tocsin-worker-default"]
    for folder in ("kubernetes", "kubernetes-worker"):
        *_, theirs = manifests(f"{folder}/worker.yaml").values()
        same(*(each["spec"]["template"]["metadata"] for each in (ours, theirs)), "annotations")
        a, b = pod_of(ours), pod_of(theirs)
        same(a, b, "enableServiceLinks terminationGracePeriodSeconds")
        same(env_of(a), env_of(b), "POD_IP TOCSIN_HEALTH_PORT TOCSIN_DRAIN_TIMEOUT")
        same(a["containers"][0], b["containers"][0], f"{probes} resources")


class Pods(StatusKeeper):
    """A pod of the image "broken" is never ready, and the check of `unreadable` fails."""

    unreadable = None

    def observe(self, pod):
        phase, state, is_ready = super().observe(pod)
        (own,) = pod["spec"]["containers"]
        if (own["name"], own["image"]) == ("check", self.unreadable):
            return "Failed", {"terminated": {"exitCode": 1}}, False
        return phase, state, is_ready and own["image"] != "broken"


@pytest.fixture(scope="module")
def chart_plane(tmp_path_factory):
    plane = ChartPlane(tmp_path_factory.mktemp("chart"))
    with contextlib.ExitStack() as stack:
        stack.callback(plane.stop)
        plane.start()
        yield plane


@pytest.fixture
def operator(chart_plane, tmp_path):
    """Runs shell commands. roll.sh finds a shard up if its pod is ready, and hardly pauses."""
    ready = """-o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'"""
    probe = f'kubectl -n "$NAMESPACE" get pod "$pod" {ready} | grep -q True'
    probe += " && echo 0 up || echo 0 down"
    env = chart_plane.operator(tmp_path, probe) | {"NAMESPACE": "tocsin"}
    (tmp_path / "bin/sleep").write_text("#!/bin/sh\nexec /bin/sleep 0.2\n")
    (tmp_path / "bin/sleep").chmod(0o755)
    return lambda command, **options: shell(command, tmp_path, env, **options)


def images(plane, namespace="tocsin"):
    return [plane.get("Pod", n, namespace)["spec"]["containers"][0]["image"] for n in NODES]


def test_the_chart_installs_upgrades_and_rolls_back(chart_plane, operator):
    def uids():
        return [chart_plane.get("Pod", name)["metadata"]["uid"] for name in NODES]

    def held():
        return {
            env_of(chart_plane.get("Pod", n)["spec"])["TOCSIN_HOLD_SCHEMA"] == "13" for n in NODES
        }

    init, install, *_ = documented("helm install tocsin deploy/helm/tocsin -n tocsin --set image")
    upgrade, roll = documented("holdSchema=")
    rollback = documented("helm rollback")[0].replace("REVISION", "1")
    with Pods(chart_plane).running() as pods:
        operator(init)
        operator(install.replace("IMAGE", "old"))
        first = uids()
        operator(upgrade.replace("IMAGE", "new"))
        assert (uids(), held()) == (first, {False})
        operator(roll)
        assert (images(chart_plane), held()) == (["new"] * 3, {True})

        pods.unreadable = "old"
        assert "tocsin-check-schema" in operator(rollback, check=False).stderr
        assert operator(f"kubectl -n tocsin get sts -o {IMAGES}").stdout == "new new new"
        pods.unreadable = None
        second = uids()
        operator(rollback)
        assert uids() == second
        operator(roll)
        assert (images(chart_plane), held()) == (["old"] * 3, {False})


def test_a_bad_change_takes_down_one_node_at_most(chart_plane, operator):
    helm = "helm -n five upgrade --install tocsin deploy/helm/tocsin --set image=good"
    names = [f"tocsin-{n}-0" for n in "abcde"]

    def found(kind, prefix=""):
        return [chart_plane.get(kind, prefix + name, "five") for name in names]

    with Pods(chart_plane, "five").running():
        operator("tocsin cluster init prod --kubernetes five --nodes 5 | kubectl create -f -")
        assert "set nodes.count=5" in operator(helm, check=False).stderr
        options = "backup.enabled=true,backup.claim=b,ingress.enabled=true,ingress.host=a.example"
        operator(f"{helm},nodes.count=5,{options} --wait")
        assert "set nodes.count=5" in operator(f"{helm},nodes.count=3", check=False).stderr

        operator(f"{helm},nodes.count=5,nodes.image=broken")
        done = operator("NAMESPACE=five TRIES=10 deploy/kubernetes/roll.sh", check=False)
        assert (done.returncode, done.stdout) == (1, "tocsin-e-0 is up to date\n")
        *good, _ = found("Pod")
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": names[0]}}
        path = f"/api/v1/namespaces/five/pods/{names[0]}/eviction"
        assert chart_plane.request("POST", path, eviction)[0] == 429
        operator("helm -n five rollback tocsin; NAMESPACE=five deploy/kubernetes/roll.sh")
        assert found("Pod")[:4] == good
        assert found("Pod")[4]["spec"]["containers"][0]["image"] == "good"

        operator("helm -n five uninstall tocsin")
        until(lambda: not any(found("Pod")))
        for claim in found("PersistentVolumeClaim", "data-"):
            assert "deletionTimestamp" not in claim["metadata"]


def test_renewed_certificates_reach_the_secrets(chart_plane, operator, tmp_path):
    def stored():
        data = chart_plane.get("Secret", NODES[1], "renewed")["data"]
        return base64.b64decode(data["tls.crt"])

    operator("tocsin cluster init prod --kubernetes renewed | kubectl create -f -")
    before = stored()
    operator("kubectl -n renewed delete configmap/tocsin-founding secret/tocsin-setup")
    operator("\n".join(documented("certs renew")))
    assert before != stored() == (tmp_path / f"prod/{NODES[1]}/certs/{NODES[1]}.crt").read_bytes()
    assert not chart_plane.get("ConfigMap", "tocsin-founding", "renewed")
    assert not chart_plane.get("Secret", "tocsin-setup", "renewed")
