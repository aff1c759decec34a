"""The Kubernetes worker on a real control plane, with the role and namespace from deploy/."""

import json
import re
import threading

import pytest

from tests.kubernetes.attempts import MAIN, nothing_is_left
from tests.kubernetes.control_plane import (
    JOBS,
    NAMESPACE,
    PATIENCE_S,
    PODS,
    ROOT,
    until,
)
from tests.kubernetes.stand_ins import container, name_of
from tests.support.stop_table import outcomes
from tocsin import Client
from tocsin.errors import AttemptFailed, Cancelled, Draining, LeaseLost, TimedOut
from tocsin.workers.kubernetes import _attempt
from tocsin.workers.shell_environment import attempt_variables


def test_a_pod_gets_the_variables_and_its_log_is_streamed(plane, kubelet, attempt):
    own = [{"name": "TOCSIN_ATTEMPT", "value": "7"}, {"name": "REGION", "value": "eu"}]
    one = attempt(spec={"containers": [MAIN | {"env": own}]}, direct=True)
    pod = kubelet.start()
    env = {each["name"]: each.get("value", "") for each in pod["spec"]["containers"][0]["env"]}
    escaped = {"TOCSIN_RUN": "billing/Report_1/r$$(HOME)"}
    assert env == attempt_variables(one.context) | escaped | {"REGION": "eu"}
    assert pod["spec"]["serviceAccountName"] == "tocsin-job"
    kubelet.print(pod, "first\n")
    until(lambda: one.text == "first\n")
    kubelet.print(pod, "no line end")
    kubelet.exit(pod)
    assert one.result()["output"] == "first\nno line end"
    assert one.result()["pod"] == name_of(pod)
    assert nothing_is_left(plane)


def test_argo_cd_is_told_not_to_prune_the_job(plane, kubelet, attempt):
    labels = {"app.kubernetes.io/instance": "billing"}
    attempt(metadata={"labels": labels})
    pod, (job,) = kubelet.start(), plane.jobs()
    assert labels.items() <= pod["metadata"]["labels"].items()
    annotations = job["metadata"]["annotations"]
    assert annotations["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false"
    assert annotations["argocd.argoproj.io/compare-options"] == "IgnoreExtraneous"


def test_a_broken_log_resumes_without_gaps_or_repeats(kubelet, attempt):
    one = attempt()
    pod = kubelet.start()
    for count in range(1, 4):
        kubelet.print(pod, "same\n")
        until(lambda count=count: one.text.count("same") >= count)
        kubelet.cut_logs()
    kubelet.print(pod, "last\n")
    kubelet.exit(pod)
    assert one.result()["output"] == "same\nsame\nsame\nlast\n"


def test_a_log_that_the_kubelet_cannot_follow_is_complete(kubelet, attempt):
    one, error = attempt(), "failed to create fsnotify watcher: too many open files"
    pod = kubelet.start()
    kubelet.follow_errors[pod["metadata"]["name"]] = error
    for number in range(40):
        kubelet.print(pod, f"{number}\n")
        if number in (9, 19):
            until(lambda number=number: f"{number}\n" in one.text)
    kubelet.exit(pod)
    lines = one.result()["output"].splitlines()
    lines.remove(f"[tocsin] the node reported an error in the log of main: {error}")
    assert lines == [str(number) for number in range(40)]


def test_a_slow_init_container_is_not_a_failure_to_start(kubelet, attempt, monkeypatch):
    clock = _attempt.boottime
    one = attempt(spec={"initContainers": [MAIN | {"name": "fetch"}]})
    pod = kubelet.admit()
    waiting = {"waiting": {"reason": "PodInitializing"}}
    kubelet.print(pod, "fetching\n", "fetch")
    kubelet.report(
        pod, "Pending", waiting, initContainerStatuses=[container("fetch", {"running": {}})]
    )
    until(lambda: one.text)
    monkeypatch.setattr(_attempt, "boottime", lambda: clock() + 7200)
    done = [container("fetch", {"terminated": {"exitCode": 0}})]
    failing = {"waiting": {"reason": "ErrImagePull"}}
    kubelet.report(pod, "Pending", failing, initContainerStatuses=done)
    until(lambda: "ErrImagePull" in one.text)
    kubelet.print(pod, "working\n")
    kubelet.exit(pod)
    assert one.result()["output"].splitlines() == [
        "[fetch] fetching",
        "[tocsin] container main: ErrImagePull",
        "[main] working",
    ]


@pytest.mark.parametrize(
    ("code", "why", "status", "kind"),
    [
        (3, "Error", {}, "exit-code-3"),
        (137, "OOMKilled", {}, "out-of-memory"),
        (137, "Error", {"reason": "Evicted", "message": "low on disk"}, "evicted"),
        *(
            (code, "Error", {"reason": "Evicted", "message": message}, "out-of-disk")
            for code, message in [
                (137, 'Usage of EmptyDir volume "tmp" exceeds the limit "1Gi". '),
                (137, 'Container main exceeded its local ephemeral storage limit "1Gi". '),
                (
                    0,
                    "Pod ephemeral local storage usage exceeds the total limit of containers 1Gi. ",
                ),
            ]
        ),
        (137, "Error", {"reason": "DeadlineExceeded"}, "timed-out"),
        (128, "StartError", {}, "start-failed"),
    ],
)
def test_a_failed_pod_has_its_error_kind(plane, kubelet, attempt, *, code, why, status, kind):
    one = attempt()
    pod = kubelet.start()
    kubelet.print(pod, "last words\n")
    kubelet.exit(pod, code, why, **status)
    assert (one.error().kind, one.error().retryable) == (kind, True)
    assert str(one.error()).endswith("last words")
    assert nothing_is_left(plane)


@pytest.mark.parametrize("kind", ["evicted", "pod-deleted"])
def test_a_pod_that_vanished_during_an_outage_has_its_error_kind(
    plane, kubelet, network, attempt, kind
):
    one = attempt()
    pod = kubelet.start()
    network.is_down = True
    if kind == "evicted":
        plane.evict(pod)
    else:
        plane.call("DELETE", f"{PODS}/{name_of(pod)}")
    kubelet.terminate(pod)
    until(lambda: not plane.pods())
    network.is_down = False
    assert one.error().kind == kind
    assert nothing_is_left(plane)


@pytest.mark.parametrize(
    ("reason", "kind"),
    [("ImagePullBackOff", "image-pull-failed"), ("CreateContainerConfigError", "start-failed")],
)
def test_a_pod_that_never_starts_is_deleted(plane, kubelet, attempt, monkeypatch, *, reason, kind):
    clock = _attempt.boottime
    one = attempt()
    pod = kubelet.admit()
    kubelet.report(pod, "Pending", {"waiting": {"reason": reason, "message": "not found"}})
    until(lambda: reason in one.text)
    monkeypatch.setattr(_attempt, "boottime", lambda: clock() + 601)
    # The wait may have been computed before the clock moved.
    plane.request("PATCH", f"{PODS}/{name_of(pod)}", {"metadata": {"labels": {"wake": "up"}}})
    kubelet.terminate(pod)
    assert one.error().kind == kind
    assert f"did not start within 600 s: container main: {reason}: not found" in str(one.error())
    assert nothing_is_left(plane)


def test_a_pod_that_is_never_scheduled_is_deleted(plane, attempt):
    assert attempt(start_timeout=1).error().kind == "start-failed"
    assert nothing_is_left(plane)


@pytest.mark.parametrize(
    ("spec", "kind", "retryable", "text"),
    [
        ({"hostPID": True}, "pod-rejected", False, 'violates PodSecurity "baseline'),
        ({"serviceAccountName": "admin"}, "service-account-not-allowed", True, "not admin"),
        ({"volume": []}, "payload-invalid", False, 'unknown field "spec.template.spec.volume"'),
        ({"containers": [{"name": "main"}]}, "payload-invalid", False, "image: Required"),
    ],
)
def test_a_refused_template_says_why(plane, attempt, *, spec, kind, retryable, text):
    error = attempt(spec=spec).error()
    assert isinstance(error, AttemptFailed)
    assert (error.kind, error.retryable) == (kind, retryable)
    assert text in str(error)
    assert nothing_is_left(plane)


@pytest.mark.parametrize(("reaction", "stop"), [key[1:] for key in outcomes() if key[0] == "pod"])
def test_a_stop_deletes_the_pod_and_waits_for_it(plane, kubelet, attempt, reaction, stop):
    cause, outcome = {
        "drain": (Draining, "draining"),
        "timeout": (TimedOut, "timed-out"),
        "cancellation": (Cancelled, "cancelled"),
        "lost lease": (LeaseLost, "lease_expired"),
    }[stop]
    assert outcomes()["pod", reaction, stop] == outcome
    one = attempt()
    pod = kubelet.start()
    one.stop(cause("stop"))
    kubelet.wait_for_deletion(pod)
    if cause is not LeaseLost:  # which leaves no time to wait
        kubelet.print(pod, "cleaning up\n")
        until(lambda: "cleaning up" in one.text)
        assert not one.future.done()
    kubelet.terminate(pod, code={"dies": 143, "keeps running": 137, "returns early": 0}[reaction])
    assert type(one.error()) is cause
    assert nothing_is_left(plane)


def test_a_pod_that_succeeded_before_the_stop_is_not_repeated(plane, kubelet, attempt, monkeypatch):
    waiting, resumed = threading.Event(), threading.Event()

    def wait(self, seconds):
        waiting.set()
        resumed.wait()

    monkeypatch.setattr(_attempt.PodAttempt, "_wait", wait)
    try:
        one = attempt()
        pod = kubelet.start()
        assert waiting.wait(PATIENCE_S)
        kubelet.exit(pod)
        one.stop(TimedOut("late"))
    finally:
        resumed.set()
    assert one.result()["exit_code"] == 0
    assert nothing_is_left(plane)


def test_no_attempt_starts_while_an_earlier_pod_remains(plane, kubelet, network, attempt):
    first = attempt(10)
    old = kubelet.start()
    first.stop(LeaseLost("late"))
    assert isinstance(first.error(), LeaseLost)
    kubelet.wait_for_deletion(old)
    impatient = attempt(11, start_timeout=1).error()
    assert (impatient.kind, name_of(old) in str(impatient)) == ("earlier-pod-remains", True)
    third = attempt(12)
    until(lambda: name_of(old) in third.text)
    assert network.answered.count(("POST", 201)) == 1
    kubelet.terminate(old, code=0)  # A clean exit after SIGTERM is not a success.
    new = kubelet.start()
    assert list(map(name_of, plane.pods())) == [name_of(new)]
    kubelet.exit(new)
    assert third.result()["pod"] == name_of(new)


def test_a_stale_attempt_leaves_a_later_job_alone(plane, kubelet, attempt):
    later = attempt(11)
    pod = kubelet.start()
    assert isinstance(attempt(10).error(), LeaseLost)
    assert "deletionTimestamp" not in plane.jobs()[0]["metadata"]
    kubelet.exit(pod)
    assert later.result()["exit_code"] == 0


def test_lost_answers_create_one_job_and_leak_none(plane, kubelet, network, attempt):
    network.lose += ["POST", "DELETE"]
    one = attempt()
    kubelet.exit(kubelet.start())
    assert one.result()["exit_code"] == 0
    assert network.lose == []
    assert [status for method, status in network.answered if method == "POST"] == [201]
    assert nothing_is_left(plane)


def test_a_stop_after_a_lost_answer_deletes_the_job(plane, network, attempt):
    network.lose.append("POST")
    one = attempt()
    until(lambda: "no answer" in one.text)
    one.stop(Cancelled("stop"))
    assert isinstance(one.error(), Cancelled)
    assert nothing_is_left(plane)


def test_an_expired_watch_misses_nothing(kubelet, network, attempt):
    one = attempt()
    pod = kubelet.start()
    kubelet.print(pod, "running\n")
    until(lambda: one.text and len(network.watches) == 2)
    network.expire_watches()
    kubelet.exit(pod, 4)
    assert one.error().kind == "exit-code-4"


def test_an_unreachable_server_fails_an_attempt_that_has_not_started(network, attempt):
    network.is_down = True
    assert attempt(start_timeout=0.1).error().kind == "kubernetes-unavailable"


def test_kubernetes_stops_a_pod_only_when_its_worker_is_cut_off(plane, kubelet, network, attempt):
    one = attempt(orphan_timeout=6)
    pod = kubelet.start()
    until(lambda: plane.jobs()[0]["spec"]["activeDeadlineSeconds"] >= 8)
    network.is_down = True
    kubelet.terminate(pod)
    network.is_down = False
    assert one.error().kind == "orphaned"
    assert nothing_is_left(plane)


def test_the_role_allows_nothing_else(plane):
    for method, path in [
        ("GET", f"/api/v1/namespaces/{NAMESPACE}/secrets"),
        ("POST", PODS),
        ("POST", f"{PODS}/any/exec"),
        ("POST", JOBS.replace(NAMESPACE, "tocsin")),
        ("PATCH", f"/api/v1/namespaces/{NAMESPACE}"),
    ]:
        assert plane.request(method, path, {}, plane.worker_token)[0] == 403, path


def test_a_worker_without_access_does_not_start(plane, cluster):
    path = plane.kubeconfig("direct", plane.worker_token)
    done = cluster.tocsin("worker", "kubernetes", f"--kubeconfig={path}", "--kube-namespace=tocsin")
    assert done.returncode == 2
    assert "Kubernetes refused the worker: jobs.batch is forbidden" in done.stderr


def test_the_next_worker_finds_what_a_killed_one_left(plane, kubelet, cluster, tmp_path):
    """Runs the guide's job twice. One pod succeeds without its worker, and the other runs on."""
    scratch = cluster.scratch
    path = plane.kubeconfig("direct", plane.worker_token)
    words = ["-m", "tocsin", "-c", str(scratch.config), "worker", "kubernetes"]
    words += [f"--kubeconfig={path}", "--kube-namespace=tocsin-jobs"]
    words += ["--service-account=tocsin-job"]
    guide = (ROOT / "docs/guide/kubernetes.md").read_text()
    job = re.search(r"# report.yaml\n(.*?)```", guide, re.DOTALL)[1]
    job = re.sub(r"(?m)^(cron|tz|lease): .*\n", "", job)
    (tmp_path / "report.yaml").write_text(f"{job}lease: 30s\n")  # The default takes minutes.
    scratch.start("first", words)
    until(lambda: cluster.tocsin("job", "apply", "-f", f"{tmp_path}/report.yaml").returncode == 0)
    with Client(str(scratch.config)) as client:
        finishing, finishing_pod = client.trigger("billing/report"), kubelet.start()
        other = client.get_job("billing/report")
        same = {key: getattr(other, key) for key in ("handler", "payload", "lease_duration")}
        client.create_job(type(other)(name="b", **same))
        lasting, lasting_pod = client.trigger("default/b"), kubelet.start()
        scratch.kill("first")
        kubelet.print(finishing_pod, "done alone\n", "report")
        kubelet.exit(finishing_pod)
        scratch.start("second", words)

        run = client.wait_run(finishing.name, PATIENCE_S)
        result = json.loads(run.result)
        assert (run.state.name, result["pod"]) == ("SUCCEEDED", name_of(finishing_pod))
        assert "done alone" in result["output"]

        kubelet.terminate(lasting_pod)
        replacement = kubelet.start()
        assert name_of(lasting_pod) not in map(name_of, plane.pods())
        client.cancel_runs([lasting.name])
        kubelet.terminate(replacement)
        assert client.wait_run(lasting.name, PATIENCE_S).state.name == "CANCELLED"
    assert nothing_is_left(plane)
