"""Requests to the Kubernetes API, in one namespace.

Objects stay plain JSON, because the client library's models would drop the fields of a newer
Kubernetes.
"""

import contextlib
import json
from collections.abc import Generator
from typing import Any

from tocsin.errors import ConfigError
from tocsin.workers.kubernetes._connection import (
    REQUEST_TIMEOUT,
    Connection,
    KubernetesError,
    unanswered,
)
from tocsin.workers.kubernetes_payload import Object

WATCH_S = 240  # before the server ends a watch
LINE_BYTES_MAX = 4 * 1024 * 1024  # Longer lines are split. An object is at most 1.5 MiB.


class Api:
    """A request that fails raises KubernetesError."""

    def __init__(self, connection: Connection, namespace: str) -> None:
        self.connection = connection
        self.namespace = namespace

    def check_access(self) -> None:
        """Raises ConfigError if the server refuses the worker. An outage is not an error."""
        if error := self.try_lists():
            error.raise_if_refused()
            if not error.is_transient:
                raise ConfigError(f"Kubernetes refused the worker: {error}")

    def try_lists(self) -> KubernetesError | None:
        """Lists each resource that the worker needs, and returns the first error."""
        try:
            for resource in ("jobs", "pods", "events"):
                self.find(resource, limit="1")
        except KubernetesError as error:
            return error
        return None

    def find(self, resource: str, **query: str) -> list[Object]:
        """Lists the jobs, pods or events that match the selectors in `query`."""
        return list(self._call("GET", resource, query).get("items") or [])

    def create_job(self, job: Object) -> Object:
        return self._call("POST", "jobs", {"fieldValidation": "Strict"}, job)

    def set_deadline(self, job: Object, seconds: int) -> None:
        """Changes this Job, and never a later one with the same name."""
        patch = {
            "metadata": {"uid": job["metadata"]["uid"]},
            "spec": {"activeDeadlineSeconds": seconds},
        }
        self._call("PATCH", f"jobs/{job['metadata']['name']}", {}, patch)

    def delete_job(self, job: Object) -> None:
        """Deletes this Job, and never a later one with the same name. It outlasts its pods."""
        options = {
            "propagationPolicy": "Foreground",
            "preconditions": {"uid": job["metadata"]["uid"]},
        }
        try:
            self._call("DELETE", f"jobs/{job['metadata']['name']}", {}, options)
        except KubernetesError as error:
            if error.status != 404:
                raise

    def watch(self, resource: str, selector: str) -> Stream:
        """Opens a watch, which begins with an event for each existing object."""
        query = {"watch": "true", "labelSelector": selector, "timeoutSeconds": str(WATCH_S)}
        return Stream(self._open("GET", resource, query, None, WATCH_S + REQUEST_TIMEOUT))

    def follow_log(self, pod: str, container: str, since: str, *, follow: bool = True) -> Stream:
        """Opens a container's log. Each line starts with its time."""
        query = {"container": container, "follow": str(follow).lower(), "timestamps": "true"}
        if since:
            query["sinceTime"] = since
        return Stream(self._open("GET", f"pods/{pod}/log", query, None, WATCH_S))

    def _call(
        self, method: str, path: str, query: dict[str, str], body: Object | None = None
    ) -> Object:
        response = self._open(method, path, query, body, REQUEST_TIMEOUT)
        with unanswered():
            return dict(json.loads(response.data))

    def _open(
        self, method: str, path: str, query: dict[str, str], body: Object | None, timeout: float
    ) -> Any:
        group = "/apis/batch/v1" if path.startswith("jobs") else "/api/v1"
        path = f"{group}/namespaces/{self.namespace}/{path}"
        return self.connection.open(method, path, query, body, timeout)


class Stream:
    """The body of a response that arrives over time."""

    def __init__(self, response: Any) -> None:
        self._response = response

    def lines(self) -> Generator[bytes]:
        """Yields lines with their line ends. Raises KubernetesError if the connection breaks."""
        rest = b""
        try:
            with unanswered():
                while chunk := self._response.read1(64 * 1024):
                    *whole, rest = (rest + chunk).split(b"\n")
                    yield from (line + b"\n" for line in whole)
                    if len(rest) > LINE_BYTES_MAX:
                        yield rest
                        rest = b""
            if rest:
                yield rest
        finally:
            self._response.close()
            self._response.release_conn()

    def interrupt(self) -> None:
        """Ends `lines` from another thread."""
        with contextlib.suppress(OSError, ValueError, RuntimeError):  # It has ended already.
            self._response.shutdown()
