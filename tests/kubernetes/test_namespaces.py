"""One worker for several namespaces and service accounts."""

import contextlib
import json
import threading

import pytest
import yaml

from tests.kubernetes.attempts import MAIN, Attempt
from tests.kubernetes.control_plane import PATIENCE_S, ROOT, until
from tocsin import Client, Job, RetryPolicy
from tocsin.workers.kubernetes import Connection, Options, QueueRunner, accessible
from tocsin.workers.kubernetes_queues import Placement, queue_map_document

PLACEMENTS = {
    "red": Placement("map-red", "tocsin-job"),
    "red-default": Placement("map-red"),
    "blue": Placement("map-blue", "tocsin-job"),
    "grey": Placement("map-grey"),  # has no Role
}


@pytest.fixture(scope="module")
def kubeconfig(plane):
    text = (ROOT / "deploy/kubernetes-worker/namespace.yaml").read_text()
    for namespace in ("map-red", "map-blue"):
        for item in yaml.safe_load_all(text.replace("tocsin-jobs", namespace)):
            plane.create(item)
    path = plane.kubeconfig("mapped", plane.worker_token)
    until(
        lambda: (
            plane.request(
                "GET", "/apis/batch/v1/namespaces/map-blue/jobs", None, plane.worker_token
            )[0]
            == 200
        )
    )
    yield path
    plane.clear("map-red")
    plane.clear("map-blue")


def test_each_queue_has_its_namespace_and_account(plane, kubelet, kubeconfig, cluster, tmp_path):
    scratch = cluster.scratch
    (tmp_path / "queues.yaml").write_text(yaml.safe_dump(queue_map_document(PLACEMENTS)))
    words = ["-m", "tocsin", "-c", str(scratch.config), "worker", "kubernetes"]
    words += [f"--kubeconfig={kubeconfig}", f"--queue-map={tmp_path}/queues.yaml"]
    scratch.start("worker", words)
    until(lambda: cluster.tocsin("job", "list").returncode == 0)
    with Client(str(scratch.config)) as client:

        def trigger(name, queue, drains=0, **spec):
            payload = json.dumps({"spec": {"containers": [MAIN], **spec}}).encode()
            settings = {"retry_policy": RetryPolicy(max_attempts=1), "uncounted_drains": drains}
            client.create_job(
                Job(name=name, handler="kubernetes", payload=payload, queue=queue, **settings)
            )
            return client.trigger(name).name

        waiting = [trigger("grey", "grey"), trigger("unmapped", "default")]
        for queue in ("red", "red-default", "blue"):
            run = trigger(queue, queue)
            pod = kubelet.start(PLACEMENTS[queue].namespace)
            assert pod["metadata"]["annotations"]["tocsin/run"] == run
            assert pod["spec"]["serviceAccountName"] == PLACEMENTS[queue].service_account
            kubelet.exit(pod)
            assert client.wait_run(run, PATIENCE_S).state.name == "SUCCEEDED"

        choosing = trigger("choosing", "red-default", serviceAccountName="tocsin-job")
        (refused,) = client.wait_run(choosing, PATIENCE_S).attempts
        assert refused.error.kind == "service-account-not-allowed"

        evicted, pod = trigger("evicted", "blue", drains=1), kubelet.start("map-blue")
        plane.evict(pod)
        kubelet.terminate(pod, 0)
        kubelet.exit(kubelet.start("map-blue"))
        run = client.wait_run(evicted, PATIENCE_S)
        assert run.state.name == "SUCCEEDED"
        assert [each.error and each.error.kind for each in run.attempts] == ["evicted", None]
        assert [client.get_run(name).state.name for name in waiting] == ["PENDING"] * 2
    log = (scratch.folder / "worker.log").read_text()
    assert (
        "no access to the Kubernetes namespace map-grey, so these queues are not served: grey."
        in log
    )


def test_only_a_namespace_with_an_attempt_is_watched(plane, kubelet, network, kubeconfig):
    def watches():
        return [each for each in threading.enumerate() if each.name.startswith("tocsin-watch")]

    connection = Connection(plane.kubeconfig("watching", plane.worker_token, network.url))
    placements = PLACEMENTS | {f"q{n}": Placement(f"map-{n}") for n in range(60)}
    assert list(accessible(connection, placements)) == ["red", "red-default", "blue"]
    until(lambda: not watches())
    with contextlib.closing(QueueRunner(connection, placements, Options())) as runner:
        assert not watches()
        assert "not in this worker's queue map" in str(Attempt(runner, "a", 1, {}).error())
        one = Attempt(runner, "b", 1, {}, queue="blue")
        pod = kubelet.start("map-blue")
        assert len(watches()) == 2
        kubelet.exit(pod)
        assert one.result()["exit_code"] == 0
        until(lambda: not watches())
