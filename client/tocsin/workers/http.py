"""The HTTP worker: sends a job's request and checks the response.

A request's connection is closed when the attempt must stop. Redirects are followed only if the job
allows them. Each address is checked before connecting, and only a bounded part of the response is
kept. Proxy settings in the environment are ignored.
"""

import contextlib
import functools
import json
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from tocsin._parts import PartList
from tocsin._transport.tls import client_context
from tocsin._urls import without_passwords, without_paths
from tocsin.client import Endpoints
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent, TimedOut
from tocsin.fencing import http_headers
from tocsin.worker import Worker
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.worker._capture._output import RESULT_BYTES_MAX
from tocsin.worker._capture._secrets import Secrets, invalid_secret, namespace_of, url_parts
from tocsin.workers import _http_listing
from tocsin.workers._addresses import AddressPolicy
from tocsin.workers._http_conditions import decoded
from tocsin.workers._http_connections import IdleConnections
from tocsin.workers._http_oauth2 import Authorizer, Tokens
from tocsin.workers._http_outcome import complete
from tocsin.workers._http_sender import BASE_HEADERS, Request, Sender
from tocsin.workers._http_transport import Proxy, Response, Transport
from tocsin.workers.http_payload import (
    HANDLER,
    RAW,
    HttpPayload,
    HttpPayloadError,
    filled,
    is_header_text,
    quoted_raw,
    with_params,
)

__all__ = ["AddressPolicy", "Proxy", "create_http_worker", "run_http"]

BODY_BYTES_MAX = 8 * 1024  # response bytes kept in the result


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
    secrets, idle, tokens = Secrets(secrets_dir), IdleConnections(), Tokens()

    def handle(context: Context, payload: bytes) -> dict[str, Any]:
        return run_http(
            context,
            _parsed(payload),
            policy=allowed,
            tls=secure,
            proxy=proxy,
            secrets=secrets,
            idle=idle if reuse_connections else None,
            tokens=tokens,
        )

    def list_parts(context: Context, payload: bytes) -> PartList:
        job = _parsed(payload)
        if job.parts_url is None:
            raise Permanent("the job has listed parts, but no parts_url", kind=PAYLOAD_INVALID)
        named, mask = _secrets_of(context, job, secrets)
        get = HttpPayload(
            url=job.absolute(job.parts_url), headers=job.headers, secret_headers=job.secret_headers
        )
        request = _request(context, get, _values(context) | named, None)
        transport = functools.partial(Transport, allowed, secure, proxy, reads_all=False)
        sender = Sender(
            context, job, transport, url=request.url, secrets=named, mask=mask, host_only=False
        )
        authorizer = Authorizer(sender, secrets, tokens) if job.oauth2 else None
        with _errors_without_paths(sender):
            return _http_listing.fetch(sender, authorizer, request)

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
    worker.add_handler(HANDLER, handle, raw=True, parts=list_parts)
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
    tokens: Tokens | None = None,
) -> dict[str, Any]:
    """Makes a request and waits for its answer; blocks the calling thread.

    Args:
        body: sent as it is, in place of the payload's.
        mask: values to mask in the result and in errors, besides the job's secrets.
        host_only: whether the run's log omits the paths of URLs, as errors always do.
        idle: the worker's open connections, all made with this `policy` and `tls`.
        tokens: the worker's OAuth2 tokens; None: fetch one for this call.

    Returns:
        {"status": 200, "url": the last one asked, "body": text, "body_truncated": whether it was
        longer, "duration_ms": n}; the body is at most 8 KiB, less where it does not fit a result.

    Raises:
        AttemptFailed: kind `http-N` for an unexpected status N, retryable as the job says and not
            before Retry-After; `connect-failed`, `tls-failed`, `request-timed-out`, `bad-response`,
            `proxy-failed`, `secret-missing`, `secret-invalid`, `oauth2-failed`, retryable;
            `response-mismatch`, retryable unless a polled operation has ended; `address-refused`,
            `bad-redirect`, `bad-status-url`, `operation-failed`, `payload-invalid`, not retryable.
        Cancelled, LeaseLost, TimedOut, Draining: it was stopped.
    """
    began, secrets = time.monotonic(), secrets or Secrets()
    named, raw_parts = _secrets_of(context, payload, secrets)
    mask = [*mask, *raw_parts]
    texts = payload.url, payload.poll_url or "", payload.body or "", *payload.headers.values()
    values = _values(context) | named if any("{{" in text for text in texts) else named
    request = _request(context, payload, values, body)
    transport = functools.partial(
        Transport,
        policy or AddressPolicy(),
        tls or client_context(),
        proxy,
        idle=idle,
        namespace=namespace_of(context),
        may_repeat=context.attempt < context.max_attempts,
    )
    sender = Sender(
        context, payload, transport, url=request.url, secrets=named, mask=mask, host_only=host_only
    )
    authorizer = Authorizer(sender, secrets, tokens or Tokens()) if payload.oauth2 else None
    with _errors_without_paths(sender):
        request, response = complete(sender, authorizer, request, values)
    return _result(sender, request, response, time.monotonic() - began)


def _parsed(payload: bytes) -> HttpPayload:
    try:
        return HttpPayload.from_json_bytes(payload)
    except (HttpPayloadError, TypeError) as error:
        raise Permanent(without_paths(str(error)), kind=PAYLOAD_INVALID) from None


def _secrets_of(
    context: Context, payload: HttpPayload, secrets: Secrets
) -> tuple[dict[str, str], list[str]]:
    """Returns the job's secrets by placeholder, and the parts of them to mask separately."""
    names = dict.fromkeys([*payload.secret_headers.values(), *payload.url_secrets()])
    named = {f"secret.{name}": secrets.get(namespace_of(context), name) for name in names}
    parts: list[str] = []
    for name in payload.url_secrets(RAW):  # A server sees its segments and values separately.
        parts += url_parts("http:///" + quoted_raw(named[f"secret.{name}"]))
    return named, parts


@contextlib.contextmanager
def _errors_without_paths(sender: Sender) -> Iterator[None]:
    """Errors reach the worker's log and events. Only the run's log gets the paths of URLs."""
    try:
        yield
    except (AttemptFailed, TimedOut) as error:
        if (message := without_paths(str(error))) != str(error):
            sender.log(str(error))
            error.args = (message,)
        raise


def _request(
    context: Context, payload: HttpPayload, values: Mapping[str, str], body: bytes | None
) -> Request:
    headers = merge_headers(
        BASE_HEADERS,
        http_headers(context),
        {name: filled(text, values) for name, text in payload.headers.items()},
        _secret_headers(payload, values),
    )
    if body is None and payload.body is not None:
        body = filled(payload.body, values).encode()
    url = filled(payload.url, values, in_url=True)
    if context.params:
        url, body = with_params(url, body, context.params)
    if body and isinstance(decoded(body), dict | list):
        headers = merge_headers({"Content-Type": "application/json"}, headers)
    return Request(payload.method, url, headers, body)


def merge_headers(*layers: Mapping[str, str]) -> dict[str, str]:
    """Merges headers. A later one replaces an earlier one, regardless of case."""
    merged = {name.lower(): (name, text) for layer in layers for name, text in layer.items()}
    return dict(merged.values())


def _secret_headers(payload: HttpPayload, values: Mapping[str, str]) -> dict[str, str]:
    headers = {}
    for header, name in payload.secret_headers.items():
        headers[header] = values[f"secret.{name}"]
        if not is_header_text(headers[header]):
            raise invalid_secret(name, "must be one line of Latin-1 text, at most 8 KiB")
    return headers


def _result(
    sender: Sender, request: Request, response: Response, elapsed_s: float
) -> dict[str, Any]:
    """Builds the result, with the body truncated until the JSON fits the result size limit."""
    data = without_passwords(sender.mask(response.shown())).encode()
    text, truncated = data[:BODY_BYTES_MAX].decode("utf-8", "ignore"), len(data) > BODY_BYTES_MAX
    url = without_passwords(sender.mask(request.url))
    url = url.partition("?")[0] if request.is_poll else url
    while True:
        result = {
            "status": response.status,
            "url": url[:1024],
            "body": text,
            "body_truncated": truncated,
            "duration_ms": int(elapsed_s * 1_000),
        }
        excess = len(json.dumps(result, ensure_ascii=False).encode()) - RESULT_BYTES_MAX
        if excess <= 0:
            return result
        text, truncated = text[: max(0, len(text) - max(64, excess // 6))], True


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
