"""The same things happen to an attempt's pod and to the pod of a plain Job, as a CronJob creates.

The plain Job is in a namespace of its own.
"""

import pytest

from tests.kubernetes.attempts import MAIN, nothing_is_left
from tests.kubernetes.control_plane import collection, path_of, until
from tests.kubernetes.stand_ins import container, name_of
from tocsin.workers.kubernetes import _attempt

PLAIN = "plain-jobs"
JOBS = collection("Job", PLAIN, "batch/v1")
PROXY = {"name": "proxy", "image": "proxy:1"}
RUNNING = {"running": {}}


def exited(code):
    return {"terminated": {"exitCode": code}}


class PlainJob:
    def __init__(self, plane, kubelet, spec, retries):
        self.plane = plane
        template = {"spec": {"containers": [MAIN], "restartPolicy": "Never", **spec}}
        job = {"backoffLimit": retries, "template": template}
        made = plane.call("POST", JOBS, {"metadata": {"generateName": "plain-"}, "spec": job})
        self.path = f"{JOBS}/{name_of(made)}"
        self.pod = kubelet.start(PLAIN)

    def status(self):
        return self.plane.call("GET", self.path)["status"]

    def verdict(self):
        """Waits until the controller has counted the pod."""
        (counted,) = until(lambda: self.status().keys() & {"succeeded", "failed"})
        return counted


@pytest.fixture(scope="module")
def namespace(plane):
    plane.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": PLAIN}})
    until(lambda: plane.call("GET", collection("ServiceAccount", PLAIN))["items"])


@pytest.fixture
def plain(plane, kubelet, namespace):
    yield lambda spec=None, retries=0: PlainJob(plane, kubelet, spec or {}, retries)
    plane.clear(PLAIN)


def remove(plane, pod, kind):
    if kind == "evicted":
        plane.evict(pod)
    else:
        plane.call("DELETE", path_of(pod))


@pytest.mark.parametrize("code", [0, 143])
@pytest.mark.parametrize("kind", ["evicted", "pod-deleted"])
def test_a_removed_pod_fails_with_any_exit_code(plane, kubelet, attempt, plain, *, kind, code):
    one, job, pod = attempt(), plain(), kubelet.start()
    remove(plane, job.pod, kind)
    remove(plane, pod, kind)
    assert job.verdict() == "failed"
    assert not one.future.done()
    kubelet.terminate(job.pod, code)
    kubelet.terminate(pod, code)
    assert (one.error().kind, one.error().retryable) == (kind, True)
    assert "succeeded" not in job.status()
    assert nothing_is_left(plane)


def test_a_pod_that_is_evicted_after_its_end_has_succeeded(plane, kubelet, network, attempt, plain):
    one, job, pod = attempt(), plain(), kubelet.start()
    until(lambda: len(network.watches) == 2)
    kubelet.print(pod, "running\n")
    until(lambda: one.text)
    network.is_down = True  # The open watches continue.
    for each in (job.pod, pod):
        kubelet.exit(each)
        plane.evict(each)
    until(lambda: not plane.pods() and any(b'"DELETED"' in line for line in network.events))
    network.is_down = False
    assert job.verdict() == "succeeded"
    assert one.result()["pod"] == name_of(pod)


def test_an_exit_with_0_at_a_node_shutdown_fails_only_the_attempt(kubelet, attempt, plain):
    one, job, pod = attempt(), plain(), kubelet.start()
    why = "Pod was terminated in response to imminent node shutdown."
    disrupted = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
    for each in (job.pod, pod):
        kubelet.exit(each, 0, conditions=[disrupted | {"message": why}], reason="Terminated")
    assert job.verdict() == "succeeded"
    assert (one.error().kind, why in str(one.error())) == ("evicted", True)


def test_a_later_attempt_takes_no_unseen_exit_for_a_success(plane, kubelet, network, attempt):
    """Kubernetes marks the Job complete, and keeps no record of the eviction."""
    attempt(10)
    pod = kubelet.start()
    network.is_down = True
    plane.evict(pod)
    kubelet.terminate(pod, 0)
    until(lambda: not plane.pods() and "completionTime" in plane.jobs()[0]["status"])
    second = attempt(11, direct=True)
    until(lambda: second.future.done() or plane.pods())
    assert not second.future.done()
    replacement = kubelet.start()
    kubelet.exit(replacement)
    assert second.result()["pod"] == name_of(replacement)
    network.is_down = False


def test_a_lost_node_fails_the_attempt_and_holds_back_the_next(
    plane, kubelet, attempt, plain, monkeypatch
):
    monkeypatch.setattr(_attempt, "STOP_MARGIN_S", 0)
    spec = {"terminationGracePeriodSeconds": 1}
    one, job, pod = attempt(10, spec), plain(spec, retries=1), kubelet.start()
    plane.evict(job.pod)
    plane.evict(pod)  # The node never confirms that the pods have stopped.
    assert job.verdict() == "failed"
    assert one.error().kind == "evicted"
    assert "did not confirm that it stopped" in str(one.error())
    assert f"[tocsin] pod {name_of(pod)} is being deleted" in one.text

    two = attempt(11, spec)
    until(lambda: f"waiting for {name_of(pod)}" in two.text)
    assert f"kubectl -n tocsin-jobs delete pod {name_of(pod)} --force" in two.text
    until(lambda: len(plane.pods(PLAIN)) == 2)  # A plain Job does not wait.
    assert list(map(name_of, plane.pods())) == [name_of(pod)]
    plane.call("DELETE", path_of(pod), {"gracePeriodSeconds": 0})
    kubelet.exit(kubelet.start())
    assert two.result()["exit_code"] == 0


def test_an_ordinary_sidecar_keeps_the_pod_running(kubelet, attempt, plain):
    spec = {"containers": [MAIN, PROXY]}
    one, job, pod = attempt(spec=spec), plain(spec), kubelet.start()
    for each in (job.pod, pod):
        states = [container("main", exited(3)), container("proxy", RUNNING)]
        kubelet.report(each, "Running", RUNNING, containerStatuses=states)
    until(lambda: "container main exited with code 3; the pod runs until proxy" in one.text)
    until(lambda: job.status().get("active") == 1)
    assert not one.future.done()
    for each in (job.pod, pod):
        states = [container("main", exited(3)), container("proxy", exited(0))]
        kubelet.exit(each, 3, containerStatuses=states)
    assert (job.verdict(), one.error().kind) == ("failed", "exit-code-3")


def test_the_restarts_and_exit_code_of_a_native_sidecar_do_not_count(kubelet, attempt, plain):
    spec = {"initContainers": [PROXY | {"restartPolicy": "Always"}]}
    one, job, pod = attempt(spec=spec), plain(spec), kubelet.admit()

    def proxy(state, restarts):
        return {"initContainerStatuses": [container("proxy", state) | {"restartCount": restarts}]}

    for restarts, state in enumerate([exited(1), RUNNING]):
        kubelet.print(pod, f"start {restarts}\n", "proxy")
        for each in (job.pod, pod):
            kubelet.report(each, "Running", RUNNING, **proxy(state, restarts))
        until(lambda restarts=restarts: f"[proxy] start {restarts}" in one.text)
        kubelet.cut_logs()  # A log ends with its container.
    until(lambda: "[tocsin] container proxy was restarted" in one.text)
    kubelet.print(pod, "still here\n", "proxy")
    for each in (job.pod, pod):
        kubelet.exit(each, 0, **proxy(exited(143), 1))
    assert job.verdict() == "succeeded"
    assert "[proxy] still here" in one.result()["output"]


def test_only_a_plain_job_restarts_a_container_in_its_pod(plane, kubelet, attempt, plain):
    spec = {"restartPolicy": "OnFailure"}
    job = plain(spec, retries=2)
    restarted = [container("main", exited(0)) | {"restartCount": 1}]
    kubelet.exit(job.pod, containerStatuses=restarted)
    assert job.verdict() == "succeeded"
    error = attempt(spec=spec).error()
    assert (error.kind, "use max_attempts" in str(error)) == ("payload-invalid", True)
    assert not plane.jobs()
