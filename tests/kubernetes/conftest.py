"""One control plane for all tests of this folder. A test removes the Jobs and CronJobs it adds."""

import contextlib

import pytest

from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.stand_ins import Kubelet, Network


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
