"""One control plane for all tests of this folder. A test removes the Jobs and CronJobs it adds."""

import contextlib
import uuid

import pytest

from tests.kubernetes.attempts import Attempt
from tests.kubernetes.control_plane import NAMESPACE, ControlPlane
from tests.kubernetes.stand_ins import Kubelet, Network
from tests.support.cluster import running
from tocsin.errors import LeaseLost
from tocsin.workers.kubernetes import Options, Runner, _attempt, connect


@pytest.fixture(scope="session")
def plane(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"))
        stack.callback(plane.stop)
        plane.start()
        yield plane


@pytest.fixture(scope="session")
def kubelet(plane):
    with contextlib.closing(Kubelet(plane)) as kubelet:
        yield kubelet


@pytest.fixture
def network(plane):
    with contextlib.closing(Network(plane)) as network:
        yield network


@pytest.fixture
def attempt(plane, network, monkeypatch):
    """Starts attempts of one run. Only a watch or a timeout wakes them."""
    monkeypatch.setattr(_attempt, "LOOK_S", 3600)
    key, runners, attempts = str(uuid.uuid4()), [], []

    def start(token=10, spec=None, *, direct=False, metadata=None, **options):
        path = plane.kubeconfig("worker", plane.worker_token, None if direct else network.url)
        options = {"service_account": "tocsin-job", "orphan_timeout": 86_400} | options
        runners.append(Runner(connect(NAMESPACE, kubeconfig=path), Options(**options)))
        attempts.append(Attempt(runners[-1], key, token, spec or {}, metadata=metadata))
        return attempts[-1]

    yield start
    for each in attempts:
        each.stop(LeaseLost("the test has ended"))
        each.error()
    for runner in runners:
        runner.close()
    plane.clear()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("tocsin"), 1) as cluster:
        yield cluster
