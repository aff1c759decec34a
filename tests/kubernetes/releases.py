"""A control plane for the Helm chart, and the part of a kubelet that keeps pods' status."""

import contextlib
import json
import os
import subprocess
import sys
import threading
from pathlib import Path

from tests.docs.pages import block
from tests.kubernetes.control_plane import PROGRAMS, ROOT, ControlPlane, collection, path_of

CHART = ROOT / "deploy/helm/tocsin"
PAGE = "operations/kubernetes.md"
NODES = ["tocsin-a-0", "tocsin-b-0", "tocsin-c-0"]


class ChartPlane(ControlPlane):
    """Also has the controllers of the chart's workloads. It starts with no objects."""

    CONTROLLERS = (
        f"{ControlPlane.CONTROLLERS},statefulset,deployment,replicaset,disruption,"
        "pvc-protection,root-ca-cert-publisher"
    )

    def _populate(self):
        self.call("POST", "/api/v1/nodes", {"metadata": {"name": "node"}})

    def get(self, kind, name, namespace="tocsin"):
        """A core object, or None."""
        status, answer = self.request("GET", f"{collection(kind, namespace)}/{name}")
        return json.loads(answer) if status == 200 else None

    def operator(self, folder, kubectl_exec):
        """The variables of an operator's shell, in a folder that looks like a checkout.

        The API server passes `kubectl exec` on to a kubelet, so the shell command `kubectl_exec`
        replaces it. It gets the pod as $pod, and the program as "$@".
        """
        (folder / "deploy").symlink_to(ROOT / "deploy")
        (folder / "bin").mkdir()
        (folder / "bin/kubectl").write_text(
            f'#!/bin/sh\n[ "$3" = exec ] || exec {PROGRAMS}/kubectl "$@"\n'
            f'pod=$4; until [ "$1" = -- ]; do shift; done; shift\n{kubectl_exec}\n'
        )
        (folder / "bin/kubectl").chmod(0o755)
        return {
            "PATH": f"{folder}/bin:{Path(sys.executable).parent}:{PROGRAMS}:/usr/sbin:{os.defpath}",
            "HOME": str(folder),
            "KUBECONFIG": str(self.kubeconfig("operator", self.admin_token)),
        }


def documented(part):
    """The lines of the manual's block that contains `part`."""
    return block(PAGE, part).replace("\\\n", "").splitlines()


def shell(command, folder, env, *, check=True):
    done = subprocess.run(
        ["/bin/sh", "-ec", command],
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
        check=False,
    )
    assert not check or done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done


class StatusKeeper:
    """Binds a namespace's pods to one machine, and reports what `observe` returns.

    This class runs nothing: a Job's pod succeeds, and any other is ready.
    """

    def __init__(self, plane, namespace="tocsin"):
        self.plane, self.namespace = plane, namespace
        self._reported = {}
        self._closing = threading.Event()

    def observe(self, pod):
        """The pod's phase, its container's state and its readiness, or None if it cannot start."""
        if pod["spec"]["restartPolicy"] == "Always":
            return "Running", {"running": {"startedAt": pod["metadata"]["creationTimestamp"]}}, True
        return "Succeeded", {"terminated": {"exitCode": 0}}, False

    def stop(self, pod):
        """Called for a deleted pod until it returns that the container has ended."""
        return True

    @contextlib.contextmanager
    def running(self):
        thread = threading.Thread(target=self._follow)
        thread.start()
        try:
            yield self
        finally:
            self._closing.set()
            thread.join()

    def _follow(self):
        while not self._closing.wait(0.2):
            for pod in self.plane.pods(self.namespace):
                self._sync(pod)

    def _sync(self, pod):
        # A pod can vanish at any time, so the answers are ignored.
        path, request, uid = path_of(pod), self.plane.request, pod["metadata"]["uid"]
        if "deletionTimestamp" in pod["metadata"]:
            if self.stop(pod):
                request("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        elif "nodeName" not in pod["spec"]:
            binding = {"metadata": {"name": pod["metadata"]["name"]}, "target": {"name": "node"}}
            request("POST", f"{path}/binding", binding)
        elif (seen := self.observe(pod)) and seen != self._reported.get(uid):
            phase, state, is_ready = self._reported[uid] = seen
            (own,) = pod["spec"]["containers"]
            container = {"name": own["name"], "image": own["image"], "imageID": ""}
            status = {
                "phase": phase,
                "containerStatuses": [{**container, "state": state, "ready": is_ready}],
                "conditions": [{"type": "Ready", "status": str(is_ready)}],
            }
            request("PATCH", f"{path}/status", {"status": status})
