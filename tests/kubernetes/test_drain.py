"""A Kubernetes worker that is stopped as in a rollout."""

import json

from tests.kubernetes.attempts import MAIN
from tests.kubernetes.control_plane import NAMESPACE, PATIENCE_S, until
from tocsin import Client, Job, RetryPolicy


def test_the_drain_timeout_deletes_the_job_and_uses_no_attempt(plane, kubelet, cluster):
    scratch, kubeconfig = cluster.scratch, plane.kubeconfig("draining", plane.worker_token)
    words = ["-m", "tocsin", "-c", str(scratch.config), "worker", "kubernetes"]
    words += [f"--kubeconfig={kubeconfig}", f"--kube-namespace={NAMESPACE}", "--drain-timeout=1s"]
    scratch.start("worker", words)
    job = Job(
        name="slow",
        handler="kubernetes",
        payload=json.dumps({"spec": {"containers": [MAIN]}}).encode(),
        retry_policy=RetryPolicy(max_attempts=1),
        uncounted_drains=1,
    )
    try:
        with Client(str(scratch.config), timeout=PATIENCE_S) as client:
            client.create_job(job)
            name, pod = client.trigger("slow").name, kubelet.start()
            scratch.processes["worker"].terminate()
            kubelet.terminate(pod)  # waits until the worker has deleted it
            assert scratch.processes["worker"].wait(PATIENCE_S) == 0
            run = client.get_run(name)
            assert run.state.name == "RETRY_WAIT"
            assert [each.error.kind for each in run.attempts] == ["draining"]
            jobs = f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs"
            until(lambda: not plane.call("GET", jobs)["items"])
    finally:
        plane.clear()
