"""The stand-ins leave no thread behind."""

import contextlib
import http.client
import threading

from tests.kubernetes.control_plane import NAMESPACE
from tests.kubernetes.stand_ins import Network
from tests.support.waiting import until


def test_closing_the_network_ends_a_quiet_watch(plane):
    before = set(threading.enumerate())
    with (
        contextlib.closing(Network(plane)) as network,
        contextlib.closing(http.client.HTTPConnection(*network.server_address)) as caller,
    ):
        path = (
            f"/api/v1/namespaces/{NAMESPACE}/pods?watch=true&resourceVersion=0&labelSelector=absent"
        )
        caller.request("GET", path, headers={"Authorization": f"Bearer {plane.worker_token}"})
        with caller.getresponse() as response:
            assert response.status == 200
    until(lambda: set(threading.enumerate()) <= before, within_s=10)
