"""The connection to the API server: its configuration, TLS and credentials.

The official client reads the configuration and provides the connection pool.
"""

import contextlib
import json
import logging
import math
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import urllib3

from kubernetes import client, config
from tocsin._transport.tls import client_context
from tocsin.errors import ConfigError
from tocsin.workers.kubernetes_payload import Object

log = logging.getLogger("tocsin.worker")

REQUEST_TIMEOUT = 10.0  # seconds
RELOAD_S = 1.0  # between reloads, since each may run a credential plugin
UNAUTHORIZED = 401


class KubernetesError(Exception):
    """A request failed. `status` is 0 if no answer came, so a write may have taken effect."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_transient(self) -> bool:
        return self.status in (0, UNAUTHORIZED, 408, 409, 429) or self.status >= 500

    def raise_if_refused(self) -> None:
        """Raises ConfigError if the worker should not start after this error."""
        if self.status == UNAUTHORIZED:
            raise ConfigError(f"Kubernetes refused the worker: {self}")


class CertificateError(KubernetesError):
    """One side of the TLS handshake refused the other's certificate."""

    def raise_if_refused(self) -> None:
        raise ConfigError(f"{self}; check the server's name and the certificate authority")


class Connection:
    """Thread-safe. Loads the configuration again when credentials or a certificate are refused.

    Args:
        kubeconfig: None for the service account of the worker's own pod.

    Raises:
        ConfigError: The configuration is unusable.
    """

    def __init__(self, kubeconfig: Path | None, context: str | None = None, slots: int = 8) -> None:
        self._kubeconfig = kubeconfig
        self._context = context
        self._slots = slots
        self._lock = threading.Lock()
        self._reloaded = -math.inf
        self._client = self._load()
        self.refused = threading.Event()  # set by a 401 that a reload did not prevent
        self.is_given_up = False  # The worker is exiting, so attempts need not retry.

    def open(
        self, method: str, path: str, query: dict[str, str], body: Object | None, timeout: float
    ) -> Any:
        """Returns a successful response whose body is unread, or raises KubernetesError."""
        used = self._client
        try:
            try:
                return _send(used, method, path, query, body, timeout=timeout)
            except KubernetesError as error:
                # A log request also passes on the kubelet's 401, which a reload cannot prevent.
                is_refused = error.status == UNAUTHORIZED and not path.endswith("/log")
                if not (is_refused or isinstance(error, CertificateError)):
                    raise
                self._reload(used)
                if self._client is used:
                    raise
            return _send(self._client, method, path, query, body, timeout=timeout)
        except KubernetesError as error:
            if error.status == UNAUTHORIZED:
                self.refused.set()
            raise

    def _reload(self, used: client.ApiClient) -> None:
        with self._lock:
            if self._client is not used or time.monotonic() < self._reloaded + RELOAD_S:
                return
            try:
                loaded = self._load()
                old, new = used.configuration, loaded.configuration
                if new.host != old.host:
                    raise ConfigError(f"the server has changed from {old.host} to {new.host}")
                # If a plugin fails, the library continues as an anonymous user.
                if (old.api_key or old.cert_file) and not (new.api_key or new.cert_file):
                    raise ConfigError("no token or certificate was found")
                self._client = loaded
            except ConfigError as error:
                log.warning("the Kubernetes credentials were not reloaded: %s", error)
            self._reloaded = time.monotonic()

    def _load(self) -> client.ApiClient:
        settings = client.Configuration(host="")  # not the default, which is localhost
        try:
            if self._kubeconfig is None:
                config.load_incluster_config(settings)  # type: ignore[no-untyped-call]
            else:
                path = str(self._kubeconfig)
                if self._context is None:  # A reload must not follow `kubectl config use-context`.
                    _, current = config.list_kube_config_contexts(path)  # type: ignore[no-untyped-call]
                    self._context = current["name"]
                config.load_kube_config(  # type: ignore[no-untyped-call]
                    path, self._context, client_configuration=settings, persist_config=False
                )
            tls = _tls_options(settings)
        except Exception as error:  # A malformed file raises almost anything.
            source = self._kubeconfig or "the pod credentials"
            raise ConfigError(f"cannot load {source}: {error}") from None
        if not settings.host:
            raise ConfigError(f"{self._kubeconfig} names no server for this context")
        settings.retries = False  # Only the caller knows which requests are safe to repeat.
        settings.connection_pool_maxsize = 4 * self._slots + 2
        loaded = client.ApiClient(settings)
        loaded.rest_client.pool_manager.connection_pool_kw.update(tls)
        return loaded


def _tls_options(settings: client.Configuration) -> dict[str, Any]:
    """Replaces the library's TLS options, whose effect depends on the version of Python."""
    if not settings.verify_ssl:
        return {}
    context = client_context(settings.ssl_ca_cert)
    if settings.cert_file:
        context.load_cert_chain(settings.cert_file, settings.key_file, password="")
    return {"ssl_context": context, "ca_certs": None, "cert_file": None, "key_file": None}


def _send(
    connection: client.ApiClient,
    method: str,
    path: str,
    query: dict[str, str],
    body: Object | None,
    *,
    timeout: float,
) -> Any:
    content = "application/merge-patch+json" if method == "PATCH" else "application/json"
    with unanswered():
        _, url, headers, data, _ = connection.param_serialize(
            method,
            path,
            query_params=list(query.items()),
            header_params={"Accept": "application/json, */*", "Content-Type": content},
            body=body,
            auth_settings=["BearerToken"],
        )
        # The library keeps the line end of a token file.
        headers = {name: value.strip() for name, value in headers.items()}
        timeouts = (REQUEST_TIMEOUT, timeout)
        answer = connection.call_api(method, url, headers, data, _request_timeout=timeouts)
        if answer.response.status < 300:
            return answer.response
        message = answer.response.data.decode(errors="replace")
    with contextlib.suppress(ValueError, KeyError, TypeError):
        message = json.loads(message)["message"]
    raise KubernetesError(answer.status, f"{message[:2000]} (HTTP {answer.status})")


@contextlib.contextmanager
def unanswered() -> Iterator[None]:
    """Turns the errors of a broken connection into KubernetesError."""
    try:
        yield
    except (urllib3.exceptions.HTTPError, client.ApiException, OSError, ValueError) as error:
        cause: BaseException | None = error
        while cause is not None:
            if isinstance(cause, ssl.SSLError) and _is_about_a_certificate(cause):
                raise CertificateError(0, f"TLS with the Kubernetes API failed: {cause}") from None
            cause = cause.__cause__ or (None if cause.__suppress_context__ else cause.__context__)
        raise KubernetesError(0, f"no answer from the Kubernetes API: {error}") from None


def _is_about_a_certificate(error: ssl.SSLError) -> bool:
    reason = getattr(error, "reason", None) or ""
    return "CERTIFICATE" in reason or "UNKNOWN_CA" in reason
