"""Requests to the Kubernetes API, in one namespace.

The official client provides the configuration, credentials and connections. Objects stay plain
JSON, because its models would drop the fields of a newer Kubernetes.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import urllib3

from kubernetes import client, config
from tocsin.errors import ConfigError
from tocsin.workers.kubernetes_payload import Object

REQUEST_TIMEOUT = 10.0  # seconds
WATCH_S = 240  # before the server ends a watch
LINE_BYTES_MAX = 4 * 1024 * 1024  # Longer lines are split. An object is at most 1.5 MiB.


class KubernetesError(Exception):
    """A request failed. `status` is 0 if no answer came, so a write may have taken effect."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_transient(self) -> bool:
        return self.status in (0, 408, 409, 429) or self.status >= 500


def connect(
    namespace: str, *, kubeconfig: Path | None, context: str | None = None, slots: int = 8
) -> Api:
    """Loads `kubeconfig`, or the pod's own service account if it is None. Raises ConfigError."""
    settings = client.Configuration(host="")  # not the default, which is localhost
    try:
        if kubeconfig is None:
            config.load_incluster_config(settings)  # type: ignore[no-untyped-call]
        else:
            config.load_kube_config(  # type: ignore[no-untyped-call]
                str(kubeconfig), context, client_configuration=settings, persist_config=False
            )
    except Exception as error:  # A malformed file raises almost anything.
        raise ConfigError(f"cannot load {kubeconfig or 'the pod credentials'}: {error}") from None
    if not settings.host:
        raise ConfigError(f"{kubeconfig} names no server for this context")
    settings.retries = False  # Only the caller knows which requests are safe to repeat.
    settings.connection_pool_maxsize = 4 * slots + 2
    return Api(client.ApiClient(settings), namespace)


class Api:
    """A request that fails raises KubernetesError."""

    def __init__(self, connection: client.ApiClient, namespace: str) -> None:
        self._connection = connection
        self.namespace = namespace

    def check_access(self) -> None:
        """Raises ConfigError if the server refuses the worker. An outage is not an error."""
        try:
            for resource in ("jobs", "pods", "events"):
                self.find(resource, limit="1")
        except KubernetesError as error:
            if not error.is_transient:
                raise ConfigError(f"Kubernetes refused the worker: {error}") from None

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

    def follow_log(self, pod: str, container: str, since: str) -> Stream:
        """Opens a container's log. Each line starts with its time."""
        query = {"container": container, "follow": "true", "timestamps": "true"}
        if since:
            query["sinceTime"] = since
        return Stream(self._open("GET", f"pods/{pod}/log", query, None, WATCH_S))

    def _call(
        self, method: str, path: str, query: dict[str, str], body: Object | None = None
    ) -> Object:
        response = self._open(method, path, query, body, REQUEST_TIMEOUT)
        with _unanswered():
            return dict(json.loads(response.data))

    def _open(
        self, method: str, path: str, query: dict[str, str], body: Object | None, timeout: float
    ) -> Any:
        group = "/apis/batch/v1" if path.startswith("jobs") else "/api/v1"
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with _unanswered():
            request = self._connection.param_serialize(
                method,
                f"{group}/namespaces/{self.namespace}/{path}",
                query_params=list(query.items()),
                header_params={"Accept": "application/json, */*", "Content-Type": content},
                body=body,
                auth_settings=["BearerToken"],
            )
            timeouts = (REQUEST_TIMEOUT, timeout)
            response = self._connection.call_api(*request, _request_timeout=timeouts).response
            if response.status < 300:
                return response
            message = response.data.decode(errors="replace")
        with contextlib.suppress(ValueError, KeyError, TypeError):
            message = json.loads(message)["message"]
        raise KubernetesError(response.status, f"{message[:2000]} (HTTP {response.status})")


class Stream:
    """The body of a response that arrives over time."""

    def __init__(self, response: Any) -> None:
        self._response = response

    def lines(self) -> Generator[bytes]:
        """Yields lines with their line ends. Raises KubernetesError if the connection breaks."""
        rest = b""
        try:
            with _unanswered():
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


@contextlib.contextmanager
def _unanswered() -> Iterator[None]:
    try:
        yield
    except (urllib3.exceptions.HTTPError, client.ApiException, OSError, ValueError) as error:
        raise KubernetesError(0, f"no answer from the Kubernetes API: {error}") from None
