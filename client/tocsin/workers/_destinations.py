"""Delivers messages to chat and e-mail through Apprise.

The worker's owner writes each destination's URL, so the address policy does not apply to it.
"""

import contextlib
import functools
import hashlib
import logging
import os
import re
import ssl
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

from tocsin._transport.tls import accept_private_cas, trust_system
from tocsin.context import Context
from tocsin.errors import AttemptFailed, ConfigError, Overloaded
from tocsin.types import Event
from tocsin.worker._capture._secrets import Masker, Secrets, namespace_of, url_parts
from tocsin.workers._blocking import call_until_stopped
from tocsin.workers._http_sender import parse_retry_after
from tocsin.workers._messages import Style, link_of, message_of
from tocsin.workers._pacing import RATE_LIMITED, Pacer

TIMEOUT_S = 60.0
RECIPIENTS_MAX = 900  # the most that a checkpoint can record
# For each pager, the attribute of Apprise's service under which it merges messages.
_INCIDENT_KEYS = {"Pager Duty": "dedup", "Opsgenie": "alias"}


@dataclass
class _Outcome:
    """What one attempt has learned. It may still change after the attempt has timed out."""

    delivered: list[str] = field(default_factory=list)  # digests of recipients
    limited: bool = False
    retry_after: timedelta | None = None


_outcome: ContextVar[_Outcome | None] = ContextVar("outcome", default=None)


class Destinations:
    """A directory with one Apprise URL in each file `<namespace>/<name>`.

    It is separate from the secrets directory, whose values a job can send anywhere as a header.

    Raises:
        ConfigError: Apprise is not installed.
    """

    def __init__(self, directory: str | Path, pacer: Pacer, dashboard_url: str = "") -> None:
        try:
            import apprise  # noqa: PLC0415 - an optional dependency
        except ImportError:
            raise ConfigError(
                "destinations need Apprise: install Tocsin with the extra `notify`"
            ) from None
        self._apprise = apprise
        self._urls = Secrets(directory)
        self._pacer = pacer
        self._dashboard_url = dashboard_url
        # Its log can quote URLs. Failures are masked and reported with the attempt instead.
        logger = logging.getLogger("apprise")
        logger.propagate = False
        logger.setLevel(logging.DEBUG)
        logger.addFilter(_explains_failure)
        _watch_responses()
        _adjust_tls()

    def send(self, context: Context, name: str) -> dict[str, Any]:
        """Sends the attempt's event. Raises AttemptFailed."""
        url = self._urls.get(namespace_of(context), name).strip()
        sender = self._sender(name, url)
        with self._pacer.turn(context, url, gap_s=sender[0].request_rate_per_sec):
            self._deliver(context, name, url, sender)
        return {"destination": name}

    def _sender(self, name: str, url: str) -> Any:
        asset = self._apprise.AppriseAsset(
            app_id="Tocsin",
            app_desc="Tocsin",
            app_url="",
            image_url_mask="",
            image_url_logo="",
            async_mode=False,
        )
        sender: Any = self._apprise.Apprise(asset=asset)
        # With several URLs, each retry for one would repeat the message to the others.
        if "\n" in url or not sender.add(url) or len(sender) != 1:
            problem = "must contain exactly one valid Apprise URL"
        elif url.lower().startswith("mailto") and (
            not sender[0].smtp_host or re.match(r"\w+://[^/?@]*@[^/?@]*@", url)
        ):
            problem = "has no valid mail server"
        else:
            sender[0].retry = 0  # Only a new attempt repeats a message, whatever the URL asks for.
            return sender
        raise AttemptFailed(
            f"destination {name!r} {problem}; percent-encode any of @ / ? # : % in a user name "
            "or password, such as %40 for @",
            kind="secret-invalid",
        )

    def _message(self, context: Context, service: Any) -> tuple[str, str, str]:
        if context.event is None:
            return "Test notification", f"Subscription {context.job} is working.", "info"
        style = Style(service.body_maxlen, fenced=service.service_name == "Discord")
        return message_of(context.event, link_of(context.event, self._dashboard_url), style)

    def _deliver(self, context: Context, name: str, url: str, sender: Any) -> None:
        service, outcome = sender[0], _Outcome()
        title, body, severity = self._message(context, service)
        _name_incident(service, context.event)
        earlier = context.checkpoint.decode(errors="replace").split()
        _track_recipients(service, earlier, outcome.delivered)

        def deliver() -> list[str] | None:
            _outcome.set(outcome)
            with sender.notify(
                body, title, severity, body_format="text", log_level=logging.DEBUG
            ) as result:
                return None if result else [each.message.rstrip(".") for each in result.logs()]

        try:
            problems = call_until_stopped(context, deliver, TIMEOUT_S)
        except TimeoutError:
            problems = [f"no response within {TIMEOUT_S:g} s"]
        if problems is None:
            return
        if outcome.delivered:
            with contextlib.suppress(TimeoutError, Overloaded):  # at worst, a repeated message
                done = [*earlier, *outcome.delivered][:RECIPIENTS_MAX]
                context.save_checkpoint(" ".join(done).encode())
        if outcome.limited:
            problems = problems[-1:]  # Apprise reports the refusal as a connection error first
        reason = _masker(url, service).mask("; ".join(problems)) or "the service gave no reason"
        raise AttemptFailed(
            f"destination {name!r}: {reason}",
            kind=RATE_LIMITED if outcome.limited else "delivery-failed",
            # The server refused a cc or bcc but took the message, which a retry would repeat.
            retryable=not any(each.startswith("SMTP recipient") for each in problems),
            retry_after=outcome.retry_after,
        )


def _explains_failure(record: logging.LogRecord) -> bool:
    """Keeps Apprise's warnings, and the causes of failures, which it logs at debug level."""
    if record.levelno >= logging.WARNING:
        return True
    _, found, cause = record.getMessage().partition("Socket Exception: ")
    record.msg, record.args = re.sub(r" with url: \S+", "", cause), ()
    return bool(found)


def _masker(url: str, service: Any) -> Masker:
    """Masks every part of the URL except e-mail recipients, so that a refused one is named."""
    recipients = set()
    if url.lower().startswith("mailto"):
        recipients = {address for _, address in service.targets} | service.cc | service.bcc
    return Masker([*set(url_parts(url)) - recipients, service.password or ""])


def _name_incident(service: Any, event: Event | None) -> None:
    """Makes a job's failures share one incident, unless the destination's URL has its own key."""
    attribute = _INCIDENT_KEYS.get(service.service_name)
    if attribute and event and not event.events and not getattr(service, attribute, None):
        setattr(service, attribute, event.problem_key or None)


def _track_recipients(service: Any, earlier: Sequence[str], delivered: list[str]) -> None:
    """Makes a service skip the recipients that earlier attempts reached, and note new ones."""
    is_delivered, mark_delivered = service.is_delivered, service.mark_delivered

    def digest(key: object) -> str:
        return hashlib.sha256(repr(key).encode()).hexdigest()[:16]

    def skip(key: object, per_message: bool = False) -> bool:
        return digest(key) in earlier or bool(is_delivered(key, per_message))

    def mark(key: object, per_message: bool = False) -> None:
        mark_delivered(key, per_message)
        if not per_message:
            delivered.append(digest(key))

    service.is_delivered, service.mark_delivered = skip, mark


@functools.cache
def _adjust_tls() -> None:
    """Gives Apprise's connections the TLS settings of the other workers. It has no hook for them.

    Connections from other threads are not affected.
    """
    wrap_socket = ssl.SSLContext.wrap_socket

    def adjusted(context: ssl.SSLContext, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        if _outcome.get() is not None:
            accept_private_cas(context)
            _trust_bundle(context)
        return wrap_socket(context, *args, **kwargs)

    ssl.SSLContext.wrap_socket = adjusted  # type: ignore[method-assign,assignment]


def _trust_bundle(context: ssl.SSLContext) -> None:
    """Gives Apprise's HTTPS and e-mail the same authorities. Each has defaults of its own."""
    if bundle := os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE"):
        with contextlib.suppress(OSError):  # The system's authorities may be enough.
            context.load_verify_locations(
                **{"capath" if Path(bundle).is_dir() else "cafile": bundle}
            )
    else:
        trust_system(context)


@functools.cache
def _watch_responses() -> None:
    """Notes rate limits in the responses to Apprise, which has no hook for them.

    The refusal becomes an exception, or some services would sleep and retry past the timeout.
    Requests from other threads are not affected.
    """
    requests: Any = __import__("requests")  # a dependency of Apprise
    send = requests.adapters.HTTPAdapter.send

    def watched(*args: Any, **kwargs: Any) -> Any:
        response = send(*args, **kwargs)
        outcome = _outcome.get()
        if outcome is not None and response.status_code in (429, 503):
            retry_after = parse_retry_after(response.headers.get("Retry-After", ""))
            if response.status_code == 429 or retry_after:
                outcome.limited, outcome.retry_after = True, retry_after
                response.close()
                raise requests.RequestException(f"the service returned {response.status_code}")
        return response

    requests.adapters.HTTPAdapter.send = watched
