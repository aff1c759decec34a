"""Where imported CronJobs run, what their jobs are called, and the worker that serves them."""

import json
import re
from pathlib import Path

import pytest
import yaml

from tests.support.cron_jobs import cron_job, manifest
from tocsin._imports import kubernetes_worker
from tocsin.workers.kubernetes_queues import Placement, parse_queue_map

DEPLOY = Path(__file__).parents[2] / "deploy/kubernetes-worker"
WORKER = "imported/.handover/kubernetes/worker.yaml"
BLUE = {"blue.yaml": manifest(cron_job(namespace="blue"))}
GREEN = {"green.yaml": manifest(cron_job(namespace="green"))}
BARE = {"bare.yaml": manifest(cron_job(namespace=None))}


def objects(kind, path=WORKER):
    return [each for each in yaml.safe_load_all(Path(path).read_text()) if each["kind"] == kind]


def queue_map(path=WORKER):
    (config,) = objects("ConfigMap", path)
    return parse_queue_map(config["data"]["queues.yaml"], "the map")


def test_a_cron_job_without_a_namespace_is_flagged_and_gets_no_worker(run, client):
    files = BARE | {"b.yaml": manifest(cron_job("b"))}
    done = run("import kubernetes bare.yaml b.yaml -o json --start +1h", files)
    bare, _ = json.loads(done.stdout)["jobs"]
    (flag,) = [each for each in bare["settings"] if each["verdict"] == "different"]
    assert (bare["verdict"], flag["setting"]) == ("different", "metadata.namespace: unset")
    assert "--kube-namespace" in flag["detail"]
    assert "warning: 1 CronJob has no namespace" in done.stderr
    assert queue_map() == {"kubernetes.shop": Placement("shop")}
    for script in Path(WORKER).parent.glob("*.sh"):
        assert "problem default/tidy 'do this by hand: " in script.read_text()
        assert not re.search(r"(?m)^(kubectl|resume) .* tidy ", script.read_text())
    run("job apply -f imported")
    # A script written for an earlier release starts its own worker for this queue.
    assert (client.get_job("tidy").queue, client.get_job("tidy").paused) == ("kubernetes", False)

    run("import kubernetes bare.yaml --kube-namespace prod --force")
    assert "warning" not in run("job apply -f imported").stderr
    assert client.get_job("tidy").queue == "kubernetes.prod"


def test_a_queue_that_the_operator_names_needs_no_namespace(run, client):
    assert "has no namespace" in run("import kubernetes bare.yaml --queue mine", BARE).stderr
    run("job apply -f imported")
    assert not client.get_job("tidy").paused
    assert not Path(WORKER).exists()


def test_the_option_is_only_for_manifests_without_a_namespace(run):
    files = BLUE | {"a.yaml": manifest(cron_job("purge", None, "ops"))}
    done = run("import kubernetes blue.yaml a.yaml --kube-namespace prod -o json", files)
    assert [
        (job["verdict"], job["stop"].split()[:3]) for job in json.loads(done.stdout)["jobs"]
    ] == [
        ("same", ["kubectl", "-n", "blue"]),
        ("same", ["kubectl", "-n", "prod"]),
    ]
    assert "queue: kubernetes.prod_ops\n" in Path("imported/purge.yaml").read_text()
    assert queue_map()["kubernetes.prod_ops"] == Placement("prod", "ops")


@pytest.mark.parametrize("name", ["", "Prod", "a.b", "a;ls", "x" * 64])
def test_a_namespace_must_be_one_that_kubernetes_accepts(run, name):
    run(f"import kubernetes bare.yaml --kube-namespace '{name}'", BARE, 2)
    if name:
        files = {"c.yaml": manifest(cron_job(namespace=name))}
        run("import kubernetes c.yaml", files, 4)


def test_a_prefixed_name_does_not_depend_on_what_else_is_imported(run):
    command = "import kubernetes --prefix-namespace -o name"
    assert run(f"{command} blue.yaml", BLUE | GREEN | BARE).stdout == "default/blue-tidy\n"
    assert run(f"{command} green.yaml").stdout == "default/green-tidy\n"
    both = run(f"{command} blue.yaml green.yaml")
    assert both.stdout == "default/blue-tidy\ndefault/green-tidy\n"
    assert "warning" not in both.stderr + run("job apply -f imported").stderr
    assert run(f"{command} bare.yaml --kube-namespace red").stdout == "default/red-tidy\n"
    assert "--kube-namespace" in run(f"{command} bare.yaml", code=2).stderr


TWO_JOBS = "warning: the CronJob blue/tidy has 2 jobs: default/blue-tidy, default/tidy"


def test_two_files_for_one_cron_job_are_reported(run):
    run("import kubernetes blue.yaml", BLUE | GREEN)
    assert TWO_JOBS in run("import kubernetes blue.yaml green.yaml").stderr
    assert TWO_JOBS in run("job apply -f imported").stderr


def as_released(path):
    """Release 0.3.0 did not label a job with its CronJob."""
    job = yaml.safe_load(Path(path).read_text())
    Path(path).write_text(json.dumps(job | {"labels": {"imported-from": "kubernetes"}}))


@pytest.mark.parametrize("is_released", [False, True])
def test_apply_warns_of_a_stored_job_for_the_same_cron_job(run, is_released):
    run("import kubernetes blue.yaml --out trial", BLUE | GREEN)
    if is_released:
        as_released("trial/tidy.yaml")
    run("job apply -f trial")
    run("import kubernetes blue.yaml green.yaml")
    for command in ("diff -f imported", "apply -f imported --dry-run", "apply -f imported"):
        assert "would run twice" in run(f"job {command}", code=2).stderr
        done = run(f"job {command} --force", code=9 if "diff" in command else 0)
        assert TWO_JOBS in done.stderr
        assert done.stderr.count("warning: the CronJob") == 1
    assert "the CronJob" not in run("job apply -f imported --prune --namespace default -y").stderr


@pytest.mark.parametrize("is_released", [False, True])
def test_apply_warns_when_a_name_changes_its_cron_job(run, is_released):
    run("import kubernetes blue.yaml --out a", BLUE | GREEN)
    if is_released:
        as_released("a/tidy.yaml")
    run("job apply -f a")
    run("import kubernetes blue.yaml --out same --start +1h")
    assert "the CronJob" not in run("job apply -f same --dry-run").stderr
    run("import kubernetes green.yaml --out b")
    warning = "default/tidy runs the CronJob blue/tidy, and this file replaces it with green/tidy"
    assert warning in run("job diff -f b", code=9).stderr
    assert warning in run("job apply -f b").stderr
    assert "the CronJob" not in run("job apply -f b").stderr


def test_one_worker_serves_all_imports_of_a_folder(run):
    files = BLUE | {"c.yaml": manifest(cron_job("a"), cron_job("b", account="ops"))}
    run("import kubernetes blue.yaml", files)
    (before,) = objects("Deployment")
    run("import kubernetes c.yaml")
    assert queue_map() == {
        "kubernetes.blue": Placement("blue"),
        "kubernetes.shop": Placement("shop"),
        "kubernetes.shop_ops": Placement("shop", "ops"),
    }
    for kind in ("Role", "RoleBinding"):
        assert [each["metadata"]["namespace"] for each in objects(kind)] == ["blue", "shop"]
    # The worker reads the map at its start, so a new map must replace its pods.
    assert objects("Deployment")[0]["spec"]["template"] != before["spec"]["template"]
    Path("imported/tidy.yaml").unlink()
    run("import kubernetes c.yaml")
    assert "kubernetes.blue" not in queue_map()


def test_a_queue_is_never_mapped_to_one_of_two_places(run):
    run("import kubernetes blue.yaml --queue one --prefix-namespace", BLUE | GREEN)
    assert queue_map() == {"one": Placement("blue")}
    done = run("import kubernetes green.yaml --queue one --prefix-namespace")
    assert "the queue one has jobs of several namespaces" in done.stderr
    assert not list(yaml.safe_load_all(Path(WORKER).read_text()))


def test_a_refused_cron_job_gets_no_access(run):
    files = {"c.yaml": manifest(cron_job("a"), cron_job("b", "bad", schedule="never"))}
    run("import kubernetes c.yaml --partial", files)
    assert list(queue_map()) == ["kubernetes.shop"]


def test_too_many_queues_for_one_worker(run, monkeypatch):
    monkeypatch.setattr(kubernetes_worker, "QUEUES_MAX", 1)
    assert "at most 1 queues" in run("import kubernetes blue.yaml green.yaml", BLUE | GREEN).stderr
    assert not Path(WORKER).exists()


def test_pods_beside_the_workers_credentials_are_reported(run):
    files = {"c.yaml": manifest(cron_job(namespace="tocsin"))}
    assert "can read the worker's credentials" in run("import kubernetes c.yaml", files).stderr


@pytest.mark.parametrize("options", ["", "-R", "--prune --namespace default -y"])
def test_the_workers_file_is_not_taken_for_jobs(run, options):
    run("import kubernetes blue.yaml", BLUE)
    done = run(f"job apply -f imported -o name {options}")
    assert done.stdout == "default/tidy\n"
    assert ".handover" not in done.stderr


def test_the_written_worker_is_set_up_like_the_one_in_deploy(run):
    run("import kubernetes blue.yaml", BLUE)
    assert objects("Role")[0]["rules"] == objects("Role", DEPLOY / "namespace.yaml")[0]["rules"]
    ours, theirs = (
        objects("Deployment", path)[0]["spec"]["template"]["spec"]
        for path in (WORKER, DEPLOY / "worker.yaml")
    )
    for pod in (ours, theirs):
        pod.update(pod.pop("containers")[0], podSecurity=pod["securityContext"])
        for key in ("serviceAccountName", "volumes", "volumeMounts", "args", "image"):
            del pod[key]
    assert ours == theirs
