"""Moving CronJobs to Tocsin and back, with the real CronJob controller, kubectl and Helm."""

import concurrent.futures
import contextlib
import json
import math
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from tests.docs.pages import block
from tests.kubernetes.control_plane import PATIENCE_S, PROGRAMS, until
from tests.support.cluster import running
from tests.support.cron_jobs import cron_job
from tocsin import Client

HANDOVER = "imported/.handover/kubernetes"
WORKER = "tocsin-cronjob-worker"
NAMESPACES = [f"team-{index:02}" for index in range(20)]
ACCOUNTS = {"a": "default", "b": "default", "c": "default", "d": "ops", "e": "ops"}  # by CronJob
CRON_JOBS = [(namespace, name) for namespace in NAMESPACES for name in ACCOUNTS]
# Only these have a time after the way back. Under Forbid, a slow machine would merge two times.
OVERLAPPING = ("a", "e")
SCRIPT_PATIENCE_S = 900


class Operator:
    """A shell with the credentials of both clusters, and no other kubeconfig."""

    def __init__(self, plane, scratch, folder):
        self.plane, self.scratch, self.folder = plane, scratch, folder
        self.environment = {
            **{k: v for k, v in scratch.client_environment().items() if k.startswith("TOCSIN_")},
            "PATH": f"{PROGRAMS}:{Path(sys.executable).parent}:/usr/bin:/bin",
            "HOME": str(folder),
            "KUBECONFIG": str(plane.kubeconfig("operator", plane.admin_token)),
        }

    def try_(self, script, **variables):
        return subprocess.run(
            ["sh", "-ec", script],
            cwd=self.folder,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SCRIPT_PATIENCE_S,
            check=False,
        )

    def run(self, script, **variables):
        done = self.try_(script, **variables)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def check(self, options=""):
        """The number of jobs with each result."""
        done = self.try_(f"tocsin import check -o json {options}")
        assert done.returncode in (0, 9), done.stderr
        return Counter(job["result"] for job in json.loads(done.stdout)["jobs"])

    def start_worker(self, folder):
        """Follows the steps in worker.yaml, and runs what its Deployment would."""
        path = self.folder / folder / "worker.yaml"
        self.run("\n".join(re.findall(r"(?m)^# {6,}(.*)", path.read_text())))
        self.run(f"kubectl apply -f {path}")
        live = json.loads(self.run(f"kubectl -n tocsin get deployment,configmap {WORKER} -o json"))
        deployment, config = live["items"]
        (self.folder / "queues.yaml").write_text(config["data"]["queues.yaml"])
        pod = deployment["spec"]["template"]["spec"]
        token = self.plane.token("tocsin", pod["serviceAccountName"])
        kubeconfig = self.plane.kubeconfig("imported", token)
        words = [
            re.sub(r"/etc/[a-z-]+", str(self.folder), word)
            for word in pod["containers"][0]["args"]
            if word != "--in-cluster"
        ]
        # A hundred attempts at once would overload a control plane that shares the test's cores.
        words += [f"--kubeconfig={kubeconfig}", "--slots=10"]
        self.scratch.start("worker", ["-m", "tocsin", *words])


@pytest.fixture
def operator(plane, tmp_path):
    with running(tmp_path / "cluster", 1, secured=True) as cluster:
        operator = Operator(plane, cluster.scratch, tmp_path)
        until(lambda: operator.try_("tocsin job list").returncode == 0)
        yield operator
    operator.run(f"kubectl -n tocsin delete secret,deployment {WORKER} --ignore-not-found")


@pytest.fixture
def client(operator):
    with Client(str(operator.scratch.config), credentials=operator.scratch.credentials) as client:
        yield client


def create_namespace(plane, name, accounts=()):
    plane.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
    for account in accounts:
        metadata = {"name": account, "namespace": name}
        plane.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata})


def cron_jobs_path(namespace):
    return f"/apis/batch/v1/namespaces/{namespace}/cronjobs"


def instant(seconds):
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def until_none(remaining):
    """Waits until a count is zero, however long that takes while it keeps falling."""
    least, deadline = math.inf, math.inf
    while (count := remaining()) > 0:
        if count < least:
            least, deadline = count, time.monotonic() + PATIENCE_S
        assert time.monotonic() < deadline, f"{count} remain"
        time.sleep(1)


@contextlib.contextmanager
def finishing_pods(plane, kubelet):
    """Lets every pod succeed. Yields a function that lists those seen so far."""
    seen, stopping = [], threading.Event()

    def serve():
        while not stopping.wait(0.5):
            query = "labelSelector=cron-job&fieldSelector=spec.nodeName%3D"
            for pod in plane.call("GET", f"/api/v1/pods?{query}")["items"]:
                kubelet.exit(kubelet.bind(pod))
                seen.append(start_of(pod))

    def starts():
        assert not serving.done(), serving.exception()
        return list(seen)

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        serving = pool.submit(serve)
        try:
            yield starts
        finally:
            stopping.set()


def start_of(pod):
    """The pod's namespace, CronJob, account and nominal time, and the scheduler that ran it."""
    labels, spec = pod["metadata"]["labels"], pod["spec"]
    variables = {each["name"]: each.get("value") for each in spec["containers"][0].get("env", ())}
    if nominal := variables.get("TOCSIN_NOMINAL_TIME"):
        when, scheduler = datetime.fromisoformat(nominal).timestamp(), "tocsin"
    else:  # The controller ends a Job's name with its time in minutes.
        when, scheduler = int(labels["job-name"].rpartition("-")[2]) * 60, "kubernetes"
    where = (pod["metadata"]["namespace"], labels["cron-job"], spec["serviceAccountName"])
    return (*where, instant(when)), scheduler


def times_of(namespace, name, minute):
    """The handover is just after `minute`, and Tocsin runs the next minute of every CronJob."""
    times = [minute - 300, minute + 60]
    if namespace in NAMESPACES[-2:]:  # The stop script must wait for this time.
        times.append(minute)
    if name in OVERLAPPING:  # The others would repeat Tocsin's time when they are resumed.
        times.append(minute + 120)
    return times


def create_cron_jobs(plane, minute):
    for namespace, name in CRON_JOBS:
        minutes = sorted(each // 60 % 60 for each in times_of(namespace, name, minute))
        item = cron_job(
            name,
            namespace,
            ACCOUNTS[name],
            schedule=f"{','.join(map(str, minutes))} * * * *",
            concurrencyPolicy="Allow" if name in OVERLAPPING else "Forbid",
        )
        labels = {"labels": {"cron-job": f"{namespace}.{name}"}}
        item["metadata"] |= labels
        item["spec"]["jobTemplate"]["spec"]["template"]["metadata"] = labels
        plane.create(item)
        # The controller starts the first time at once, as one that it missed.
        status = {"status": {"lastScheduleTime": instant(minute - 360)}}
        plane.call("PATCH", f"{cron_jobs_path(namespace)}/{name}/status", status)


def remove_cron_jobs(plane):
    for namespace in NAMESPACES:
        plane.call("DELETE", cron_jobs_path(namespace))
    for namespace in NAMESPACES:
        plane.clear(namespace)


def hand_over(operator, starts, minute):
    """False if this machine was too slow to finish in time."""
    create_cron_jobs(operator.plane, minute)
    operator.run("kubectl get cronjobs -A -l cron-job -o yaml >all.yaml")
    done = operator.try_(f"tocsin import kubernetes all.yaml --start {instant(minute + 30)}")
    if time.time() >= minute:
        return False
    assert "60 same, 40 different, 0 refused" in done.stdout, done.stdout + done.stderr
    queues = [f"kubernetes.{each}{account}" for each in NAMESPACES for account in ("", "_ops")]
    operator.run(f"tocsin access grant default --queue {' --queue '.join(queues)}")
    operator.run("tocsin job apply -f imported")
    assert operator.check() == {"both": 100}
    until_none(lambda: 100 - len(starts()))
    done = operator.try_(f"sh {HANDOVER}/stop.sh")
    if done.returncode and time.time() >= minute + 30:
        print(done.stderr)
        return False
    assert done.returncode == 0, done.stderr
    return True


def test_100_cron_jobs_are_handed_over_and_back(plane, kubelet, operator, client, request):
    request.addfinalizer(lambda: remove_cron_jobs(plane))
    began = time.monotonic()
    for namespace in NAMESPACES:
        create_namespace(plane, namespace, ["ops"])
    operator.run("tocsin job list")
    lead_s = 5 + 6 * (time.monotonic() - began)  # This machine's speed decides the schedules.
    for factor in (1, 4):
        minute = math.ceil((time.time() + factor * lead_s) / 60) * 60
        print(f"the handover is at {instant(minute + 30)}; it is {instant(time.time())}")
        with finishing_pods(plane, kubelet) as starts:
            if hand_over(operator, starts, minute):
                serve_and_go_back(operator, client, starts, minute)
                return
        remove_cron_jobs(plane)
        for job in list(client.list_jobs()):
            client.delete_job(job.name, cancel_active_runs=True)
        operator.run("rm -rf imported")
    pytest.fail("the handover was late twice")


def serve_and_go_back(operator, client, starts, minute):
    def ran(scheduler):
        return Counter(start[-1] for start, by in starts() if by == scheduler)

    assert operator.check() == {"neither": 100}  # There is no worker yet.
    operator.start_worker(HANDOVER)
    until(lambda: operator.check() == {"ok": 100})
    time.sleep(max(0, minute + 60 - time.time()))
    # The runs exist from here on, and start even after their jobs are paused.
    until_none(lambda: sum(job.mark_time.timestamp() < minute + 60 for job in client.list_jobs()))

    # The first try pauses the jobs but cannot resume the CronJobs, and a time passes meanwhile.
    expired = operator.plane.kubeconfig("expired", "expired")
    assert operator.try_(f"sh {HANDOVER}/back.sh", KUBECONFIG=str(expired)).returncode == 1
    assert operator.check("--back") == {"neither": 100}
    time.sleep(max(0, minute + 121 - time.time()))
    operator.run(f"sh {HANDOVER}/back.sh")
    assert operator.check("--back") == {"ok": 100}

    expected = Counter(
        (namespace, f"{namespace}.{name}", ACCOUNTS[name], instant(each))
        for namespace, name in CRON_JOBS
        for each in times_of(namespace, name, minute)
    )
    until_none(lambda: len(set(expected) - {start for start, _ in starts()}))
    until_none(lambda: sum(job.active_run_count for job in client.list_jobs()))
    until_none(
        lambda: sum("completionTime" not in job["status"] for job in operator.plane.jobs(None))
    )
    assert Counter(start for start, _ in starts()) == expected
    assert ran("kubernetes")[instant(minute)] == 10
    assert ran("tocsin")[instant(minute + 60)] == 100
    assert {job.last_run_state.name for job in client.list_jobs()} == {"SUCCEEDED"}
    print(f"pods by time: Kubernetes {ran('kubernetes')}, Tocsin {ran('tocsin')}")


def test_the_scripts_and_the_check_notice_another_cluster(plane, operator):
    """A CronJob of the same name with another UID stands for one in another cluster."""
    create_namespace(plane, "twin")
    item = cron_job(namespace="twin", schedule=rare_schedule())
    plane.create(item)
    operator.run("kubectl -n twin get cronjobs -o yaml | tocsin import kubernetes -")
    plane.call("DELETE", cron_jobs_path("twin"))
    plane.create(item)
    assert operator.try_(f"sh {HANDOVER}/stop.sh").returncode == 1
    assert operator.try_(f"sh {HANDOVER}/back.sh").returncode == 1
    live = plane.call("GET", f"{cron_jobs_path('twin')}/tidy")
    assert (live["spec"]["suspend"], live["status"]) == (False, {})
    assert operator.check() == {"unknown": 1}
    plane.call("DELETE", cron_jobs_path("twin"))


def rare_schedule():
    """Its next time is half a day away."""
    return f"0 {(datetime.now(UTC).hour + 12) % 24} * * *"


def write_chart(folder, tag, names):
    (folder / "templates").mkdir(parents=True, exist_ok=True)
    (folder / "Chart.yaml").write_text("apiVersion: v2\nname: billing\nversion: 1.0.0\n")
    items = [cron_job(name, None, schedule=rare_schedule(), suspend="SUSPEND") for name in names]
    text = yaml.safe_dump_all(items).replace("SUSPEND", "{{ .Values.suspend }}")
    (folder / "templates/cronjobs.yaml").write_text(text.replace("busybox", f"report:{tag}"))


def test_the_recipe_for_helm_deploys(plane, operator, client, tmp_path):
    def images():
        return {
            job.name: json.loads(job.payload)["spec"]["containers"][0]["image"]
            for job in client.list_jobs()
            if not job.paused
        }

    recipe = block("guide/cronjobs.md", "helm upgrade")
    create_namespace(plane, "prod")
    write_chart(tmp_path / "chart", 1, ["report", "tidy"])
    operator.run("tocsin access grant billing --queue kubernetes.prod")
    operator.run("helm install billing ./chart -n prod --set suspend=false")
    options = "--prefix-namespace --namespace billing --start +1h"
    operator.run(f"kubectl -n prod get cronjobs -o yaml | tocsin import kubernetes - {options}")
    operator.start_worker(HANDOVER)
    operator.run(f"tocsin job apply -f imported; sh {HANDOVER}/stop.sh --now")
    until(lambda: operator.check() == {"ok": 2})
    assert images() == {"billing/prod-report": "report:1", "billing/prod-tidy": "report:1"}
    worker = operator.run(f"kubectl -n tocsin get deployment,configmap {WORKER} -o yaml")

    write_chart(tmp_path / "chart", 2, ["report", "invoice"])
    operator.run(recipe)
    assert images() == {"billing/prod-report": "report:2", "billing/prod-invoice": "report:2"}
    live = plane.call("GET", cron_jobs_path("prod"))["items"]
    assert [each["spec"]["suspend"] for each in live] == [True, True]

    # A new service account fails the deploy, and gains no access.
    template = tmp_path / "chart/templates/cronjobs.yaml"
    account = r"\1serviceAccountName: admin\n\g<0>"
    template.write_text(re.sub(r"( +)restartPolicy", account, template.read_text()))
    assert operator.try_(recipe).returncode != 0
    assert operator.run(f"kubectl -n tocsin get deployment,configmap {WORKER} -o yaml") == worker
    plane.call("DELETE", cron_jobs_path("prod"))
