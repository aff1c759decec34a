"""The notify worker, which delivers events to webhooks, commands and people.

A notification is an ordinary run, so delivery is at least once: any notify worker retries one that
failed or whose worker died. Receivers detect repeats by the idempotency key. Only this process
knows the secrets; jobs refer to them by name.
"""

import json
import re
import shlex
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tocsin import webhooks
from tocsin._display import last_line
from tocsin._scripts import PLAIN_SHELL
from tocsin._transport.channel import resolve
from tocsin._transport.tls import client_context
from tocsin.client import Endpoints
from tocsin.context import Context
from tocsin.errors import AttemptFailed, ConfigError, Permanent
from tocsin.types import Event
from tocsin.worker import Worker
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.worker._capture._secrets import Secrets, invalid_secret, namespace_of, url_parts
from tocsin.workers._addresses import AddressPolicy
from tocsin.workers._destinations import Destinations
from tocsin.workers._messages import link_of
from tocsin.workers._pacing import Pacer
from tocsin.workers.http import Proxy, merge_headers, run_http
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.notify_payload import HANDLER, QUEUE, NotifyPayload, NotifyPayloadError, Webhook
from tocsin.workers.shell import run_shell
from tocsin.workers.shell_environment import ShellPolicy
from tocsin.workers.shell_payload import ShellPayload

__all__ = ["VERSION", "body_of", "create_notify_worker"]

VERSION = 1  # of the notification's JSON format
TEST = "test"  # the event kind for a manually triggered subscription
# An event still matters once the receiver is fixed. Only 410 Gone asks the sender to stop.
RETRYABLE_STATUS: Sequence[int | str] = (
    "3xx",
    *(status for status in range(400, 500) if status != 410),
    "5xx",
)
_DASHBOARD_URL = re.compile(r"(?=.{,200}$)https?://[\w.:\[\]-]+(/[\w./~-]*)?", re.ASCII)


def create_notify_worker(
    endpoints: Endpoints = None,
    *,
    queues: Sequence[str] = (QUEUE,),
    slots: int = 8,
    worker_id: str | None = None,
    labels: Mapping[str, str] | None = None,
    secrets: Mapping[str, str] | None = None,
    allow_commands: bool = False,
    policy: AddressPolicy | None = None,
    tls: ssl.SSLContext | None = None,
    clock: Callable[[], float] = time.time,
    credentials: str | Path | None = None,
    proxy: Proxy | None = None,
    secrets_dir: str | Path | None = None,
    destinations_dir: str | Path | None = None,
    pass_env: Sequence[str] = (),
    dashboard_url: str = "",
) -> Worker:
    """A worker whose one handler, `notify`, delivers notifications. Other arguments as for Worker.

    Args:
        secrets: signing secrets by `namespace/name`; `whsec_` and base64, or text. On a cluster
            without authentication, a bare name serves all namespaces.
        allow_commands: whether it runs commands that subscriptions ask for.
        policy: which addresses it may call; None: public ones.
        tls: for https; None: what the machine trusts.
        clock: unix seconds, for timestamps.
        proxy: for webhooks; None: connect directly.
        secrets_dir: holds signing secrets, URLs and header values, as `<namespace>/<name>`.
        destinations_dir: holds Apprise URLs, as `<namespace>/<name>`.
        pass_env: further variables of this process that commands get; `*` is a wildcard.
        dashboard_url: where links lead, such as a proxy; empty: the address that a node reports.

    Raises:
        ValueError: a secret is too short, is not base64 after `whsec_`, or needs a namespace;
            or `dashboard_url` is invalid.
        ConfigError: destinations need Apprise, which is not installed.
    """
    if dashboard_url and not _DASHBOARD_URL.fullmatch(dashboard_url):
        raise ValueError(
            "dashboard URL: expected http:// or https://, a host and an optional path, in at most "
            "200 ASCII characters"
        )
    known = dict(secrets or {})
    for name, secret in known.items():
        try:
            webhooks.key_of(secret)
        except ValueError as error:
            raise ValueError(f"secret {name}: {error}") from None
        if "/" not in name and _authenticates(endpoints, credentials):
            raise ValueError(
                f"secret {name}: with authentication, a secret belongs to one namespace; "
                f"name it NAMESPACE/{name}"
            )
    shell = ShellPolicy(pass_env=pass_env)
    signing = Secrets(secrets_dir, known)
    sendable = Secrets(secrets_dir)  # without `secrets`, which must never leave this process
    pacer = Pacer()
    destinations = (
        None if destinations_dir is None else Destinations(destinations_dir, pacer, dashboard_url)
    )
    allowed = policy or AddressPolicy()
    secure = tls or client_context()

    def handle(context: Context, payload: bytes) -> dict[str, Any]:
        try:
            target = NotifyPayload.from_json_bytes(payload)
        except (NotifyPayloadError, TypeError) as error:
            raise Permanent(str(error), kind=PAYLOAD_INVALID) from None
        if target.destination:
            if destinations is None:
                raise AttemptFailed(
                    "this sender has no destinations: start it with --destinations-dir DIR",
                    kind="secret-missing",
                )
            return destinations.send(context, target.destination)
        body = body_of(context)
        link = link_of(context.event, dashboard_url) if context.event else ""
        if target.webhook is None:
            if not allow_commands:
                raise AttemptFailed(
                    "commands are disabled on this sender: start it with --allow-commands",
                    kind="commands-refused",
                )
            return _run(context, target.command, body, link, shell)
        hook = target.webhook
        url = hook.url or _secret_url(context, hook.url_secret, sendable)
        with pacer.turn(context, (namespace_of(context), url)):
            return post(context, hook, url, body, link)

    def post(context: Context, hook: Webhook, url: str, body: bytes, link: str) -> dict[str, Any]:
        request = HttpPayload(
            url=url,
            method="POST",
            headers=merge_headers(
                {"Content-Type": "application/json"},
                # Not in the body, because it can differ between attempts.
                {"Link": f'<{link}>; rel="alternate"'} if link else {},
                hook.headers,
                _signed(context, hook, body, signing, int(clock())),
            ),
            secret_headers=hook.secret_headers,
            timeout_s=hook.timeout_s,
            retryable_status=RETRYABLE_STATUS,
        )
        return run_http(
            context,
            request,
            policy=allowed,
            tls=secure,
            body=body,
            proxy=proxy,
            secrets=sendable,
            mask=url_parts(request.url) if hook.url_secret else (),
            host_only=True,
        )

    worker = Worker(
        endpoints,
        queues=queues,
        slots=slots,
        worker_id=worker_id,
        labels=labels,
        credentials=credentials,
        capture_logging=False,  # libraries log URLs and headers, which may hold secrets
    )
    worker.add_handler(HANDLER, handle, raw=True)
    return worker


def body_of(context: Context) -> bytes:
    """The notification of an attempt, as JSON; the same bytes at every attempt."""
    event = context.event
    value: dict[str, Any] = {
        "version": VERSION,
        "id": context.idempotency_key,
        "event": TEST if event is None else event.kind.lower(),
        "subscription": context.job,
        "time": _shown(context.due_time if event is None else event.time),
    }
    if event is not None:
        value |= {
            "job": event.job or None,
            "job_uid": str(event.job_uid),
            "run": event.run or None,
            "nominal_time": event.nominal_time and _shown(event.nominal_time),
            "covers_from": event.covers_from_time and _shown(event.covers_from_time),
            "covers_to": event.covers_to_time and _shown(event.covers_to_time),
            "upstream_run": event.upstream or None,
            "log_index": str(event.log_index),
            "attempt": event.attempt,
            "max_attempts": event.max_attempts,
            "fencing_token": str(event.fencing_token) if event.fencing_token else None,
            "failure_streak": event.failure_streak,
            "error": (
                {"kind": event.error_kind or value["event"], "message": event.error_message}
                if event.error_kind or event.error_message
                else None
            ),
        }
        value |= _routing_fields(event)
    if event is not None and event.output:
        value["output"] = event.output
    if event is not None and event.failed_part_count:
        value["failed_parts"] = list(event.failed_parts)
        value["failed_part_count"] = event.failed_part_count
    if event is not None and event.failed_run_count:
        value["failed_run_count"] = event.failed_run_count
    if event is not None and event.undone_count:
        value["undone_count"] = event.undone_count
    if event is not None and event.problem_job_count:
        value["problem_jobs"] = list(event.problem_jobs)
        value["problem_job_count"] = event.problem_job_count
    if event is not None and event.failed_time_count:
        value["failed_times"] = list(map(_shown, event.failed_time))
        value["failed_time_count"] = event.failed_time_count
        value["needed_by"] = list(event.needed_by)
    if event is not None and (incident := event.incident) is not None:
        value["incident"] = {
            "id": incident.id,
            "kind": incident.kind,
            "subject": incident.subject or None,
            "message": incident.message,
            "fix": incident.fix,
            "jobs": list(incident.jobs),
            "job_count": incident.job_count,
            "run_count": incident.run_count,
            "since": _shown(incident.since_time),
            "blocked_by": incident.blocked_by or None,
        }
    return json.dumps(value, ensure_ascii=False).encode()


def _routing_fields(event: Event) -> dict[str, Any]:
    """The fields that help a receiver to route an event, without those that are empty."""
    fields = {
        "problem_key": event.problem_key,
        "error_line": event.run and event.error_kind and last_line(event.error_message),
        "worker_id": event.worker_id,
        "job_change_time": _shown(event.job_change_time),
        "labels": dict(event.labels),
        "description": event.description,
    }
    return {name: value for name, value in fields.items() if value}


def _authenticates(endpoints: Endpoints, credentials: str | Path | None) -> bool:
    try:
        return resolve(endpoints, credentials).credentials is not None
    except ConfigError:  # reported when the worker starts, unless the test kit connects it
        return bool(credentials)


def _secret_url(context: Context, name: str, secrets: Secrets) -> str:
    try:
        return Webhook(url=secrets.get(namespace_of(context), name).strip()).url
    except NotifyPayloadError:
        raise invalid_secret(name, "is not an http or https URL without a user name") from None


def _signed(
    context: Context, hook: Webhook, body: bytes, secrets: Secrets, timestamp: int
) -> dict[str, str]:
    key = context.idempotency_key
    message_id = key.replace(".", "%2E") if hook.escape_id else key
    if not hook.secret:
        return {webhooks.ID_HEADER: message_id, webhooks.TIMESTAMP_HEADER: str(timestamp)}
    namespace = namespace_of(context)
    try:
        secret = secrets.get(namespace, hook.secret)
    except AttemptFailed as error:
        hint = f"or start it with --secret {namespace}/{hook.secret}=FILE"
        raise AttemptFailed(f"{error}; {hint}", kind=error.kind) from None
    try:
        return webhooks.sign(secret, message_id, body, timestamp=timestamp)
    except ValueError as error:
        raise invalid_secret(hook.secret, f"cannot sign: {error}") from None


def _run(
    context: Context, command: Sequence[str], body: bytes, link: str, policy: ShellPolicy
) -> dict[str, Any]:
    value = json.loads(body)
    env = {
        "TOCSIN_EVENT": value["event"],
        "TOCSIN_EVENT_JOB": value.get("job") or "",
        "TOCSIN_EVENT_RUN": value.get("run") or "",
        "TOCSIN_EVENT_PROBLEM_KEY": value.get("problem_key", ""),
        "TOCSIN_EVENT_URL": link,
    }
    line = f"exec {shlex.join(command)}"
    program = ShellPayload(line, shell=PLAIN_SHELL, env=env, stdin=body.decode())
    return run_shell(context, program, policy=policy)


def _shown(time_: datetime | None) -> str | None:
    return None if time_ is None else time_.astimezone(UTC).isoformat().replace("+00:00", "Z")
