"""The HTTP worker: sends a job's request and checks the response.

A request's connection is closed when the attempt must stop. Redirects are followed only if the job
allows them. Each address is checked before connecting, and only a bounded part of the response is
kept. Proxy settings in the environment are ignored.
"""

from __future__ import annotations

import contextlib
import email.utils
import http.client
import json
import re
import ssl
import time
import urllib.parse
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpcore

from tocsin._transport.tls import client_context
from tocsin.client import Endpoints
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent
from tocsin.fencing import http_headers
from tocsin.worker import Worker
from tocsin.worker._attempt import PAYLOAD_INVALID, RESULT_BYTES_MAX
from tocsin.worker._secrets import PART_LENGTH_MIN, Masker, Secrets, invalid_secret, namespace_of
from tocsin.workers._addresses import AddressPolicy, AddressRefused
from tocsin.workers._blocking import call_until_stopped
from tocsin.workers._http_connections import IdleConnections
from tocsin.workers._http_transport import Proxy, Response, Transport
from tocsin.workers.http_payload import (
    HANDLER,
    HttpPayload,
    HttpPayloadError,
    check_url,
    filled,
    is_header_text,
    quoted,
    with_params,
)

__all__ = ["AddressPolicy", "Proxy", "create_http_worker", "run_http"]

BODY_BYTES_MAX = 8 * 1024  # response bytes kept in the result
ERROR_BODY_BYTES = 1024  # response bytes shown with an error
RETRY_AFTER_MAX = timedelta(hours=24)
USER_AGENT = "tocsin-worker"

_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_TIMEOUT_S_MAX = 366 * 86_400.0  # sockets and locks reject an infinite timeout
_STOP_MARGIN_S = 1.0  # lets the attempt timeout be reported as such
_FAILURES = (
    OSError,
    httpcore.NetworkError,
    httpcore.ProtocolError,
    httpcore.ProxyError,
    httpcore.TimeoutException,
)
_FOR_ONE_ORIGIN = frozenset({"authorization", "cookie", "proxy-authorization"})


def create_http_worker(
    endpoints: Endpoints = None,
    *,
    queues: Sequence[str] = ("default",),
    slots: int = 8,
    worker_id: str | None = None,
    labels: Mapping[str, str] | None = None,
    host: str | None = None,
    policy: AddressPolicy | None = None,
    tls: ssl.SSLContext | None = None,
    credentials: str | Path | None = None,
    proxy: Proxy | None = None,
    secrets_dir: str | Path | None = None,
    reuse_connections: bool = False,
) -> Worker:
    """A worker whose one handler, `http`, makes requests. Other arguments as for Worker.

    Args:
        policy: which addresses it may call; None: public ones.
        tls: for https, with any client certificate; None: what the machine trusts.
        proxy: for all requests; None: connect directly.
        secrets_dir: holds the secrets that jobs name, as `<namespace>/<name>`.
        reuse_connections: whether requests other than POST and PATCH share connections. A request
            is sent again if the server closes such a connection before it responds.
    """
    allowed = policy or AddressPolicy()
    secure = tls or client_context()
    secrets, idle = Secrets(secrets_dir), IdleConnections()

    def handle(context: Context, payload: bytes) -> dict[str, Any]:
        try:
            request = HttpPayload.from_json_bytes(payload)
        except (HttpPayloadError, TypeError) as error:
            raise Permanent(str(error), kind=PAYLOAD_INVALID) from None
        # Reuse can repeat a request, which a run's last attempt must not do.
        shared = idle if reuse_connections and context.attempt < context.max_attempts else None
        return run_http(
            context, request, policy=allowed, tls=secure, proxy=proxy, secrets=secrets, idle=shared
        )

    worker = Worker(
        endpoints,
        queues=queues,
        slots=slots,
        worker_id=worker_id,
        labels=labels,
        host=host,
        credentials=credentials,
        capture_logging=False,  # libraries log URLs and headers, which may hold secrets
    )
    worker.add_handler(HANDLER, handle, raw=True)
    return worker


def run_http(
    context: Context,
    payload: HttpPayload,
    *,
    policy: AddressPolicy | None = None,
    tls: ssl.SSLContext | None = None,
    body: bytes | None = None,
    proxy: Proxy | None = None,
    secrets: Secrets | None = None,
    mask: Sequence[str] = (),
    host_only: bool = False,
    idle: IdleConnections | None = None,
) -> dict[str, Any]:
    """Makes a request and waits for its answer; blocks the calling thread.

    Args:
        body: sent as it is, in place of the payload's.
        mask: values to mask in the result and in errors, besides those of secret headers.
        host_only: whether errors omit the path and query of URLs.
        idle: the worker's open connections, all made with this `policy` and `tls`.

    Returns:
        {"status": 200, "url": the last one asked, "body": text, "body_truncated": whether it was
        longer, "duration_ms": n}; the body is at most 8 KiB, less where it does not fit a result.

    Raises:
        AttemptFailed: kind `http-N` for an unexpected status N, retryable as the job says and not
            before Retry-After; `connect-failed`, `tls-failed`, `request-timed-out`, `bad-response`,
            `proxy-failed`, `secret-missing`, `secret-invalid`, retryable; `address-refused`,
            `bad-redirect`, `payload-invalid`, not retryable.
        Cancelled, LeaseLost, TimedOut, Draining: it was stopped.
    """
    began = time.monotonic()
    texts = payload.url, payload.body or "", *payload.headers.values()
    values = _values(context) if any("{{" in text for text in texts) else {}
    secret = _secret_headers(context, payload, secrets or Secrets())
    headers = merge_headers(
        {"User-Agent": USER_AGENT, "Accept-Encoding": "identity"},
        http_headers(context),
        {name: filled(text, values) for name, text in payload.headers.items()},
        secret,
    )
    if body is None and payload.body is not None:
        body = filled(payload.body, values).encode()
    url = filled(payload.url, values, in_url=True)
    if context.params:
        url, body = with_params(url, body, context.params)
    if _is_json(body):
        headers = merge_headers({"Content-Type": "application/json"}, headers)
    timeout_s = min(payload.timeout_s or _TIMEOUT_S_MAX, context.remaining() + _STOP_MARGIN_S)
    policy, tls, namespace = (
        policy or AddressPolicy(),
        tls or client_context(),
        namespace_of(context),
    )
    transport = Transport(policy, tls, proxy, timeout_s, idle=idle, namespace=namespace)
    masker = Masker(_spellings([*mask, *secret.values()]))
    call = _Call(payload, url, masker, host_only=host_only)
    try:
        response = call_until_stopped(
            context, lambda: call.follow(transport, headers, body), timeout_s
        )
    except AddressRefused as error:
        raise Permanent(masker.mask(str(error)), kind="address-refused") from None
    except HttpPayloadError as error:  # placeholders made the URL too long
        raise Permanent(str(error), kind=PAYLOAD_INVALID) from None
    except _FAILURES as error:
        # The cause is dropped because its text is not masked.
        raise call.failure(error, time.monotonic() - began, transport) from None
    finally:
        transport.abort()
    return call.result(response, time.monotonic() - began)


def merge_headers(*layers: Mapping[str, str]) -> dict[str, str]:
    """Merges headers. A later one replaces an earlier one, regardless of case."""
    merged = {name.lower(): (name, text) for layer in layers for name, text in layer.items()}
    return dict(merged.values())


def _is_json(body: bytes | None) -> bool:
    try:
        return body is not None and isinstance(json.loads(body), dict | list)
    except (ValueError, RecursionError):
        return False


def _secret_headers(context: Context, payload: HttpPayload, secrets: Secrets) -> dict[str, str]:
    headers = {}
    for header, name in payload.secret_headers.items():
        headers[header] = secrets.get(namespace_of(context), name)
        if not is_header_text(headers[header]):
            raise invalid_secret(name, "must be one line of Latin-1 text, at most 8 KiB")
    return headers


def _spellings(values: Sequence[str]) -> list[str]:
    """The forms in which a server might echo secrets, such as a token without `Bearer`."""
    words = [word for value in values for word in value.split() if len(word) >= PART_LENGTH_MIN]
    return [
        form
        for text in (*values, *words)
        for form in (text, json.dumps(text)[1:-1], urllib.parse.quote(text, safe=""))
    ]


class _Call:
    """One request with its redirects, and how its outcome is reported."""

    def __init__(self, payload: HttpPayload, url: str, masker: Masker, *, host_only: bool) -> None:
        self._payload = payload
        self._method = payload.method
        self._url = url
        self._mask = masker.mask
        self._host_only = host_only

    def follow(self, transport: Transport, headers: dict[str, str], body: bytes | None) -> Response:
        payload = self._payload
        for _ in range(payload.redirects_max + 1):
            response = transport.send(self._method, self._url, headers, body)
            location = _location(response)
            if not location or payload.redirects_max == 0:
                return response
            target = self._redirect_target(location)
            dropped: set[str] = set()
            if _origin(target) != _origin(self._url):
                dropped.update(_FOR_ONE_ORIGIN, map(str.lower, payload.secret_headers))
            if _becomes_get(self._method, response.status):
                self._method, body = "GET", None
                dropped.update(n for n in map(str.lower, headers) if n.startswith("content-"))
            headers = {name: text for name, text in headers.items() if name.lower() not in dropped}
            self._url = target
        raise Permanent(
            f"more than {payload.redirects_max} redirects (redirects_max); the next is to "
            f"{self._display(self._url)}",
            kind="bad-redirect",
        )

    def _redirect_target(self, location: str) -> str:
        try:
            target = urllib.parse.urljoin(self._url, location).partition("#")[0]
            scheme = check_url(target).scheme
        except ValueError:
            raise Permanent(
                f"redirected to an invalid URL: {self._display(location)}", kind="bad-redirect"
            ) from None
        if _origin(self._url)[0] == "https" and scheme != "https":
            raise Permanent("redirected from https to http", kind="bad-redirect")
        return target

    def result(self, response: Response, elapsed_s: float) -> dict[str, Any]:
        status = response.status
        data = self._mask(response.text()).encode()
        if self._payload.is_expected(status):
            text = data[:BODY_BYTES_MAX].decode("utf-8", "ignore")
            truncated = len(data) > BODY_BYTES_MAX
            return _result(status, self._mask(self._url), text, truncated, int(elapsed_s * 1_000))
        reason = http.client.responses.get(status, "")
        message = f"{self._method} {self._display(self._url)} returned {status} {reason}".rstrip()
        if location := _location(response):
            with contextlib.suppress(ValueError):
                location = urllib.parse.urljoin(self._url, location)
            message += f", a redirect to {self._display(location)}"
            if not self._host_only:
                message += "; use that URL, or set redirects_max (--redirects-max) to follow it"
        excerpt = data[:ERROR_BODY_BYTES].decode("utf-8", "ignore").strip()
        retryable = self._payload.is_retryable(status)
        retry_after = response.headers.get("retry-after", "")
        raise AttemptFailed(
            f"{message}\n{excerpt}" if excerpt else message,
            kind=f"http-{status}",
            retryable=retryable,
            retry_after=parse_retry_after(retry_after) if retryable else None,
        )

    def failure(self, error: Exception, elapsed_s: float, transport: Transport) -> AttemptFailed:
        kind, problem = "connect-failed", self._mask(str(error))[:ERROR_BODY_BYTES]
        limit_s = self._payload.timeout_s
        if isinstance(error, TimeoutError | httpcore.TimeoutException):
            what = "the response did not end" if transport.has_response else "no response"
            kind, problem = "request-timed-out", f"{what} within {elapsed_s:.0f} s"
            if limit_s is not None and elapsed_s >= limit_s:
                problem = f"{what} within {limit_s:g} s, the job's timeout_s"
        elif any(isinstance(cause, ssl.SSLError) for cause in error.args):
            kind = "tls-failed"
        elif isinstance(error, httpcore.ProxyError):
            kind, problem = "proxy-failed", f"proxy error: {problem}"
        elif isinstance(error, httpcore.ProtocolError):
            kind, problem = "bad-response", f"invalid HTTP response: {problem}"
        return AttemptFailed(f"{self._method} {self._display(self._url)}: {problem}", kind=kind)

    def _display(self, url: str) -> str:
        if self._host_only:
            origin = re.match(r"\w+://[^/?#]*", url)
            url = origin[0] if origin else "another URL"
        return self._mask(url)[:1024]


def _location(response: Response) -> str:
    """The target of a redirect, or "". Servers often send it as raw UTF-8."""
    if response.status not in _REDIRECTS:
        return ""
    return quoted(response.headers.get("location", "").encode("latin-1"))


def _becomes_get(method: str, status: int) -> bool:
    """Whether a redirect changes the method (RFC 9110, section 15.4)."""
    return (status == 303 and method != "HEAD") or (status in (301, 302) and method == "POST")


def _result(status: int, url: str, text: str, truncated: bool, duration_ms: int) -> dict[str, Any]:
    """Builds the result, with the body truncated until the JSON fits the result size limit."""
    url = url[:1024]
    while True:
        result = {
            "status": status,
            "url": url,
            "body": text,
            "body_truncated": truncated,
            "duration_ms": duration_ms,
        }
        excess = len(json.dumps(result, ensure_ascii=False).encode()) - RESULT_BYTES_MAX
        if excess <= 0:
            return result
        text, truncated = text[: max(0, len(text) - max(64, excess // 6))], True


def parse_retry_after(text: str) -> timedelta | None:
    """Parses a Retry-After header, in seconds or as a date. None if it is invalid."""
    text = text.strip()
    if text.isascii() and text.isdigit():
        return min(RETRY_AFTER_MAX, timedelta(seconds=min(int(text[:9]), 10**6)))
    try:
        at = email.utils.parsedate_to_datetime(text)
    except (TypeError, ValueError):
        return None
    if at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    return min(RETRY_AFTER_MAX, max(timedelta(0), at - datetime.now(UTC)))


def _values(context: Context) -> dict[str, str]:
    """The values of a payload's `{{name}}` placeholders."""
    return {
        "attempt": str(context.attempt),
        "covers_from": _shown(context.covers_from),
        "covers_to": _shown(context.covers_to),
        "due_time": _shown(context.due_time),
        "fencing_token": str(context.fencing_token),
        "handler": context.handler,
        "idempotency_key": context.idempotency_key,
        "job": context.job,
        "max_attempts": str(context.max_attempts),
        "nominal_time": _shown(context.nominal_time),
        "host": context.host,
        "part": context.part,
        "part_count": str(context.part_count),
        "part_index": str(context.part_index),
        "queue": context.queue,
        "run": context.run,
        "upstream_run": context.upstream_run,
    }


def _shown(time: datetime | None) -> str:
    return "" if time is None else time.strftime("%Y-%m-%dT%H:%M:%SZ")


def _origin(url: str) -> tuple[str, str | None, int | None]:
    parts = check_url(url)
    return parts.scheme, parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)
